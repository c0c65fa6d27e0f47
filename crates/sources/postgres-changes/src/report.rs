//! Reports how far each sink has come, and which problems need a person's attention.
//!
//! Invariant: a report only reads, and needs no right beyond a relay's.

use std::collections::{BTreeMap, BTreeSet};

use postrider_core::store::Advice;
use postrider_core::{ConsumerName, Error, ErrorKind, Notice, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::{advise_on_standby_names, read_slot_state};
use postrider_postgres_session::{ReadCell, only_row};
use postrider_source_postgres_wal::SlotStatus;
use tokio_postgres::types::Type;

use crate::publication::blocked::{self, BlockedTable};
use crate::publication::comparison::Scope;
use crate::publication::selection::{ChosenTable, UncapturedKind, UncapturedTable};
use crate::rules::approval;
use crate::rules::approval::opening::NamedTables;
use crate::rules::past::Column;
use crate::session::checkpoints;
use crate::session::slot::{Gap, can_resume, can_take_snapshot};
use crate::session::state::TableState;
use crate::shared::SharedState;
use crate::snapshot::rights;
use crate::{catalog, codes, publication};

const SLOTS: &str = "SELECT s.consumer, s.state ->> 'slot' FROM {schema}.change_state AS s
    WHERE s.outbox = {outbox_text} AND s.relation = 0 ORDER BY s.consumer";

const LOG: &str = "SELECT pg_current_wal_lsn()::text, s.system_identifier, r.restart_lsn::text,
        r.safe_wal_size, r.wal_status
    FROM pg_control_system() AS s
    LEFT JOIN pg_replication_slots AS r ON r.slot_name = $1 AND r.database = current_database()";

const REQUESTED: &str = "SELECT DISTINCT r.relation FROM {schema}.snapshot_request AS r
    WHERE r.outbox = {outbox_text} AND r.consumer = $1";

const SETTINGS: &str = "SELECT current_setting('max_slot_wal_keep_size') = '-1',
        EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical')
            AND coalesce(current_setting('synchronized_standby_slots', true), '') = '',
        (SELECT count(*) FROM pg_replication_slots)
            >= current_setting('max_replication_slots')::integer";

/// The state of the log, the sinks and the tables.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangesReport {
    /// The LSN at which the log ends, in the server's notation.
    pub head: String,
    /// The sinks, sorted by name.
    pub sinks: Vec<SinkReport>,
    /// The tables whose updates and deletes fail because they are published, sorted by name.
    pub blocked_tables: Vec<BlockedTable>,
    /// The tables that the `[[source.table]]` rules ask for and that are not captured, sorted by
    /// name.
    pub uncaptured_tables: Vec<UncapturedTable>,
}

/// One sink and its slot.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SinkReport {
    /// The sink's name.
    pub consumer: ConsumerName,
    /// The name of the sink's replication slot.
    pub slot: String,
    /// The state of the replication slot.
    pub standing: SlotStatus,
    /// The slot's `wal_status` on the server: `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// The LSN of the sink's checkpoint; `0/0` if it has no checkpoint.
    pub place: String,
    /// The bytes of log beyond the sink's checkpoint, counting all databases of the server.
    pub lag_bytes: Option<u64>,
    /// The log that the server keeps for the slot, in bytes.
    pub retained_bytes: Option<u64>,
    /// The bytes of log that may still be written before the slot is lost; `None` without a limit.
    pub safe_bytes: Option<u64>,
    /// The tables whose snapshots are requested or not yet delivered in full, sorted by name.
    pub snapshots: Vec<SnapshotProgress>,
    /// The tables whose rows have changed without an event since their last whole snapshot.
    pub stale_tables: Vec<StaleTable>,
    /// The names of the tables that the sink captures, or has captured.
    captured: BTreeSet<String>,
    /// For each table, the columns that the sink has seen under a name in `hide` or `hash`.
    protected: BTreeMap<u32, BTreeSet<Column>>,
    /// The changes that the sink has missed, if its slot can't resume at the checkpoint.
    gap: Option<Gap>,
    /// Whether the relay replaces missed changes by itself, with a snapshot.
    can_take_snapshot: bool,
    pub(crate) stall: Option<Notice>,
}

impl SinkReport {
    /// Returns the missed changes that stop the sink, if `init` can let it continue with a
    /// snapshot.
    pub(crate) fn find_repairable_gap(&self) -> Option<&Gap> {
        self.gap.as_ref().filter(|gap| gap.is_repairable && !self.can_take_snapshot)
    }
}

/// The progress of one table's snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotProgress {
    /// The schema and the table.
    pub table: String,
    /// The number of rows that were delivered up to the checkpoint.
    pub rows: u64,
    /// The server's estimate of all rows, without regard to filters.
    pub estimated_rows: u64,
    /// The error that keeps the snapshot from progressing, once it has failed several times.
    pub error: Option<String>,
}

/// A table of which a sink's consumers may hold wrong rows.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StaleTable {
    /// The schema and the table.
    pub table: String,
    /// What has changed the table's rows without an event; at most the first five causes.
    pub causes: Vec<String>,
}

pub(crate) async fn read(shared: &SharedState) -> Result<ChangesReport> {
    let mut sinks = Vec::new();
    for row in shared.store.query("list the slots", SLOTS, &[]).await? {
        sinks
            .push(read_sink(shared, ConsumerName::new(row.cell::<&str>(0)?)?, row.cell(1)?).await?);
    }
    let rows = shared.store.connections().query("check the log", LOG, &[(&"", Type::TEXT)]).await?;
    let blocked_tables = blocked::list_blocked(shared).await?;
    let uncaptured_tables = list_uncaptured(shared, &sinks).await?;
    Ok(ChangesReport { head: only_row(&rows)?.cell(0)?, sinks, blocked_tables, uncaptured_tables })
}

/// Returns whether a snapshot for the sink is requested, or not yet delivered in full.
///
/// # Errors
/// `Transient` with the cause, if a snapshot keeps failing.
pub(crate) async fn has_snapshot_work(shared: &SharedState, sink: &ConsumerName) -> Result<bool> {
    // The relay moves each request into the table's state, as a snapshot job. Requests are read
    // first, so that one that moves meanwhile is not missed.
    let params = [(&sink.as_str() as _, Type::TEXT)];
    let requested = shared.store.query("read the snapshot requests", REQUESTED, &params).await?;
    let stored = checkpoints::load(&shared.store, sink).await?;
    let busy = Vec::from_iter(stored.tables.values().filter(|state| state.has_work()));
    match busy.iter().find_map(|state| state.error.as_ref()) {
        Some(error) => Err(Error::transient(format!("a snapshot fails: {error}"))),
        None => Ok(!busy.is_empty() || !requested.is_empty()),
    }
}

/// Lists the tables that are not captured. It examines only tables that are not published in full,
/// because a relay calls it often.
async fn list_uncaptured(
    shared: &SharedState,
    sinks: &[SinkReport],
) -> Result<Vec<UncapturedTable>> {
    let rules = shared.rules();
    let mut all = match shared.with_rules(&rules).select(Scope::Incomplete).await {
        Ok(selection) => selection.list_uncaptured(shared, &rules),
        // For example, a publication belongs to somebody else. The advice reports that, and the
        // report on the slots is still needed.
        Err(error) if error.kind() == ErrorKind::Permanent => Vec::new(),
        Err(error) => return Err(error),
    };
    for one in all.iter_mut().filter(|one| one.kind == UncapturedKind::Unpublished) {
        one.is_required =
            one.is_exact || sinks.iter().any(|sink| sink.captured.contains(&one.table));
    }
    all.sort_by(|one, other| one.table.cmp(&other.table));
    Ok(all)
}

async fn read_sink(
    shared: &SharedState,
    consumer: ConsumerName,
    slot: String,
) -> Result<SinkReport> {
    let store = &shared.store;
    let connections = shared.store.connections();
    // The order matters: the slot is read before the checkpoint that it follows, and snapshot
    // requests are read before the tables' states, into which the relay moves them.
    let state = read_slot_state(connections, &slot).await?;
    let params = [(&consumer.as_str() as _, Type::TEXT)];
    let requested = store.query("read the snapshot requests", REQUESTED, &params).await?;
    let stored = checkpoints::load(store, &consumer).await?;
    let rows = connections.query("check the log", LOG, &[(&slot, Type::TEXT)]).await?;
    let row = only_row(&rows)?;
    let head = Lsn::parse(row.cell(0)?)?;
    let system = row.cell::<i64>(1)?.cast_unsigned();
    let restart = row.cell::<Option<&str>>(2)?.map(Lsn::parse).transpose()?;
    let own = stored.position.filter(|position| position.system == system);
    let stall = shared.stalls.check(connections, &slot, own.map_or(Lsn(0), |at| at.lsn)).await;
    let mut ids = requested.iter().map(|row| row.cell(0)).collect::<Result<Vec<u32>>>()?;
    ids.extend(stored.tables.iter().filter(|(_, state)| state.has_work()).map(|(id, _)| *id));
    let snapshots = catalog::describe(connections, &ids, &[]).await?.into_iter().map(|info| {
        let state = stored.tables.get(&info.id);
        SnapshotProgress {
            table: info.name(),
            rows: state.and_then(|state| state.jobs.first()).map_or(0, |job| job.rows),
            estimated_rows: info.rows,
            error: state.and_then(|state| state.error.clone()),
        }
    });
    let stale = stored.tables.values().filter(|one| one.membership.is_some());
    let stale = stale.filter(|state| !state.stale.is_empty()).filter_map(|state| {
        Some(StaleTable { table: state.list_names().next()?.clone(), causes: state.stale.clone() })
    });
    let schemas =
        stored.tables.iter().filter_map(|(id, state)| Some((*id, state.schema.as_ref()?)));
    let missed_after = stored.position.filter(|position| !can_resume(&state, *position, system));
    let mode = shared.config.snapshot;
    Ok(SinkReport {
        stall,
        gap: missed_after.map(|after| Gap::new((&slot, &state), after, system, mode)),
        can_take_snapshot: can_take_snapshot(mode, &stored),
        standing: SlotStatus::from(state),
        wal_status: row.cell(4)?,
        place: stored.position.map_or(Lsn(0), |position| position.lsn).to_string(),
        lag_bytes: own.map(|position| head.0.saturating_sub(position.lsn.0)),
        retained_bytes: restart.map(|restart| head.0.saturating_sub(restart.0)),
        safe_bytes: row.cell::<Option<i64>>(3)?.map(|bytes| u64::try_from(bytes).unwrap_or(0)),
        snapshots: snapshots.collect(),
        stale_tables: stale.collect(),
        captured: stored.tables.values().flat_map(TableState::list_names).cloned().collect(),
        protected: schemas.map(|(id, schema)| (id, schema.numbers.clone())).collect(),
        consumer,
        slot,
    })
}

pub(crate) async fn advise(shared: &SharedState, report: &ChangesReport) -> Result<Advice> {
    let mut advice = Advice::default();
    advice.attention.extend(report.blocked_tables.iter().map(BlockedTable::describe));
    for sink in &report.sinks {
        advise_on_sink(sink, &mut advice.attention);
        for stale in &sink.stale_tables {
            let is_loss = stale.causes.iter().any(|cause| cause == approval::VALUES_LEFT_OUT)
                && sink.snapshots.iter().all(|snapshot| snapshot.table != stale.table);
            let list = if is_loss { &mut advice.attention } else { &mut advice.weaker };
            list.push(describe_stale(sink, stale));
        }
    }
    let on_tables = advise_on_tables(shared, &report.sinks, &mut advice).await;
    on_tables.or_else(|error| note_error(error, &mut advice))?;
    advice.weaker.extend(advise_on_standby_names(shared.store.connections()).await?);
    let rows =
        shared.store.connections().query("check the server's settings", SETTINGS, &[]).await?;
    if only_row(&rows)?.cell(0)? {
        advice.weaker.push(
            codes::WAL_KEEP_SIZE
                .notice(
                    "max_slot_wal_keep_size is -1, so a slow or stopped sink can fill the server's \
                     disk with WAL",
                )
                .with_remedy(
                    "give that parameter a limit. A sink that exceeds the limit needs a new \
                     snapshot",
                ),
        );
    }
    let needs_slot = report.sinks.is_empty()
        || report.sinks.iter().any(|sink| sink.standing == SlotStatus::Missing);
    if needs_slot && only_row(&rows)?.cell(2)? {
        advice.attention.push(
            codes::SLOT_ROOM
                .notice("all replication slots of the server are in use, and each sink needs one")
                .with_remedy(
                    "raise max_replication_slots and restart the server, or have the owner of an \
                     unused slot remove it (SELECT * FROM pg_replication_slots)",
                ),
        );
    }
    if only_row(&rows)?.cell(1)? {
        advice.weaker.push(
            codes::SLOT_FAILOVER
                .notice(
                    "synchronized_standby_slots is empty, so a failover can undo changes that were \
                     already sent",
                )
                .with_remedy(
                    "list the standbys' physical slots in that setting (PostgreSQL 17), or take a \
                     snapshot after a failover",
                ),
        );
    }
    shared.advise_on_rules(&mut advice).await.or_else(|error| note_error(error, &mut advice))?;
    Ok(advice)
}

fn describe_stale(sink: &SinkReport, StaleTable { table, causes }: &StaleTable) -> Notice {
    let remedy = if sink.snapshots.iter().any(|snapshot| snapshot.table == *table) {
        "wait until its snapshot has finished"
    } else {
        "to send the current rows, run postrider snapshot for that table"
    };
    codes::TABLES_STALE
        .notice(format!(
            "rows of table {table:?} have changed without an event for sink {}: {}",
            sink.consumer,
            causes.join(", and ")
        ))
        .with_remedy(remedy)
}

fn advise_on_sink(sink: &SinkReport, attention: &mut Vec<Notice>) {
    let SinkReport { consumer, slot, .. } = sink;
    attention.extend(sink.stall.clone());
    match (&sink.standing, &sink.gap) {
        (SlotStatus::Foreign(why), None) => {
            let notice = codes::TABLES_SLOT.notice(why.problem());
            attention.push(notice.with_remedy(why.remedy().unwrap_or_default()));
        }
        (_, Some(gap)) if !sink.can_take_snapshot => {
            attention.push(gap.describe(consumer.as_str()));
        }
        (_, Some(_)) => attention.push(codes::TABLES_SLOT.notice(format!(
            "replication slot {slot} has lost changes; the relay reads all tables again for sink \
             {consumer}"
        ))),
        _ if sink.wal_status.as_deref() == Some("unreserved") => attention.push(
            codes::SLOT_HEAD_ROOM
                .notice(format!(
                    "replication slot {slot} is about to be lost: it holds more log than \
                     max_slot_wal_keep_size"
                ))
                .with_remedy("start the relay, or raise that setting"),
        ),
        _ => {}
    }
    for SnapshotProgress { table, error, .. } in &sink.snapshots {
        if let Some(error) = error {
            attention.push(codes::SNAPSHOT_STUCK.notice(format!(
                "the snapshot of {table:?} for sink {consumer} is stuck: {error}"
            )));
        }
    }
}

async fn advise_on_tables(
    shared: &SharedState,
    sinks: &[SinkReport],
    advice: &mut Advice,
) -> Result<()> {
    publication::check(shared).await?;
    let rules = shared.rules();
    let selection = shared.with_rules(&rules).select(Scope::All).await?;
    for table in selection.list_uncaptured(shared, &rules) {
        // A consumer that has had a table of this name still expects its events.
        let is_lasting = table.problem.code == Some(codes::TABLES_SKIPPED)
            && sinks.iter().all(|sink| !sink.captured.contains(&table.table));
        if is_lasting { &mut advice.weaker } else { &mut advice.attention }.push(table.problem);
    }
    // A source whose approvals have yet to start gets them for all that it publishes.
    let has_approvals = shared.needs_approval(&rules)
        && (shared.config.strict || NamedTables::read(&shared.with_rules(&rules)).await?.is_some());
    for (table, columns) in selection.waiting.iter().filter(|it| has_approvals && !it.1.is_empty())
    {
        let notice = approval::describe_waiting(table, columns);
        advice.attention.push(notice.prefixed(&format!("table {table:?}: ")));
    }
    for matched in selection.matched {
        let info = &matched.info;
        let prefix = format!("table {:?}: ", info.name());
        let ChosenTable { rule, history, .. } = &matched.chosen;
        let seen = sinks.iter().filter_map(|sink| sink.protected.get(&info.id)).flatten();
        for former in BTreeSet::from_iter(seen.chain(&history.past.protected)) {
            let notice = approval::describe_withheld(info, rule, &history.approvals, former);
            advice.attention.extend(notice.map(|notice| notice.prefixed(&prefix)));
        }
        advice.weaker.extend(rights::advise(info, rule, &matched.key));
        for note in matched.notes {
            // The events lack an operation that nobody has left out.
            let is_loss = note.code == Some(codes::TABLES_UNPUBLISHED);
            let list = if is_loss { &mut advice.attention } else { &mut advice.weaker };
            list.push(note.prefixed(&prefix));
        }
    }
    Ok(())
}

/// Adds a permanent error to the advice, and passes any other on.
fn note_error(error: Error, advice: &mut Advice) -> Result<()> {
    if error.kind() != ErrorKind::Permanent {
        return Err(error);
    }
    advice.attention.push(error.to_notice());
    Ok(())
}
