//! Azure Cosmos DB as a source. Its faults are planned in `cosmos/plan.rs`.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;

use super::kind::{Source, SourceKind, SourceProfile};
use crate::cosmos;
use crate::driver::ScheduleOutcome;
use crate::figure::print_figures;
use crate::play::RunContext;
use crate::schedule::{Schedule, SinkProfile, http_feed};
use crate::sinks::servicebus;

/// `--source cosmos`.
pub const COSMOS: SourceKind = &Cosmos;

struct Cosmos;

impl Source for Cosmos {
    fn profile(&self) -> SourceProfile {
        let about = "Documents in Azure Cosmos DB, by its change feed";
        SourceProfile {
            sinks: &[servicebus::KIND],
            can_be_controlled: false,
            // Relays that are killed, a split, lost answers, a merge.
            smoke: Some(&[0, 3, 6, 11]),
            smoke_of_feed: &[0],
            ..SourceProfile::new("cosmos", about, cosmos::THEMES)
        }
    }

    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, _: Option<u64>) -> Schedule {
        let mut base = Schedule::derive_sqlite(seed, index, sink);
        if sink.is_feed() {
            base.writers = http_feed::WRITERS;
            base.small_disk = None;
        }
        Schedule { source: self.profile().name, steps: Vec::new(), ..base }
    }

    fn run_schedule(
        &self,
        schedule: &Schedule,
        context: &RunContext<'_>,
    ) -> Result<ScheduleOutcome> {
        cosmos::run_schedule(schedule, context.sink, context.binary)
    }

    fn measure_takeovers(&self, binary: &Path, rounds: usize, json: bool) -> Result<ExitCode> {
        Ok(print_figures(&cosmos::measure_takeovers(binary, rounds)?, json))
    }
}
