//! Saves where a new consumer starts, in all partitions at once.
//!
//! Otherwise each partition would get its own "now", when a relay with that consumer first takes
//! it. During a rolling update that can be minutes after the consumer's first delivery.
//!
//! Invariant: no relay delivers to such a consumer before it has a checkpoint in every partition.
//! Those checkpoints are written under leases of their own, which no delivering relay holds.

use std::time::Duration;

use postrider_core::{
    Acquired, BatchLimit, Clock, ConsumerName, Error, ErrorKind, GroupName, HeldLease, PartitionId,
    ReadOutcome, RelayId, RelayStore, Result, Source, StartFrom, Tally,
};

/// The group of the leases under which a start is saved. It is a stored format.
const GROUP: &str = "postrider/start";
/// The lease must outlast one read, which may have to create a replication slot.
const LEASE_TTL: Duration = Duration::from_secs(15);
const SLOT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long another process may take to save the same start, before the caller has to try again.
const WAIT_FOR_OTHER: Duration = Duration::from_secs(2);
const ONE_EVENT: BatchLimit = BatchLimit { records: 1, bytes: 1 };

/// Saves the starts of new consumers.
pub struct Starter<'a> {
    /// What the consumers read.
    pub source: &'a dyn Source,
    /// Keeps their checkpoints.
    pub store: &'a RelayStore,
    /// Times the waits.
    pub clock: &'a dyn Clock,
    /// The id of this process.
    pub holder: &'a RelayId,
    /// The group that will deliver. If it is given, a start is also saved in a log, unless one of
    /// that group's relays reads the log.
    pub idle_group: Option<&'a GroupName>,
}

impl Starter<'_> {
    /// Writes the consumer's missing checkpoints, if `from` depends on when it is evaluated.
    ///
    /// # Errors
    /// When the source or the store fails. A start that the source refuses is left to the
    /// consumer's reader, which reports it.
    pub async fn save(&self, consumer: &ConsumerName, from: &StartFrom) -> Result<()> {
        let is_aside = self.source.can_start_aside();
        let group = if is_aside { Some(GroupName::new(GROUP)?) } else { self.idle_group.cloned() };
        let (Some(group), StartFrom::Now | StartFrom::Time(_)) = (group, from) else {
            return Ok(());
        };
        for partition in self.source.partitions(consumer).await? {
            let until = self.clock.elapsed() + WAIT_FOR_OTHER;
            while self.store.checkpoints.checkpoint(consumer, &partition).await?.is_none() {
                match self.store.leases.acquire(&group, &partition, self.holder, LEASE_TTL).await? {
                    Acquired::Held(lease) => {
                        let saved = self.write(&lease, consumer, from).await;
                        self.store.release(&lease).await?;
                        saved.or_else(ignore_refusal)?;
                        break;
                    }
                    Acquired::Busy { .. } if !is_aside => break,
                    Acquired::Busy { holder, .. } if self.clock.elapsed() >= until => {
                        return Err(busy_error(consumer, &partition, &holder));
                    }
                    Acquired::Busy { .. } => {
                        self.clock.sleep(self.store.leases.poll_interval()).await;
                    }
                }
            }
        }
        Ok(())
    }

    async fn write(&self, lease: &HeldLease, name: &ConsumerName, from: &StartFrom) -> Result<()> {
        let checkpoints = &self.store.checkpoints;
        // Another process may have saved the start between the first read and the lease.
        if checkpoints.checkpoint(name, lease.partition()).await?.is_some() {
            return Ok(());
        }
        let mut reader = self.source.open(name, lease.partition(), from.clone()).await?;
        match reader.next(ONE_EVENT).await? {
            ReadOutcome::Ended(successors) => checkpoints.finish(lease, name, &successors).await?,
            ReadOutcome::Batch(start) if start.entries.is_empty() => {
                checkpoints.advance(lease, name, &start.position, Tally::default()).await?;
            }
            ReadOutcome::Batch(_) => {}
        }
        if !self.source.can_start_aside() {
            // Read once more to create the replication slot. A checkpoint without a slot would be
            // reported as a lost slot.
            tokio::select! {
                biased;
                _ = reader.next(ONE_EVENT) => {}
                () = self.clock.sleep(SLOT_TIMEOUT) => {}
            }
        }
        Ok(())
    }
}

fn ignore_refusal(error: Error) -> Result<()> {
    if error.kind() == ErrorKind::Permanent { Ok(()) } else { Err(error) }
}

fn busy_error(consumer: &ConsumerName, partition: &PartitionId, holder: &RelayId) -> Error {
    Error::transient(format!(
        "cannot save the start of {consumer} yet: {holder} is saving one in partition {partition}"
    ))
    .with_remedy("try again")
}
