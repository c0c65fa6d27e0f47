//! PostgreSQL's log as a source.

use anyhow::Result;

use super::kind::{Source, SourceKind, SourceProfile};
use crate::fixture::Fixture;
use crate::fixture::postgres::PostgresData;
use crate::play::RunContext;
use crate::schedule::{PostgresPlan, Schedule, SinkProfile, http_feed, postgres, postgres_wal};

/// `--source postgres-wal`.
pub const POSTGRES_WAL: SourceKind = &PostgresWal;

struct PostgresWal;

impl Source for PostgresWal {
    fn profile(&self) -> SourceProfile {
        let about = "The outbox in PostgreSQL, read from the write-ahead log";
        SourceProfile {
            can_count_events: true,
            smoke_of_feed: &[4],
            ..SourceProfile::new("postgres-wal", about, postgres_wal::THEMES)
        }
    }

    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, events: Option<u64>) -> Schedule {
        if !sink.is_feed() {
            return postgres_wal::derive(seed, index, sink, events);
        }
        // The feed's server reads the table, so faults of the slot can't reach it.
        let base = postgres::derive(seed, index, sink);
        let postgres = base.postgres.map(|plan| PostgresPlan { wal: true, ..plan });
        http_feed::adapt(Schedule { source: self.profile().name, postgres, ..base })
    }

    fn create_fixture(&self, schedule: &Schedule, context: &RunContext<'_>) -> Result<Fixture> {
        Fixture::create(schedule, |_| PostgresData::create(schedule, &context.templates))
    }
}
