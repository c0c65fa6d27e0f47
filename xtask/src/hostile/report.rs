//! The figures of one case, and the verdict on them.
//!
//! Invariant: a case passes only if it lists no failure.

use postrider_servers::hostile::Attack;
use serde_json::json;

use super::flow::{MEASURED_RATE, Rates};
use super::target::Target;

const MAX_GROWTH_MIB: u64 = 64;
const MIN_RATE_RATIO: f64 = 0.9;
const MAX_P99_RATIO: f64 = 2.0;

pub(super) struct Report {
    pub target: &'static Target,
    pub attack: Attack,
    pub peak_mib: u64,
    /// The peak above that of the quiet phase.
    pub growth_mib: u64,
    /// The healthy sink in the quiet phase, and under attack.
    pub rates: Option<[Rates; 2]>,
    pub errors: Vec<String>,
    /// The case missed a rate beside other cases, and ran again alone.
    pub is_repeat: bool,
}

impl Report {
    pub(super) fn new(target: &'static Target, attack: Attack) -> Self {
        let errors = Vec::new();
        Self { target, attack, peak_mib: 0, growth_mib: 0, rates: None, errors, is_repeat: false }
    }

    pub(super) fn list_failures(&self) -> Vec<String> {
        let mut failures = self.errors.clone();
        if self.growth_mib > MAX_GROWTH_MIB {
            failures.push(format!("memory grew by more than {MAX_GROWTH_MIB} MiB"));
        }
        if let Some([quiet, attacked]) = self.rates {
            if quiet.per_second < MIN_RATE_RATIO * f64::from(MEASURED_RATE) {
                failures.push("the other sink was too slow before the attack".to_owned());
            }
            if attacked.per_second < MIN_RATE_RATIO * quiet.per_second {
                failures.push(format!("the other sink's rate fell below {MIN_RATE_RATIO} x"));
            }
            if attacked.p99_ms > MAX_P99_RATIO * quiet.p99_ms {
                failures.push(format!("the other sink's p99 rose above {MAX_P99_RATIO} x"));
            }
        }
        failures
    }

    pub(super) fn has_missed_only_rates(&self) -> bool {
        let is_sound = self.errors.is_empty() && self.growth_mib <= MAX_GROWTH_MIB;
        is_sound && !self.list_failures().is_empty()
    }

    pub(super) fn print(&self, as_json: bool) {
        let failures = self.list_failures();
        let target = self.target.name;
        let attack = self.attack.name();
        if as_json {
            let round = |value: f64| (value * 10.0).round() / 10.0;
            let show = |phase: usize| {
                let Rates { per_second, p99_ms } = self.rates?[phase];
                Some(json!({ "per_second": round(per_second), "p99_ms": round(p99_ms) }))
            };
            let line = json!({
                "target": target, "attack": attack, "bound": self.target.bound,
                "peak_rss_mb": self.peak_mib, "growth_mb": self.growth_mib,
                "quiet": show(0), "attacked": show(1),
                "repeated_alone": self.is_repeat, "failures": failures,
            });
            return println!("{line}");
        }
        let verdict = if failures.is_empty() { "passed" } else { "FAILED" };
        let mut line = format!("{target:<16} {attack:<26} {verdict} {:>+4} MiB", self.growth_mib);
        if let Some([quiet, attacked]) = self.rates {
            line += &format!(", {:.0} -> {:.0} events/s", quiet.per_second, attacked.per_second);
            line += &format!(", p99 {:.1} -> {:.1} ms", quiet.p99_ms, attacked.p99_ms);
        }
        if self.is_repeat {
            line += " (repeated alone)";
        }
        println!("{}", [vec![line], failures].concat().join("\n    "));
    }
}
