//! Reads the activity of all databases of a server from `pg_stat_database`.
//!
//! Invariant: no connection stays in a tenant's database or in a template, where it would block
//! `DROP DATABASE` or `CREATE DATABASE`.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use postrider_adapter::{ActivityMark, ServerWatch};
use postrider_core::Result;
use postrider_postgres_connect::error::code_of;
use postrider_postgres_session::{IS_PRIMARY, LightConnector, LightQuery, LightSession, ReadCell};
use tokio::time::Instant;
use tokio_postgres::Row;

use super::hints::{Hints, Sessions};
use crate::error::failed;

const ACTION: &str = "read the server's statistics";

/// Reads the counters of each database. Takes no lock and needs no privilege. The setting
/// `postrider.session` is missing behind a pooler, which is how a pooler is detected.
const STATISTICS: &str = "CASE WHEN pg_catalog.current_setting('track_counts')::boolean
        THEN datname END,
    tup_inserted, tup_updated, tup_deleted, datid, stats_reset,
    pg_catalog.pg_postmaster_start_time(),
    pg_catalog.current_setting('postrider.session', true) IS NOT NULL,
    numbackends, sessions, session_time
    FROM pg_catalog.pg_stat_database";

/// How long to wait after a refused login to the database `postgres`, because the server logs each
/// refusal.
const RETRY_REFUSED_AFTER: Duration = Duration::from_secs(600);

pub(super) struct StatisticsWatch {
    connector: Arc<LightConnector>,
    session: Option<LightSession>,
    refused_at: Option<Instant>,
    hints: Hints,
}

impl StatisticsWatch {
    pub(super) fn new(connector: Arc<LightConnector>) -> Self {
        Self { connector, session: None, refused_at: None, hints: Hints::default() }
    }

    async fn read_rows(&mut self) -> Result<Vec<Row>> {
        let sql = format!("SELECT {IS_PRIMARY}, {STATISTICS}");
        let query = LightQuery { begin: None, sql: &sql, params: &[] };
        if let Some(session) = self.session.take() {
            let rows = session.query(query).await?.map_err(failed(ACTION))?;
            self.session = Some(session);
            return Ok(rows);
        }
        self.refused_at.take_if(|at| at.elapsed() >= RETRY_REFUSED_AFTER);
        if self.refused_at.is_none() {
            match self.connector.open(Some("postgres"), query).await {
                Ok((session, Ok(rows))) => {
                    self.session = Some(session);
                    return Ok(rows);
                }
                Err(error) if code_of(&error).is_none() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        let (session, answer) = self.connector.open(None, query).await?;
        session.close().await;
        self.refused_at.get_or_insert_with(Instant::now);
        answer.map_err(failed(ACTION))
    }
}

/// Hashes a database's write counters with `hints`, which grows when the counters may lag behind a
/// commit. A changed hash causes a check for work. Reads and transactions are left out, because
/// Postrider's own checks raise those counters.
fn compute_mark(row: &Row, hints: u64) -> Result<ActivityMark> {
    let writes: [i64; 3] = [row.cell(2)?, row.cell(3)?, row.cell(4)?];
    let since: [Option<SystemTime>; 2] = [row.cell(6)?, row.cell(7)?];
    let facts = (writes, row.cell::<u32>(5)?, since, hints);
    Ok(BuildHasherDefault::<DefaultHasher>::new().hash_one(facts))
}

#[async_trait]
impl ServerWatch for StatisticsWatch {
    async fn read_marks(&mut self, databases: &[&str]) -> Result<Vec<Option<ActivityMark>>> {
        let rows = self.read_rows().await?;
        let mut by_name = HashMap::new();
        for row in &rows {
            by_name.extend(row.cell::<Option<&str>>(1)?.map(|name| (name, row)));
        }
        let mut by_database = HashMap::new();
        for (name, row) in databases.iter().filter_map(|name| by_name.get_key_value(name)) {
            // Behind a pooler, open sessions are no sign of an unreported commit. The pooler keeps
            // its session open after a check for work, so each check would cause another.
            if row.cell(8)? {
                let open = row.cell(9)?;
                by_database
                    .insert(*name, Sessions { open, total: row.cell(10)?, time: row.cell(11)? });
            }
        }
        self.hints.observe(&by_database, Instant::now());
        let mark = |name| by_name.get(name).map(|row| compute_mark(row, self.hints.count(name)));
        databases.iter().map(|name| mark(*name).transpose()).collect()
    }
}
