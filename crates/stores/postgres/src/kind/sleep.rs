//! Finds the server and database of a fleet's member, and checks whether the member has events to
//! deliver or prune. The rules are in `schema/outbox/shared/sleep.sql`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{FoundWork, Location, ServerWatch, WorkFinder};
use postrider_core::store::{to_duration, to_i64};
use postrider_core::{ConsumerName, PartitionId, Result, Wanted};
use postrider_postgres_session::{
    Answer, IS_PRIMARY, LightConnector, LightQuery, Param, ReadCell, only_row, to_column,
};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use super::activity::StatisticsWatch;
use super::shared_session::SharedSession;
use crate::PostgresConfig;
use crate::error::failed;
use crate::names::Names;

/// The part after `SELECT` of the query that checks a member for work. Blocks no writer.
const FIND_WORK: &str = "consumers, partitions, due_ms, can_prune, parked, history,
        (SELECT w.content FROM {schema}.relay_record AS w
            WHERE w.outbox = {outbox_text} AND w.kind = 'wanted')
    FROM {schema}.find_work({outbox_text}::pg_catalog.text, $1, $2)";

const READ_HOLDER: &str = "holder FROM {schema}.lease
    WHERE outbox = {outbox_text} AND group_name = $1 AND partition = $2";

/// Returns the server, the database and the name of the outbox that `config` names.
pub fn locate_outbox(config: &PostgresConfig) -> Option<Location> {
    let servers = config.address().ok()?.places;
    let login = &servers.first()?.config;
    let mut hosts = to_column(&servers, |server| match server.config.get_ports() {
        // A Unix socket's name is only its folder, which several servers can share, so add the
        // port.
        [port] if !server.name.contains(':') => format!("{}:{port}", server.name),
        _ => server.name.clone(),
    });
    hosts.sort_unstable();
    Some(Location {
        server: hosts.join(","),
        database: login.get_dbname().or(login.get_user())?.to_owned(),
        outbox: format!("{:?}.{:?}", config.schema, config.outbox),
    })
}

pub(super) struct FeedWorkFinder {
    connector: Arc<LightConnector>,
    session: Arc<SharedSession>,
    sql: String,
    holder_sql: String,
    /// Set if a pooler's sessions have another isolation level than READ COMMITTED.
    needs_begin: AtomicBool,
}

impl FeedWorkFinder {
    pub(super) fn new(config: &PostgresConfig) -> Result<Self> {
        let names = Names::new(&config.schema, &config.outbox, config.payload);
        let servers = config.address()?.places;
        let user = servers.first().and_then(|server| server.config.get_user()).map(str::to_owned);
        let location = locate_outbox(config);
        let login = location.map(|Location { server, database, .. }| (server, database, user));
        Ok(Self {
            connector: Arc::new(LightConnector::new(config)?),
            session: login.map(SharedSession::find).unwrap_or_default(),
            sql: format!("SELECT {IS_PRIMARY}, {}", names.fill(FIND_WORK)),
            holder_sql: format!("SELECT {IS_PRIMARY}, (SELECT {})", names.fill(READ_HOLDER)),
            needs_begin: AtomicBool::new(false),
        })
    }

    async fn ask(&self, sql: &str, params: &[Param<'_>]) -> Result<Answer> {
        loop {
            let needs_begin = self.needs_begin.load(Ordering::Relaxed);
            let begin = needs_begin.then_some("BEGIN ISOLATION LEVEL READ COMMITTED");
            let query = LightQuery { begin, sql, params };
            let answer = self.session.query(&self.connector, query).await?;
            let code = answer.as_ref().err().and_then(tokio_postgres::Error::code);
            if needs_begin || code != Some(&SqlState::INVALID_TRANSACTION_STATE) {
                return Ok(answer);
            }
            self.needs_begin.store(true, Ordering::Relaxed);
        }
    }
}

fn parse_work(row: &Row) -> Result<Option<FoundWork>> {
    // On a standby, `find_work` returns NULL.
    let Some(sinks) = row.cell::<Option<Vec<&str>>>(1)? else { return Ok(None) };
    let mut pending = Vec::new();
    for (sink, partition) in sinks.into_iter().zip(row.cell::<Vec<&str>>(2)?) {
        pending.push((ConsumerName::new(sink)?, PartitionId::new(partition)?));
    }
    let found = FoundWork {
        pending,
        next_due_in: row.cell::<Option<i64>>(3)?.map(to_duration),
        can_prune: row.cell(4)?,
        parked: row.cell::<i64>(5)?.unsigned_abs(),
        history: row.cell::<Option<i64>>(6)?.unwrap_or(0).unsigned_abs(),
        wanted: row.cell::<Option<&str>>(7)?.map(Wanted::parse).transpose()?.unwrap_or_default(),
    };
    Ok(Some(found))
}

#[async_trait]
impl WorkFinder for FeedWorkFinder {
    async fn find_work(
        &self,
        sinks: &[ConsumerName],
        keep: Option<Duration>,
    ) -> Result<Option<FoundWork>> {
        let sinks = to_column(sinks, ConsumerName::as_str);
        let keep_ms = keep.map(|keep| to_i64(keep.as_millis()));
        let params: [Param<'_>; 2] = [(&sinks, Type::TEXT_ARRAY), (&keep_ms, Type::INT8)];
        match self.ask(&self.sql, &params).await?.map_err(failed("check for work")) {
            Ok(rows) => parse_work(only_row(&rows)?),
            Err(error) if error.is_retryable() => Err(error),
            Err(_) => Ok(None),
        }
    }

    async fn read_holder(&self, (group, partition): (&str, &str)) -> Result<Option<String>> {
        let params: [Param<'_>; 2] = [(&group, Type::TEXT), (&partition, Type::TEXT)];
        let rows = self.ask(&self.holder_sql, &params).await?.map_err(failed("read a lease"))?;
        only_row(&rows)?.cell(1)
    }

    fn watch_server(&self) -> Box<dyn ServerWatch> {
        Box::new(StatisticsWatch::new(Arc::clone(&self.connector)))
    }
}
