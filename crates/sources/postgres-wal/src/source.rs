//! The source: starts the stream's tasks and opens readers.
//!
//! Invariant: a reader resumes only at its consumer's checkpoint.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use postrider_core::{
    ConsumerName, Duty, DutyTurn, Error, Feed, LaterEvents, PartitionId, Position, Reader, Result,
    Source, StartFrom,
};
use postrider_postgres_session::log::{LogMark, PARTITION, WalPosition};
use postrider_store_postgres::PostgresStore;
use postrider_store_postgres::tables::Database;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::delivery::DeliveryState;
use crate::hub::{self, Hub};
use crate::mirror::{Mirrors, StartMode};
use crate::origin::mark_copied_checkpoints;
use crate::reader::WalReader;
use crate::shared::{SharedTracker, Wal};
use crate::slot_name::SlotName;
use crate::{WalConfig, checkpoints, counts, session};

/// A source that reads an outbox from the write-ahead log. It also stores the relay's checkpoints;
/// see [`relay_store`](Self::relay_store).
#[derive(Clone)]
pub struct PostgresWal {
    pub(crate) wal: Arc<Wal>,
    pub(crate) mirrors: Arc<Mirrors>,
    /// The tasks of the stream and the mirrors. They end when the last clone is dropped.
    _task: Arc<JoinSet<()>>,
}

impl PostgresWal {
    /// Reads the outbox of `store` from the server's log. Connects when the first reader is opened.
    ///
    /// # Errors
    /// `Permanent` for invalid options, or if the server withholds its WAL functions.
    pub fn new(store: PostgresStore, options: WalConfig) -> Result<Self> {
        Self::with_selection(store, options, String::new())
    }

    /// As [`new`](Self::new), for a route or member whose remedies need the flag `selection`.
    pub(crate) fn with_selection(
        store: PostgresStore,
        options: WalConfig,
        selection: String,
    ) -> Result<Self> {
        let store = Database(store);
        store.connections().check_log_functions()?;
        let options = options.validate(store.names().outbox())?;
        let slot = SlotName::new(&options, store.names().outbox());
        // With the setting `messages`, the events are only in the log. So the slot keeps an absent
        // consumer's log until that consumer is removed, and not only for `HELD_FOR`.
        let hub = Hub::new(options.messages.is_none().then_some(hub::HELD_FOR));
        let mirrors = Arc::new(Mirrors::new(&options)?);
        let wal = Arc::new(Wal {
            store,
            options,
            slot,
            hub,
            trackers: Mutex::default(),
            counts: counts::Counters::default(),
            mark: LogMark::default(),
            stalls: Default::default(),
            needs_baseline: false.into(),
            selection,
        });
        let mut task = JoinSet::new();
        task.spawn(session::serve(Arc::clone(&wal), Arc::clone(&mirrors)));
        mirrors.spawn(&wal, &mut task);
        Ok(Self { wal, mirrors, _task: Arc::new(task) })
    }

    /// Returns the outbox's store.
    pub fn store(&self) -> &PostgresStore {
        &self.wal.store.0
    }
}

#[async_trait]
impl Source for PostgresWal {
    fn identity(&self) -> String {
        format!("{}-wal", Feed::identity(self.store()))
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        // A delayed event is appended to the outbox's table when it is due. With the setting
        // `messages`, this source reads only logical decoding messages, so it would never see such
        // a row.
        if self.wal.options.messages.is_none() { self.store().later_events() } else { None }
    }

    async fn partitions(&self, _consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        Ok(vec![PartitionId::new(PARTITION)?])
    }

    async fn mark(&self, _: &PartitionId) -> Result<Position> {
        self.wal.mark.take(self.wal.store.connections()).await
    }

    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        _: &PartitionId,
        _: &Position,
        mark: &Position,
    ) -> Result<bool> {
        let stored = checkpoints::load(&self.wal.store, consumer).await?;

        let Some(checkpoint) = stored.checkpoint else { return Ok(false) };
        // During a catch-up, the checkpoint is ahead of the rows that are still to be read.
        if stored.is_catching_up() || !LogMark::is_covered(mark, checkpoint)? {
            return Ok(false);
        }
        // The stream has raised the mark to the baseline that the checkpoint must store.
        if checkpoint.lsn < self.wal.mark.lsn() {
            return Ok(false);
        }
        LogMark::wait_for_slot(self.wal.store.connections(), self.wal.slot.as_str(), mark).await?;
        Ok(true)
    }

    async fn work_on(&self, duty: Duty) -> Result<DutyTurn> {
        let Wal { store, options, slot, mark, needs_baseline, .. } = &*self.wal;
        match duty {
            Duty::StoreBaseline => needs_baseline.store(true, Ordering::Relaxed),
            Duty::FreeLog => {
                mark.free_log(store.connections(), slot.as_str(), &options.publication).await?;
            }
            Duty::MoveDueEvents | Duty::CaptureNewTables | Duty::Prune => {}
        }
        Ok(DutyTurn::Done)
    }

    async fn open(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        if partition.as_str() != PARTITION {
            return Err(Error::permanent(format!(
                "partition {partition} does not exist; the log has only the partition {PARTITION:?}"
            )));
        }
        mark_copied_checkpoints(&self.wal.store).await?;
        let delivered = checkpoints::load(&self.wal.store, consumer).await?;
        match &from {
            StartFrom::After(position) => check_start_position(consumer, position, &delivered)?,
            StartFrom::Time(_) => {
                return Err(Error::permanent("the log can't be read from a point in time")
                    .with_remedy("set from = \"now\" or \"oldest\""));
            }
            StartFrom::Now | StartFrom::Oldest => {}
        }
        // The mirrors matter only if the consumer resumes, or if the database has no checkpoint for
        // it.
        let decision = if matches!(from, StartFrom::After(_)) || delivered.checkpoint.is_none() {
            Some(self.mirrors.choose_start(&self.wal, consumer, &delivered, &from).await?)
        } else {
            None
        };
        let mode = decision.as_ref().map_or(&StartMode::Usual, |found| &found.mode);
        let (delivery, start) = self.wal.start(from, delivered, mode).await?;
        let delivery = Mutex::new(delivery);
        let tracker = Arc::new(SharedTracker { delivery, written: Notify::new() });
        self.wal.trackers().insert(consumer.clone(), Arc::clone(&tracker));
        if let Some(decision) = &decision {
            self.mirrors.begin(consumer, &tracker, decision);
        }
        let wal = Arc::clone(&self.wal);
        Ok(Box::new(WalReader::new(wal, consumer.clone(), tracker, start)))
    }
}

/// Fails unless the requested position is the stored checkpoint.
fn check_start_position(
    consumer: &ConsumerName,
    position: &Position,
    known: &DeliveryState,
) -> Result<()> {
    let Some(checkpoint) = known.checkpoint else {
        return Err(Error::permanent(format!(
            "position {position}: {consumer} has no checkpoint in the log"
        ))
        .with_remedy("set from = \"now\" or \"oldest\""));
    };
    if WalPosition::decode(position)?.key() == checkpoint.key() {
        Ok(())
    } else {
        Err(Error::fenced(format!(
            "position {position} differs from the checkpoint of {consumer}; reading restarts at \
             the checkpoint"
        )))
    }
}
