//! Makes this source available as `kind = "postgres-changes"`.
//!
//! Invariant: where one figure stands for all sinks' slots, it is the figure of the worst slot.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use postrider_adapter::text::format_duration;
use postrider_adapter::{
    Checklist, CodeGroups, Declare, Estimate, Examination, Location, Log, LogConsumer, LogStatus,
    Migration, OpenSource, Opening, PlannedTable, ProbeRequest, Remover, ScratchSettings,
    ServerAdministration, SinkSlot, Snapshot, SnapshotScope, SourceAdapter, TABLE_KEY, TableHealth,
    TablePlan, Tables, TlsEndpoint, rank_state, run_bounded,
};
use postrider_core::{Code, Error, GroupName, Notice, Result, SchemaOnOpen, StartFrom, Step, lock};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::{Param, ReadCell, only_row};
use postrider_settings::{Key, Section, Settings};
use postrider_source_postgres_wal::kind::describe_slot;
use postrider_store_postgres::kind::{
    FeedKind, describe_outbox, examine_database, format_tool_script, list_unused_slots,
    locate_outbox, wrap_store,
};
use postrider_store_postgres::tables::Database;
use postrider_store_postgres::{PostgresConfig, PostgresStore, schema_sql};
use tokio_postgres::types::Type;

use crate::{
    ChangesConfig, ChangesReport, PostgresChanges, SinkReport, SnapshotMode, TableConfig,
    UncapturedKind, codes, plan_tables, prepare_removal,
};

/// The shortest time over which the log's growth rate is measured.
const MIN_RATE_SPAN: Duration = Duration::from_secs(1);

/// Flushes the log, because a slot shows an asynchronous commit only after a flush. Only a
/// transaction that writes is flushed, so this rewrites one row of sink `$1`. No relay competes for
/// that row.
const FLUSH: &str = "UPDATE {schema}.change_state SET state = state
    WHERE outbox = {outbox_text} AND consumer = $1 AND relation = 0
    RETURNING set_config('synchronous_commit', 'local', true)";

/// Returns whether slot `$1` holds a row change that commits at LSN `$3` or later. A Begin message
/// has the LSN of its commit. The query consumes nothing, occupies the slot while it runs, and
/// stops at the first commit after 10,000 messages. At that limit it returns true, because such a
/// change may follow.
const HAS_UNREAD: &str = "WITH message AS MATERIALIZED (
        SELECT xid::text, chr(get_byte(data, 0)) AS tag,
            ('x' || encode(substr(data, 2, 8), 'hex'))::bit(64)::bigint AS place
        FROM pg_logical_slot_peek_binary_changes($1::name, NULL, 10000, 'proto_version', '1',
            'publication_names', format('%I,%I', $2, $2 || '_inserts')))
    SELECT (SELECT count(*) >= 10000 FROM message) OR EXISTS (SELECT FROM message GROUP BY xid
        HAVING bool_or(tag = 'B' AND place >= $3::pg_lsn - '0/0')
            AND bool_or(tag IN ('I', 'U', 'D', 'T')))";

/// The one key of the store that has another meaning and default here.
#[derive(Settings)]
struct OutboxConfig {
    /// The name under which leases, checkpoints and dead letters are stored in the schema. Do not
    /// use the name of an outbox that holds events.
    #[setting(default = "changes")]
    outbox: String,
}

/// The settings of the database and of its tables, which share one section.
pub struct ChangesSource {
    database: PostgresConfig,
    changes: ChangesConfig,
}

impl Settings for ChangesSource {
    const DOC: &str = ChangesConfig::DOC;

    /// Leaves out the store's settings for partitions and appending: the log is one partition, and
    /// nothing is appended.
    fn keys() -> Vec<&'static Key> {
        let mut keys = PostgresConfig::keys();
        keys.retain(|key| {
            !["outbox", "partitions", "payload", "tick_interval"].contains(&key.name)
        });
        [keys, OutboxConfig::keys(), ChangesConfig::keys()].concat()
    }

    fn read(section: &Section) -> Self {
        let database = PostgresConfig::read(section).outbox(OutboxConfig::read(section).outbox);
        Self { database, changes: ChangesConfig::read(section) }
    }

    fn check_ranges(&self) -> Result<()> {
        self.database.check_ranges().and(self.changes.check_ranges())
    }
}

/// The changes of PostgreSQL tables, read from the write-ahead log.
pub struct ChangesKind;

impl Declare for ChangesKind {
    type Settings = ChangesSource;
    const CODES: CodeGroups = &[
        codes::NETWORK,
        codes::LOGINS,
        codes::POSTGRES,
        codes::SOURCES,
        codes::POSTGRES_LOG,
        codes::CHANGES,
    ];
}

#[async_trait]
impl SourceAdapter for ChangesKind {
    fn describe(&self, section: &Section) -> String {
        describe_outbox("postgres-changes", &ChangesSource::read(section).database)
    }

    fn check(&self, section: &Section) -> Result<()> {
        let config = ChangesSource::read(section);
        config.database.check()?;
        check_empty_lists(section)?;
        config.changes.check(&config.database.outbox)
    }

    fn check_start(&self, from: Option<&StartFrom>) -> Result<()> {
        match from {
            None | Some(StartFrom::Oldest | StartFrom::Now) => Ok(()),
            Some(StartFrom::Time(_) | StartFrom::After(_)) => Err(Error::unsupported(
                "postgres-changes does not support a start time or position",
            )
            .with_remedy(
                "remove this setting, and use [source] snapshot to choose whether existing rows \
                 are sent",
            )),
        }
    }

    fn check_serve(&self, _section: &Section) -> Result<()> {
        Err(Error::unsupported(
            "the HTTP feed needs an outbox, but kind = \"postgres-changes\" stores no events",
        )
        .with_remedy("remove [serve]"))
    }

    fn has_outbox(&self) -> bool {
        false
    }

    fn describe_stray(&self, _pending: u64) -> (&'static Code, String) {
        (codes::SLOT_STRAY, "its replication slot makes the server retain WAL".to_owned())
    }

    fn list_weak_settings(&self, section: &Section) -> Vec<Notice> {
        FeedKind.list_weak_settings(section)
    }

    fn format_schema_sql(&self, section: &Section) -> Result<String> {
        Ok(schema_sql(&ChangesSource::read(section).database))
    }

    async fn plan_tables(&self, section: &Section) -> Result<Option<TablePlan>> {
        make_plan(&ChangesSource::read(section)).await.map(Some)
    }

    fn format_migration(&self, section: &Section, migration: Migration<'_>) -> Result<String> {
        format_tool_script(&ChangesSource::read(section).database, migration)
    }

    async fn install(&self, section: &Section, is_outbox_only: bool) -> Result<Vec<String>> {
        let database = ChangesSource::read(section).database;
        postrider_store_postgres::kind::install(database, is_outbox_only).await
    }

    fn prepare_removal(&self, section: &Section) -> Result<Box<dyn Remover>> {
        let config = ChangesSource::read(section);
        Ok(Box::new(prepare_removal(&config.database, &config.changes)?))
    }

    fn locate(&self, section: &Section) -> Option<Location> {
        locate_outbox(&ChangesSource::read(section).database)
    }

    fn administration(&self) -> Option<&'static dyn ServerAdministration> {
        FeedKind.administration()
    }

    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        FeedKind.list_member_defaults()
    }

    fn count_connections(&self, section: &Section, sinks: usize) -> usize {
        // Each sink has a replication connection, a control connection, and two for a snapshot.
        ChangesSource::read(section).database.connections + 4 * sinks
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let ChangesSource { database, changes } = ChangesSource::read(opening.section);
        let store = PostgresStore::open(database.on_open(opening.schema)).await?;
        Database(store.clone()).check_features().await?;
        let source = PostgresChanges::new(store.clone(), changes)?;
        if opening.schema == SchemaOnOpen::Migrate {
            source.prepare_unattended().await?;
        }
        let watch = Arc::new(ChangesMonitor { source: source.clone(), head: Mutex::default() });
        let opened = wrap_store(store, opening, move |store, _| {
            let source = source.clone();
            async move {
                let report = source.report().await?;
                let mut advice = source.advice(&report).await?;
                let own = Vec::from_iter(report.sinks.into_iter().map(|sink| sink.slot));
                advice.attention.extend(list_unused_slots(&store, &own).await?);
                Ok(advice)
            }
        });
        Ok(OpenSource {
            source: Arc::new(watch.source.clone()),
            store: watch.source.relay_store(),
            log: Some(Arc::clone(&watch) as _),
            tables: Some(watch),
            ..opened
        })
    }

    async fn examine(&self, asked: Examination<'_>, checklist: &mut Checklist) -> bool {
        let ChangesSource { database, changes } = ChangesSource::read(asked.section);
        let Some(store) = examine_database(database, asked, checklist).await else {
            return false;
        };
        let ready = run_bounded(async { PostgresChanges::new(store, changes)?.ready().await });
        checklist.record_step(Step::Log, codes::WAL_START, ready.await);
        true
    }

    async fn examine_group(
        &self,
        opened: &OpenSource,
        group: &GroupName,
        checklist: &mut Checklist,
    ) -> Result<()> {
        FeedKind.examine_group(opened, group, checklist).await
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        FeedKind.list_tls_endpoints(section)
    }

    fn plan_probe(&self, _: &Section, _: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        Err(Error::unsupported("the probe does not support postgres-changes"))
    }
}

/// Refuses an empty `operations` or `columns`, which reads as "nothing" but would mean "all".
fn check_empty_lists(section: &Section) -> Result<()> {
    let tables = section.list_values().filter(|(key, _)| key.name == TABLE_KEY);
    for (index, entry) in tables.flat_map(|(_, value)| Section::list_nested(value)).enumerate() {
        let read = TableConfig::read(&entry);
        for (key, list) in [("operations", &read.operations), ("columns", &read.columns)] {
            if list.is_empty() && entry.place_of(key).is_some() {
                let path = format!("table[{index}].{key}");
                return Err(Error::for_setting(&path, "an empty list is not allowed").with_remedy(
                    format!(
                        "to leave a table out, name it in `exclude` under [source]; to send all \
                         {key}, remove this line"
                    ),
                ));
            }
        }
    }
    Ok(())
}

async fn make_plan(ChangesSource { database, changes }: &ChangesSource) -> Result<TablePlan> {
    let plan = plan_tables(database, changes).await?;
    let rows = plan.tables.iter().map(|table| table.rows).sum();
    let snapshot = (changes.snapshot != SnapshotMode::Never).then(|| Estimate {
        sinks: Vec::new(),
        rows,
        bytes: plan.tables.iter().map(|table| table.bytes).sum(),
        costs: list_costs(changes, rows),
    });
    let tables = plan.tables.into_iter().map(|one| PlannedTable {
        name: one.name,
        key: one.key,
        rows: one.rows,
        bytes: one.bytes,
        notes: one.notes,
    });
    Ok(TablePlan {
        statements: plan.statements,
        tables: tables.collect(),
        skipped: plan.skipped,
        snapshot,
    })
}

/// Describes what a snapshot of `rows` rows costs the server.
fn list_costs(config: &ChangesConfig, rows: u64) -> Vec<String> {
    let disk = if config.tables.0.iter().any(|table| table.find_deletes) {
        "rows are not copied, but find_deletes stores each row's event key on the server's disk"
    } else {
        "nothing is copied to the server's disk"
    };
    let always = [
        "rows are read in short transactions, which do not block writes",
        disk,
        "changes keep flowing; the server retains its log only while a sink is behind",
        "a table without a usable key index is scanned: that holds back vacuum, and its changes \
         can make later ones wait",
    ];
    let time = config.snapshot_rate.map(|rate| {
        let time = format_duration(Duration::from_secs(rows / rate.max(1)));
        format!("at snapshot_rate = {rate} the snapshot takes at least {time}")
    });
    always.map(str::to_owned).into_iter().chain(time).collect()
}

/// Reports on the source's log and tables, and measures how fast the log grows.
struct ChangesMonitor {
    source: PostgresChanges,
    /// The time of the last measurement, and the LSN at which the log then ended.
    head: Mutex<Option<(Instant, u64)>>,
}

impl ChangesMonitor {
    /// Returns how long it takes to write `bytes` of log, at the rate since the previous call.
    fn estimate_write_time(&self, head: &str, bytes: Option<u64>) -> Option<Duration> {
        let head = Lsn::parse(head).ok()?.0;
        let (at, before) = lock(&self.head).replace((Instant::now(), head))?;
        let span = Some(at.elapsed()).filter(|span| *span >= MIN_RATE_SPAN)?;
        let written = u128::from(head.checked_sub(before)?);
        let millis = (span.as_millis() * u128::from(bytes?)).checked_div(written)?;
        Some(Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX)))
    }
}

fn convert_sink(sink: SinkReport) -> LogConsumer {
    let snapshots = sink.snapshots.into_iter().map(|one| Snapshot {
        table: one.table,
        rows: one.rows,
        estimated_rows: one.estimated_rows,
        error: one.error,
    });
    let slot = SinkSlot {
        name: sink.slot,
        state: sink.standing.word(),
        retained_bytes: sink.retained_bytes,
        safe_bytes: sink.safe_bytes,
        snapshots: snapshots.collect(),
    };
    LogConsumer {
        name: sink.consumer.as_str().to_owned(),
        place: sink.place,
        lag_bytes: sink.lag_bytes,
        catches_up: false,
        slot: Some(slot),
    }
}

fn summarize_tables(report: &ChangesReport) -> TableHealth {
    let uncaptured = || report.uncaptured_tables.iter();
    let count = |kind| uncaptured().filter(|one| one.kind == kind).count();
    let required = uncaptured().filter(|one| one.is_required);
    let stalls = report.sinks.iter().filter_map(|sink| sink.stall.clone());
    TableHealth {
        blocked: report.blocked_tables.len(),
        unpublished: count(UncapturedKind::Unpublished) + count(UncapturedKind::Partial),
        unsupported: count(UncapturedKind::Unsupported),
        problems: required.map(|one| one.problem.clone()).chain(stalls).collect(),
    }
}

#[async_trait]
impl Log for ChangesMonitor {
    fn describe_setup(&self) -> String {
        format!(
            "its tables are published as {:?}; each sink's first run creates its replication slot",
            self.source.publication()
        )
    }

    async fn check_ready(&self) -> Result<()> {
        self.source.ready().await
    }

    async fn repair_copy(&self) -> Result<()> {
        self.source.repair_copy().await
    }

    async fn read_status(&self) -> Result<LogStatus> {
        let report = self.source.report().await?;
        let sinks = || report.sinks.iter();
        let worst = sinks().max_by_key(|one| (rank_state(one.standing.word()), one.lag_bytes));
        let (reader, detail) = worst.map(|one| describe_slot(&one.standing)).unwrap_or_default();
        let safe_bytes = sinks().filter_map(|one| one.safe_bytes).min();
        Ok(LogStatus {
            slot: worst.map(|one| one.slot.clone()).unwrap_or_default(),
            state: worst.map_or("missing", |one| one.standing.word()),
            detail,
            reader,
            wal_status: worst.and_then(|one| one.wal_status.clone()),
            retained_bytes: sinks().filter_map(|one| one.retained_bytes).max(),
            safe_bytes,
            lag_bytes: sinks().filter_map(|one| one.lag_bytes).max(),
            lost_in: self.estimate_write_time(&report.head, safe_bytes),
            tables: Some(summarize_tables(&report)),
            head: report.head,
            consumers: report.sinks.into_iter().map(convert_sink).collect(),
            catch_ups: None,
            reconnects: self.source.reconnects(),
            unknown_messages: None,
        })
    }
}

#[async_trait]
impl Tables for ChangesMonitor {
    async fn replace(&self, section: &Section) -> Result<()> {
        let changes = ChangesConfig::read(section);
        self.source.replace_tables_and_exclude(changes.tables, changes.exclude).await
    }

    async fn store(&self, section: &Section) -> Result<()> {
        let changes = ChangesConfig::read(section);
        let tables = changes.tables.clone();
        let next = PostgresChanges::new(self.source.store().clone(), changes)?;
        next.replace_tables(tables).await?;
        self.source.has_stored_tables().await.map(drop)
    }

    async fn approve(&self, tables: &[String], report: &(dyn Fn(String) + Sync)) -> Result<()> {
        self.source.approve(tables, report).await
    }

    async fn has_stored_entries(&self) -> Result<bool> {
        self.source.has_stored_tables().await
    }

    async fn estimate_snapshot(&self, scope: SnapshotScope<'_>) -> Result<Estimate> {
        let found = self.source.estimate_snapshot(scope.table, scope.filter, scope.sink).await?;
        let costs = list_costs(&self.source.shared.config, found.rows);
        Ok(Estimate { sinks: found.sinks, rows: found.rows, bytes: found.bytes, costs })
    }

    async fn request_snapshot(&self, scope: SnapshotScope<'_>) -> Result<()> {
        self.source.request_snapshot(scope.table, scope.filter, scope.sink).await.map(drop)
    }

    async fn has_unread_changes(&self, sink: &str) -> Result<bool> {
        let sinks = self.source.report().await?.sinks;
        let Some(own) = sinks.iter().find(|one| one.consumer.as_str() == sink) else {
            return Ok(false);
        };
        let publication = self.source.publication();
        let params: [Param<'_>; 3] =
            [(&own.slot, Type::TEXT), (&publication, Type::TEXT), (&own.place, Type::TEXT)];
        let database = &self.source.shared.store;
        database.query("flush the log", FLUSH, &[(&sink, Type::TEXT)]).await?;
        only_row(&database.query("look for unread changes", HAS_UNREAD, &params).await?)?.cell(0)
    }
}
