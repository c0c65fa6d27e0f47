//! What the traits' default methods do for a store that implements only the required ones.
#![cfg(test)]

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use postrider_core::{
    AttemptLog, BatchLimit, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterId,
    DeadLetterState, DeadLetters, Epoch, Error, Evidence, GroupName, HeldLease, Key, NewDeadLetter,
    PartitionId, Position, RelayId, Result, Timestamp,
};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// A store that accepts every write, and knows nothing of attempt logs.
struct PlainStore;

#[async_trait]
impl DeadLetters for PlainStore {
    async fn park(&self, _: &HeldLease, _: &ConsumerName, _: &[NewDeadLetter]) -> Result<u64> {
        Ok(1)
    }

    async fn blocked_keys(&self, _: &ConsumerName, _: &PartitionId, _: &[Key]) -> Result<Vec<Key>> {
        Ok(Vec::new())
    }

    async fn count_blocking(&self, _: &ConsumerName, _: &PartitionId) -> Result<u64> {
        Ok(0)
    }

    async fn released_after(
        &self,
        _: &ConsumerName,
        _: &PartitionId,
        _: DeadLetterId,
        _: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        Ok(Vec::new())
    }

    async fn resolve(&self, _: &HeldLease, _: &ConsumerName, _: &[DeadLetterId]) -> Result<()> {
        Ok(())
    }

    async fn refuse(
        &self,
        _: &HeldLease,
        _: DeadLetterId,
        _: DeadLetterState,
        _: &str,
        _: u32,
    ) -> Result<()> {
        Ok(())
    }

    async fn list(
        &self,
        _: &DeadLetterFilter,
        _: Option<DeadLetterId>,
        _: usize,
    ) -> Result<Vec<DeadLetter>> {
        Ok(Vec::new())
    }

    async fn requeue(&self, _: &DeadLetterFilter) -> Result<u64> {
        Ok(0)
    }

    async fn skip(&self, _: &DeadLetterFilter) -> Result<u64> {
        Ok(0)
    }

    async fn discard(&self, _: &DeadLetterFilter) -> Result<u64> {
        Ok(0)
    }

    async fn at(
        &self,
        _: &ConsumerName,
        _: &PartitionId,
        _: &Position,
    ) -> Result<Option<DeadLetter>> {
        Ok(None)
    }
}

/// Keeps the fields of all log lines.
#[derive(Clone, Default)]
struct Fields(Arc<Mutex<Vec<String>>>);

impl Subscriber for Fields {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn event(&self, event: &Event<'_>) {
        let mut all = self.0.lock().expect("no test has panicked");
        event
            .record(&mut |field: &Field, value: &dyn Debug| all.push(format!("{field}={value:?}")));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[tokio::test]
async fn a_store_without_attempt_logs_works_and_warns_of_each_log_that_it_drops() -> Result<()> {
    let fields = Fields::default();
    let _guard = tracing::subscriber::set_default(fields.clone());
    let partition = PartitionId::numbered(0, 1);
    let lease =
        HeldLease::granted(GroupName::new("g")?, partition, RelayId::new("r")?, Epoch::new(1));
    let sink = ConsumerName::new("sink")?;
    let mut failed = AttemptLog::default();
    let error = Error::permanent("refused").with_evidence(Evidence::new(422, "quoted payload"));
    failed.push(error.to_attempt(Timestamp::from_millis(0)));
    for (log, warnings) in [(AttemptLog::default(), 0), (failed, 2)] {
        let (id, state) = (DeadLetterId::new(1), DeadLetterState::Parked);
        PlainStore.refuse_with_log(&lease, id, state, "refused", 1, &log).await?;
        assert_eq!(PlainStore.park_with_logs(&lease, &sink, &[], &[log]).await?, 1);
        let text = fields.0.lock().expect("no test has panicked").join(" ");
        assert_eq!(text.matches("attempt_log_not_saved").count(), warnings, "{text}");
        assert!(!text.contains("quoted payload"), "{text}");
    }
    Ok(())
}
