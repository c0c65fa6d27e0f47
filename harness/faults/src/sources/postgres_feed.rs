//! PostgreSQL's feed as a source.

use anyhow::Result;

use super::kind::{Source, SourceKind, SourceProfile};
use crate::fixture::Fixture;
use crate::fixture::postgres::PostgresData;
use crate::play::RunContext;
use crate::schedule::{Schedule, SinkProfile, http_feed, postgres};

/// `--source postgres-feed`.
pub const POSTGRES_FEED: SourceKind = &PostgresFeed;

struct PostgresFeed;

impl Source for PostgresFeed {
    fn profile(&self) -> SourceProfile {
        let about = "The outbox in PostgreSQL, read as a feed";
        SourceProfile {
            smoke_of_feed: &[11],
            ..SourceProfile::new("postgres-feed", about, postgres::THEMES)
        }
    }

    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, _: Option<u64>) -> Schedule {
        http_feed::adapt(postgres::derive(seed, index, sink))
    }

    fn create_fixture(&self, schedule: &Schedule, context: &RunContext<'_>) -> Result<Fixture> {
        Fixture::create(schedule, |_| PostgresData::create(schedule, &context.templates))
    }
}
