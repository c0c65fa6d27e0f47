//! A backup is restored while the relay keeps its leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use postrider_conformance::samples::{consumer, event, key};
use postrider_core::{
    Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, DeadLetterFilter, DeadLetters,
    ErrorKind, GroupName, HeldLease, PartitionId, Position, RelayStore, Result, Successor, Tally,
};
use postrider_sink_memory::Fault;
use postrider_store_memory::MemoryStore;

use crate::fixture::Fixture;

/// Checkpoints that a restore takes away: from then on they are kept under another name.
struct Restorable {
    store: MemoryStore,
    is_restored: AtomicBool,
}

impl Restorable {
    fn rename(&self, name: &ConsumerName) -> ConsumerName {
        if self.is_restored.load(Ordering::SeqCst) { consumer("restored") } else { name.clone() }
    }
}

#[async_trait]
impl Checkpoints for Restorable {
    async fn checkpoint(&self, of: &ConsumerName, at: &PartitionId) -> Result<Option<Checkpoint>> {
        self.store.checkpoint(&self.rename(of), at).await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        of: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        self.store.advance(lease, &self.rename(of), to, tally).await
    }

    async fn finish(&self, lease: &HeldLease, of: &ConsumerName, next: &[Successor]) -> Result<()> {
        self.store.finish(lease, &self.rename(of), next).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        self.store.count_filtered().await
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        self.store.progress().await
    }

    async fn remove_consumer(&self, name: &ConsumerName, idle: Option<&GroupName>) -> Result<bool> {
        self.store.remove_consumer(&self.rename(name), idle).await
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_whose_dead_letter_the_backup_lacks_is_sent_again() {
    let fixture = Fixture::new(1);
    let checkpoints =
        Arc::new(Restorable { store: fixture.store.clone(), is_restored: AtomicBool::new(false) });
    let mut store = RelayStore::from(Arc::new(fixture.store.clone()));
    store.checkpoints = checkpoints.clone();
    fixture.sink.fail_key(key("refused"), Fault::Refuse(ErrorKind::Permanent));
    fixture.append(&[event("refused", 0)]);
    let options = Fixture::options("a");
    let relay = fixture.start_on(fixture.source(), store, options, Fixture::sink_options());
    fixture.wait_for_letters(1).await;
    tokio::time::sleep(Duration::from_secs(5)).await;

    fixture.sink.heal_key(&key("refused"));
    checkpoints.is_restored.store(true, Ordering::SeqCst);
    fixture.store.discard(&DeadLetterFilter::default()).await.expect("the letter is gone");
    fixture.append(&[event("other", 1)]);

    fixture.wait_until("it arrives", |fixture| fixture.first_arrivals("refused") == [0]).await;
    relay.stop().await;
}
