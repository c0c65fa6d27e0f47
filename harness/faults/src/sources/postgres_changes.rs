//! The changes of tables as a source. Its faults are planned in `changes/plan.rs`.

use anyhow::Result;

use super::kind::{Source, SourceKind, SourceProfile};
use crate::changes;
use crate::driver::ScheduleOutcome;
use crate::play::RunContext;
use crate::schedule::{Schedule, SinkProfile};
use crate::sinks::nats;

/// `--source postgres-changes`.
pub const POSTGRES_CHANGES: SourceKind = &PostgresChanges;

struct PostgresChanges;

impl Source for PostgresChanges {
    fn profile(&self) -> SourceProfile {
        let about = "Every change of tables in PostgreSQL. Its schedules are those of `changes/`";
        SourceProfile {
            sinks: &[nats::KIND],
            can_be_controlled: false,
            has_replica: true,
            // Every fault on PostgreSQL 18, and kills of a relay with default settings on 15.
            smoke: Some(&[7, 25]),
            ..SourceProfile::new("postgres-changes", about, changes::THEMES)
        }
    }

    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, _: Option<u64>) -> Schedule {
        let base = Schedule::derive_sqlite(seed, index, sink);
        Schedule { source: self.profile().name, steps: Vec::new(), ..base }
    }

    fn run_schedule(
        &self,
        schedule: &Schedule,
        context: &RunContext<'_>,
    ) -> Result<ScheduleOutcome> {
        changes::run_schedule(schedule.seed, schedule.index, context.large, context.binary)
    }
}
