//! MySQL and MariaDB as sources.

use anyhow::{Result, ensure};
use postrider_servers::mysql::Version;

use super::kind::{Source, SourceKind, SourceProfile};
use crate::fixture::Fixture;
use crate::fixture::mysql::MySqlData;
use crate::play::RunContext;
use crate::schedule::mysql::{self, LONG_TRANSACTIONS, PROMOTION, SERVER_KILL, THEMES};
use crate::schedule::{Schedule, SinkProfile};

/// `--source mysql`.
pub const MYSQL: SourceKind = &MySql {
    name: "mysql",
    about: "The outbox in MySQL; 9 and 8.0 take turns after ten schedules",
    versions: [Version::V9, Version::V8],
    smoke: &[LONG_TRANSACTIONS, PROMOTION],
};

/// `--source mariadb`.
pub const MARIADB: SourceKind = &MySql {
    name: "mariadb",
    about: "The outbox in MariaDB",
    versions: [Version::MariaDb; 2],
    smoke: &[SERVER_KILL, mysql::DUMP],
};

struct MySql {
    name: &'static str,
    about: &'static str,
    versions: [Version; 2],
    smoke: &'static [u64],
}

impl Source for MySql {
    fn profile(&self) -> SourceProfile {
        let usual = SourceProfile::new(self.name, self.about, THEMES);
        SourceProfile { smoke: Some(self.smoke), ..usual }
    }

    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, _: Option<u64>) -> Schedule {
        mysql::derive(self.name, seed, index, sink)
    }

    fn create_fixture(&self, schedule: &Schedule, _: &RunContext<'_>) -> Result<Fixture> {
        ensure!(!schedule.sink.is_feed(), "--sink http-feed is for SQLite and PostgreSQL");
        let version = self.versions[usize::from(schedule.index / THEMES % 2 == 1)];
        Fixture::create(schedule, |_| MySqlData::create(schedule, version))
    }
}
