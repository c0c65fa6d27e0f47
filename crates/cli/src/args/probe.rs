//! The flags of `probe`.
//!
//! Invariant: `--remove` accepts only names of the form that a probe generates.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use postrider_adapter::PROBE_PREFIX;
use postrider_settings::units::parse_duration;

/// The flags of `probe`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The probe creates a temporary outbox and removes it afterwards. For nats, redis and jsonl it also
creates a temporary destination. Other sinks are tested only if --to names a test destination.

Examples:
  postrider probe
  postrider probe --to servicebus=probe-queue
  postrider probe --container probe --lease-container probe-leases --to servicebus=probe-queue")]
pub(crate) struct ProbeArgs {
    /// Send this sink's test events to this queue, topic, subject, stream or URL; may be repeated
    #[arg(long, value_name = "SINK=DESTINATION")]
    pub(crate) to: Vec<String>,
    /// Cosmos DB: an empty container for the test events
    #[arg(long, value_name = "NAME", requires = "lease_container")]
    pub(crate) container: Option<String>,
    /// Cosmos DB: an empty container for the probe's leases and checkpoints
    #[arg(long, value_name = "NAME", requires = "container")]
    pub(crate) lease_container: Option<String>,
    /// The number of events for measuring the throughput
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(2..=1_000_000))]
    pub(crate) events: u64,
    /// A step fails when no event is confirmed for this long
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Where to write the report
    #[arg(long, value_name = "FILE", default_value = "postrider-probe.json")]
    pub(crate) report: PathBuf,
    /// Do not run a probe; only clean up after the killed probe with this name
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub(crate) remove: Option<String>,
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_digit = |c: char| matches!(c, '0'..='9' | 'a'..='f');
    match text.strip_prefix(PROBE_PREFIX) {
        Some(rest) if rest.len() == 8 && rest.chars().all(is_digit) => Ok(text.to_owned()),
        _ => Err(format!(
            "a probe's name must be {PROBE_PREFIX} followed by eight hexadecimal digits"
        )),
    }
}
