//! A fleet of PostgreSQL databases as a source. Its faults are planned in `fleet/plan.rs`.

use anyhow::{Result, ensure};

use super::kind::{Source, SourceKind, SourceProfile};
use crate::driver::ScheduleOutcome;
use crate::fleet;
use crate::play::RunContext;
use crate::schedule::{FaultRates, Schedule, SinkProfile};
use crate::sinks::webhook;

/// `--source fleet`.
pub const FLEET: SourceKind = &Fleet;

struct Fleet;

impl Source for Fleet {
    fn profile(&self) -> SourceProfile {
        let about = "40 PostgreSQL databases that sleep and wake, shared by three relays";
        SourceProfile {
            sinks: &[webhook::KIND],
            can_be_controlled: false,
            // A small fleet, a folder on PostgreSQL 15, and a query on 18 with few connections.
            smoke: Some(&[fleet::SMALL_THEME, 0, 11]),
            ..SourceProfile::new("fleet", about, fleet::THEMES)
        }
    }

    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, _: Option<u64>) -> Schedule {
        let base = Schedule::derive_sqlite(seed, index, sink);
        // Nobody requeues dead letters here: the requeue would wake the member.
        let moods = FaultRates { refused_one_in: 0, ..base.moods };
        Schedule { source: self.profile().name, steps: Vec::new(), moods, ..base }
    }

    fn run_schedule(
        &self,
        schedule: &Schedule,
        context: &RunContext<'_>,
    ) -> Result<ScheduleOutcome> {
        ensure!(context.sink == webhook::KIND, "from fleet, use --sink webhook");
        fleet::run_schedule(schedule, context)
    }
}
