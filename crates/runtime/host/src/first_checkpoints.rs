//! Writes the first checkpoints of a fleet's member, to record where `from = "now"` starts.
//!
//! A relay may wake a new member long after the member's first events, and would then skip those
//! events.

use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{Acquired, BatchLimit, ReadOutcome, RelayId, Result, StartFrom, Tally};

use crate::config::Config;

const HOLDER: &str = "postrider init";
/// The lease must outlast one read, which may have to create a replication slot.
const LEASE_TTL: Duration = Duration::from_secs(30);
const SLOT_TIMEOUT: Duration = Duration::from_secs(3);
const ONE_EVENT: BatchLimit = BatchLimit { records: 1, bytes: 1 };

/// Writes the missing checkpoints of each sink that has `from = "now"`. Partitions whose lease a
/// relay holds are left out.
///
/// # Errors
/// When the source fails.
pub async fn write(opened: &OpenSource, config: &Config) -> Result<()> {
    if config.member().is_none() || !config.source.adapter.has_outbox() {
        return Ok(());
    }
    let store = &opened.store;
    let holder = RelayId::new(HOLDER)?;
    for sink in config.sinks.iter().filter(|sink| sink.options.from == StartFrom::Now) {
        let name = &sink.options.name;
        for partition in opened.source.partitions(name).await? {
            if store.checkpoints.checkpoint(name, &partition).await?.is_some() {
                continue;
            }
            let answer =
                store.leases.acquire(&config.group, &partition, &holder, LEASE_TTL).await?;
            let Acquired::Held(lease) = answer else { continue };
            let begin = async {
                // A relay may have written a checkpoint between the first read and the lease.
                if store.checkpoints.checkpoint(name, &partition).await?.is_some() {
                    return Ok(());
                }
                let mut reader = opened.source.open(name, &partition, StartFrom::Now).await?;
                let ReadOutcome::Batch(start) = reader.next(ONE_EVENT).await? else {
                    return Ok(());
                };
                if start.entries.is_empty() {
                    let tally = Tally::default();
                    store.checkpoints.advance(&lease, name, &start.position, tally).await?;
                }
                if opened.log.is_some() {
                    // Read once more to create the replication slot. A checkpoint without a slot
                    // would be reported as a lost slot.
                    let _ = tokio::time::timeout(SLOT_TIMEOUT, reader.next(ONE_EVENT)).await;
                }
                Ok(())
            };
            begin.await.and(store.leases.release(&lease).await)?;
        }
    }
    Ok(())
}
