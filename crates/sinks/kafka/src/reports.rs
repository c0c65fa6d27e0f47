//! Collects the delivery reports of records that were sent together.
//!
//! Invariant: a record whose producer ends without a report counts as failed. The sender is woken
//! once, when the last record has its report.

use std::sync::{Arc, Mutex};

use postrider_core::lock;
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::sync::oneshot;

/// The result of sending one record: `Ok` if the broker confirmed it.
pub(crate) type SendResult = Result<(), Code>;
/// The records that failed, each with the sender's index for it.
pub(crate) type Failures = Vec<(usize, Code)>;

/// Hands over the failures when the sender and all tickets have dropped it.
pub(crate) struct Reports {
    failures: Mutex<Failures>,
    done: Option<oneshot::Sender<Failures>>,
}

impl Reports {
    pub(crate) fn new() -> (Arc<Self>, oneshot::Receiver<Failures>) {
        let (done, failures) = oneshot::channel();
        (Arc::new(Self { failures: Mutex::default(), done: Some(done) }), failures)
    }

    pub(crate) fn has_failures(&self) -> bool {
        !lock(&self.failures).is_empty()
    }

    /// Returns the ticket to enqueue with the record of this index.
    pub(crate) fn issue_ticket(self: &Arc<Self>, index: usize) -> Ticket {
        Ticket { reports: Arc::clone(self), index, result: Err(Code::PurgeInflight) }
    }
}

impl Drop for Reports {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            // The sender may have stopped waiting.
            let _ = done.send(std::mem::take(&mut lock(&self.failures)));
        }
    }
}

/// Travels through the client with a record. Dropping it reports the record's result.
pub(crate) struct Ticket {
    reports: Arc<Reports>,
    index: usize,
    /// A failure, until the client fills it in.
    pub(crate) result: SendResult,
}

impl Ticket {
    /// Drops the ticket of a record that was not enqueued, without a report. Returns `why`.
    pub(crate) fn cancel(mut self, why: Code) -> Code {
        self.result = Ok(());
        why
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Err(code) = self.result {
            lock(&self.reports.failures).push((self.index, code));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failures_come_with_the_last_report_and_include_a_lost_one() {
        let (reports, mut failures) = Reports::new();
        let [mut stored, mut refused, lost] = [0, 1, 2].map(|index| reports.issue_ticket(index));
        (stored.result, refused.result) = (Ok(()), Err(Code::InvalidRecord));
        drop((reports, stored, refused));
        assert!(failures.try_recv().is_err());
        drop(lost);
        assert_eq!(
            failures.try_recv(),
            Ok(vec![(1, Code::InvalidRecord), (2, Code::PurgeInflight)])
        );
    }
}
