//! SQLite as a source.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;

use super::kind::{Source, SourceKind, SourceProfile};
use crate::fixture::Fixture;
use crate::fixture::sqlite::SqliteData;
use crate::play::RunContext;
use crate::schedule::{SQLITE_THEMES, Schedule, SinkProfile, http_feed};
use crate::takeover;

/// `--source sqlite`.
pub const SQLITE: SourceKind = &Sqlite;

struct Sqlite;

impl Source for Sqlite {
    fn profile(&self) -> SourceProfile {
        let about = "The outbox in SQLite";
        SourceProfile {
            smoke_of_feed: &[2, 3],
            ..SourceProfile::new("sqlite", about, SQLITE_THEMES)
        }
    }

    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, _: Option<u64>) -> Schedule {
        http_feed::adapt(Schedule::derive_sqlite(seed, index, sink))
    }

    fn create_fixture(&self, schedule: &Schedule, _: &RunContext<'_>) -> Result<Fixture> {
        Fixture::create(schedule, |folder| SqliteData::create(folder, schedule.partitions))
    }

    fn measure_takeovers(&self, binary: &Path, rounds: usize, json: bool) -> Result<ExitCode> {
        takeover::run(binary, rounds, json)
    }
}
