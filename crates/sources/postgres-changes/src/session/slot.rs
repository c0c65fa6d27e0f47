//! Finds, creates or replaces a consumer's replication slot, and decides where reading starts.
//!
//! Invariant: a consumer continues without a snapshot only if the slot has not passed its
//! checkpoint. This is checked at each start, so no crash can hide a gap.

use std::time::Duration;

use postrider_core::{Error, ErrorKind, Feed, Notice, Result};
use postrider_postgres_replication::{Lsn, SlotKind, System, Walsender};
use postrider_postgres_session::log::{
    SILENCE, SLOT_SUFFIX, SlotState, WalPosition, describe_oldest_writer, drop_slot, end_reader,
    read_slot_state, watch_backend,
};
use postrider_postgres_session::{Param, ReadCell, only_row};
use postrider_source_postgres_wal::MAX_SLOT_NAME_BYTES;
use postrider_source_postgres_wal::origin::COPIED;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};
use tokio_postgres::types::Type;

use crate::codes;
use crate::config::SnapshotMode;
use crate::rules::to_slot_name;
use crate::session::checkpoints::{StoredState, durably};
use crate::session::output::Output;
use crate::table::write_hex;

/// How long the slot's former reader may stay before its connection is ended. This relay holds the
/// lease, so that reader is dead or frozen.
const SLOT_BUSY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Stores the slot's name. It runs before the slot is created, so that no slot exists whose name is
/// not stored.
const RECORD: &str = concat!(
    "INSERT INTO {schema}.change_state (outbox, consumer, relation, state)
    VALUES ({outbox_text}, $1, 0, json_build_object('slot', $2::text))
    ON CONFLICT (outbox, consumer, relation)
        DO UPDATE SET state = (change_state.state::jsonb || excluded.state::jsonb)::json
    RETURNING ",
    durably!()
);

/// Where a session starts.
pub(crate) struct SessionStart {
    pub(crate) slot: String,
    /// The slot sends every transaction whose commit record begins here or later.
    pub(crate) lsn: Lsn,
    /// The checkpoint, if the slot has every change after it.
    pub(crate) resume_position: Option<WalPosition>,
}

/// Returns the LSN to acknowledge at a checkpoint. Log records begin at multiples of eight.
pub(crate) fn to_confirmed(position: WalPosition) -> Lsn {
    Lsn(position.lsn.0.next_multiple_of(8))
}

/// Returns whether the slot still has every change after `position`.
pub(crate) fn can_resume(state: &SlotState, position: WalPosition, system: u64) -> bool {
    matches!(state, SlotState::Ready { confirmed, .. }
        if position.system == system && *confirmed <= to_confirmed(position))
}

/// Returns whether a snapshot may replace the changes that a consumer has missed.
pub(crate) fn can_take_snapshot(mode: SnapshotMode, stored: &StoredState) -> bool {
    mode == SnapshotMode::WhenNeeded || stored.is_snapshot_allowed
}

/// Changes that a consumer has missed, because its slot can't resume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Gap {
    /// The consumer's checkpoint.
    pub(crate) after: WalPosition,
    /// Whether `init` lets the consumer continue with a snapshot. It does if this database may be a
    /// copy, such as a restored backup, and `snapshot` is not `never`.
    pub(crate) is_repairable: bool,
    cause: String,
}

impl Gap {
    pub(crate) fn new(
        (slot, state): (&str, &SlotState),
        after: WalPosition,
        system: u64,
        mode: SnapshotMode,
    ) -> Self {
        let (cause, is_copy) = match state {
            _ if after.system != system => {
                ("the checkpoint comes from a copy of the database".to_owned(), true)
            }
            SlotState::Lost(why) => (format!("replication slot {slot} is lost ({why})"), false),
            // A physical copy of the database has no slot, and otherwise equals the original.
            SlotState::Missing | SlotState::Foreign(_) => {
                (format!("replication slot {slot} is gone, or this database is a copy"), true)
            }
            _ => (format!("replication slot {slot} has passed the checkpoint"), false),
        };
        Self { after, is_repairable: is_copy && mode != SnapshotMode::Never, cause }
    }

    /// Returns a message that says what has happened, and what to do.
    pub(crate) fn describe(&self, consumer: &str) -> Notice {
        let repair = if self.is_repairable { "run postrider init, or " } else { "" };
        codes::TABLES_SLOT
            .notice(format!("{}, so sink {consumer} has missed changes", self.cause))
            .with_remedy(format!(
                "to read the tables again, {repair}set snapshot = \"when_needed\" and restart the \
                 relay"
            ))
    }
}

/// Builds the slot's name. A hash in it separates the slots of two outboxes, of sinks with similar
/// names, and of a database and its copies. An empty `database` gives the first format of the
/// name, which stored slots may still have.
fn build_slot_name(output: &Output, database: &str) -> String {
    let store = &output.shared.store;
    // A `TRUNCATE` of all Postrider's tables changes the outbox's identity, and the slot must be
    // found again afterwards. So current names use the schema and the outbox's name.
    let outbox = match database {
        "" => Feed::identity(&store.0),
        _ => store.names().fill("{schema}.{outbox}"),
    };
    let mut hash = Vec::new();
    let owner = format!("{outbox}/{}{database}", output.consumer);
    write_hex(&Sha256::digest(owner)[..4], &mut hash);
    let mut name = to_slot_name(&format!("{}_{}", output.shared.config.slot, output.consumer));
    name.truncate(MAX_SLOT_NAME_BYTES - 1 - hash.len());
    format!("{name}_{}", String::from_utf8_lossy(&hash))
}

/// Returns the consumer's slot once it has no reader. That is the slot whose name is stored. The
/// name is built anew if that slot belongs to another database, or is gone and its name is not the
/// one that the first format gives here.
async fn choose_slot(output: &Output, stored: &StoredState) -> Result<(String, SlotState)> {
    if let Some(slot) = &stored.slot {
        let is_original = stored.position != Some(COPIED);
        match wait_until_free(output, slot).await? {
            SlotState::Foreign(_) => {}
            SlotState::Missing if !(is_original && *slot == build_slot_name(output, "")) => {}
            state => return Ok((slot.clone(), state)),
        }
    }
    let sql = format!("SELECT {SLOT_SUFFIX}");
    let rows = output.shared.store.query("choose the slot's name", &sql, &[]).await?;
    let slot = build_slot_name(output, only_row(&rows)?.cell(0)?);
    let state = wait_until_free(output, &slot).await?;
    Ok((slot, state))
}

/// Waits until the consumer's slot is free and usable, or creates a slot.
///
/// # Errors
/// `Permanent` if changes were missed and the settings forbid a snapshot.
pub(crate) async fn prepare(
    output: &Output,
    walsender: &mut Walsender,
    system: System,
    stored: &StoredState,
) -> Result<SessionStart> {
    let store = &output.shared.store;
    let consumer = output.consumer.as_str();
    let (slot, mut state) = choose_slot(output, stored).await?;
    // A restore into the same database keeps the slot, which then has changes that the restore has
    // undone.
    let is_stale = output.is_slot_unreadable || stored.position == Some(COPIED);
    if is_stale && matches!(state, SlotState::Ready { .. }) {
        state = SlotState::Lost("the slot is older than its publication".to_owned());
    }
    let resume_position =
        stored.position.filter(|position| can_resume(&state, *position, system.system));
    if let SlotState::Foreign(why) = state {
        return Err(why.to_error(ErrorKind::Permanent).with_code(codes::TABLES_SLOT));
    }
    if let (Some(position), None) = (stored.position, resume_position) {
        let mode = output.shared.config.snapshot;
        if !can_take_snapshot(mode, stored) {
            let slot = stored.slot.as_ref().unwrap_or(&slot);
            let gap = Gap::new((slot, &state), position, system.system, mode);
            return Err(gap.describe(consumer).to_error(ErrorKind::Permanent));
        }
        tracing::warn!(
            event = "changes_slot_lost",
            code = codes::TABLES_SLOT.id,
            sink = consumer,
            slot,
            "the slot has lost changes; reading all tables again"
        );
    }
    if stored.slot.as_ref() != Some(&slot) {
        let params: [Param<'_>; 2] = [(&consumer, Type::TEXT), (&slot, Type::TEXT)];
        store.query("record the slot", RECORD, &params).await?;
    }
    let lsn = match state {
        SlotState::Ready { confirmed, .. } => confirmed,
        SlotState::Lost(_) => {
            drop_slot(store.connections(), &slot).await?;
            create(output, walsender, &slot).await?
        }
        _ => create(output, walsender, &slot).await?,
    };
    Ok(SessionStart { slot, lsn, resume_position })
}

async fn wait_until_free(output: &Output, slot: &str) -> Result<SlotState> {
    let connections = output.shared.store.connections();
    let since = Instant::now();
    loop {
        let is_late = since.elapsed() >= SLOT_BUSY_TIMEOUT;
        match read_slot_state(connections, slot).await? {
            SlotState::Ready { reader: Some(pid), .. } if is_late => {
                end_reader(connections, slot, pid).await?;
                return Err(Error::transient(format!(
                    "process {pid} was still reading replication slot {slot}; the relay asked the \
                     server to end it"
                )));
            }
            SlotState::Forming if is_late => return Err(describe_wait(output, slot).await),
            SlotState::Ready { reader: Some(_), .. } | SlotState::Forming => {
                sleep(POLL_INTERVAL).await
            }
            state => return Ok(state),
        }
    }
}

async fn describe_wait(output: &Output, slot: &str) -> Error {
    let who = describe_oldest_writer(output.shared.store.connections()).await.unwrap_or_default();
    Error::transient(format!(
        "creating replication slot {slot}: the server waits for open write transactions to end{who}"
    ))
}

async fn create(output: &Output, walsender: &mut Walsender, slot: &str) -> Result<Lsn> {
    let pid = walsender.pid().cast_signed();
    let making = walsender.create_slot(slot, SlotKind::Permanent { failover: true });
    let report = async {
        loop {
            sleep(SILENCE).await;
            output.report(describe_wait(output, slot).await);
        }
    };
    let exported = tokio::select! {
        biased;
        made = watch_backend(output.shared.store.connections(), pid, making) => made?,
        never = report => never,
    };
    tracing::info!(
        event = "changes_slot_created",
        slot,
        from = %exported.consistent,
        "created the replication slot"
    );
    Ok(exported.consistent)
}
