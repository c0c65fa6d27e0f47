//! Prepares the slot: finds it, ends this relay's lost connection to it, or creates it.
//!
//! Invariant: only a slot that can't be read is dropped, and only this relay's own connection is
//! ended.

use postrider_core::{Error, ErrorKind, Result};
use postrider_postgres_connect::error::code_of;
use postrider_postgres_replication::{Lsn, SlotKind, SlotSnapshot, System, Walsender};
use postrider_postgres_session::log::{
    SILENCE, SlotState, describe_oldest_writer, drop_slot, end_reader, read_slot_state,
    watch_backend,
};
use tokio::time::sleep;

use super::undecodable::{FailureCounter, Remedy, choose_remedy};
use crate::catch_up::EARLY_PASS_EVERY;
use crate::codes;
use crate::shared::Wal;

/// The state that one session passes to the next.
#[derive(Default)]
pub(super) struct SessionHistory {
    /// The slot can't be read: it is older than its publication, or its log can't be decoded.
    pub(super) must_recreate_slot: bool,
    /// The walsender process of the previous session. It may still hold the slot, if it has not
    /// noticed that its connection is lost.
    pub(super) reader: Option<i32>,
    pub(super) failures: FailureCounter,
}

impl SessionHistory {
    /// Records that the log after `end` could not be decoded, and returns the readers' error.
    pub(super) async fn record_undecodable(
        &mut self,
        wal: &Wal,
        end: (Lsn, u32),
        mapping: Option<&str>,
        cause: Error,
    ) -> Error {
        if !self.failures.record(end) {
            return cause.to_notice().to_error(ErrorKind::Transient);
        }
        let remedy = match choose_remedy(wal, mapping).await {
            Ok(remedy) => remedy,
            Err(error) => return error,
        };
        let error = remedy.explain(wal.slot.as_str(), cause);
        self.must_recreate_slot = matches!(remedy, Remedy::ReplaceSlot);
        if self.must_recreate_slot {
            // The error is also logged here, because a reader that is backing off would miss it.
            tracing::warn!(
                event = "wal_decoding_failed",
                position = %end.0,
                error = error.chain(),
                code = error.code_id(),
                "the log cannot be decoded"
            );
        }
        error
    }
}

/// Makes an error transient if it says that the slot is in use, or was dropped, created or
/// invalidated since its state was read. The next session reads the state again and acts on it.
pub(super) fn to_transient_slot_error(slot: &str, error: Error) -> Error {
    let text = match code_of(&error) {
        Some("55006") => format!(
            "replication slot {slot} is read by another process; if that is this relay's previous \
             connection, the server closes it after wal_sender_timeout"
        ),
        Some("42704" | "42710" | "55000") => {
            format!("replication slot {slot} or its publication has changed; checking both again")
        }
        _ => return error,
    };
    Error::transient(text).with_source(error)
}

/// Finds or creates the slot. Returns where it starts, and the snapshot of a new one.
pub(super) async fn find_slot(
    wal: &Wal,
    walsender: &mut Walsender,
    system: System,
    past: &mut SessionHistory,
) -> Result<(Lsn, Option<SlotSnapshot>)> {
    let connections = wal.store.connections();
    let slot = wal.slot.as_str();
    let to_transient = |error| to_transient_slot_error(slot, error);
    let mut found = read_slot_state(connections, slot).await?;
    if found == SlotState::Forming {
        // The slot may be in creation for a relay that has since stopped, so wait for the outcome.
        let creation = async {
            while found == SlotState::Forming {
                sleep(EARLY_PASS_EVERY).await;
                found = read_slot_state(connections, slot).await?;
            }
            Ok(())
        };
        wait_for_slot(wal, system, creation).await?;
    }
    match found {
        SlotState::Ready { confirmed, reader } if !past.must_recreate_slot => {
            if let Some(reader) = reader.filter(|reader| past.reader == Some(*reader)) {
                tracing::info!(
                    event = "wal_connection_closed",
                    slot,
                    reader,
                    "closing the previous connection: it was lost"
                );
                end_reader(connections, slot, reader).await?;
                // A suspended process gets the signal when it runs again, so one signal is enough.
                past.reader = None;
            }
            return Ok((confirmed, None));
        }
        SlotState::Ready { .. } => {
            tracing::warn!(
                event = "wal_slot_unreadable",
                slot,
                "the slot cannot be read; recreating it"
            );
            drop_slot(connections, slot).await.map_err(to_transient)?;
        }
        SlotState::Lost(why) => {
            tracing::warn!(
                event = "wal_slot_invalidated",
                slot,
                why,
                "the server invalidated the slot; recreating it"
            );
            drop_slot(connections, slot).await.map_err(to_transient)?;
        }
        SlotState::Foreign(why) => {
            return Err(why.to_error(ErrorKind::Transient).with_code(codes::SLOT_FOREIGN));
        }
        SlotState::Missing | SlotState::Forming => {}
    }
    let exported = create_slot(wal, walsender, system).await?;
    past.must_recreate_slot = false;
    Ok((exported.consistent, Some(exported)))
}

/// Creates the permanent slot, which waits for all open write transactions.
async fn create_slot(wal: &Wal, walsender: &mut Walsender, system: System) -> Result<SlotSnapshot> {
    let slot = wal.slot.as_str();
    let pid = i32::try_from(walsender.pid()).unwrap_or_default();
    let failover = walsender.version() >= 170_000;
    let creation = walsender.create_slot(slot, SlotKind::Permanent { failover });
    let creation =
        wait_for_slot(wal, system, watch_backend(wal.store.connections(), pid, creation));
    let exported = creation.await.map_err(|error| to_transient_slot_error(slot, error))?;
    tracing::info!(
        event = "wal_slot_created",
        slot,
        from = %exported.consistent,
        "created the replication slot"
    );
    Ok(exported)
}

/// Waits for a new slot, which waits for every open write transaction. Meanwhile readers catch up
/// from the table, if its rows stay until they are delivered. Otherwise they get an error that
/// names the blocking transaction.
async fn wait_for_slot<T>(
    wal: &Wal,
    system: System,
    creation: impl Future<Output = Result<T>>,
) -> Result<T> {
    let report = async {
        sleep(EARLY_PASS_EVERY).await;
        if wal.allows_exact_catch_up().await {
            wal.hub.report_slot_creation(system);
        }
        loop {
            sleep(SILENCE).await;
            // If this query fails, the problem is reported without the transaction's details.
            let who = describe_oldest_writer(wal.store.connections()).await.unwrap_or_default();
            wal.hub.report_problem(&Error::transient(format!(
                "creating replication slot {}: the server waits for open write transactions to \
                 end{who}",
                wal.slot.as_str()
            )));
        }
    };
    tokio::select! {
        biased;
        created = creation => created,
        never = report => never,
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::ErrorKind;
    use postrider_postgres_connect::error::{ServerError, compose};

    use super::*;

    #[test]
    fn what_happens_to_a_slot_between_two_looks_passes() {
        let kind = |code: &str| {
            let code = code.to_owned();
            let message = "no".to_owned();
            let server = ServerError { code: code.clone(), message, detail: None, hint: None };
            let refusal = compose("read the log", &code, "no", None).with_source(server);
            let error = to_transient_slot_error("riders", refusal);
            assert_eq!(code_of(&error), Some(code.as_str()));
            error.kind()
        };
        for code in ["42704", "42710", "55000", "55006"] {
            assert_eq!(kind(code), ErrorKind::Transient, "{code}");
        }
        assert_eq!(kind("42501"), ErrorKind::Permanent, "a privilege does not come by itself");
    }
}
