//! Carries delivery reports from the client's thread to the task that sent the records.
//!
//! Invariant: each record that the client enqueued gets exactly one report. The task is woken only
//! when it can act: for a failure, for a report that another event waits for, and for the last one.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::sync::Notify;

/// The result of sending one record: `Ok` if the broker confirmed it.
pub(crate) type SendResult = Result<(), Code>;

/// The client's report of whether one record was delivered.
#[derive(Clone, Copy)]
pub(crate) struct DeliveryReport {
    /// The sender's index for the record, as it was passed to `ReportQueue::issue_ticket`.
    pub(crate) index: usize,
    pub(crate) result: SendResult,
    /// The partition that the client chose, if it got as far as choosing one.
    pub(crate) partition: Option<i32>,
}

#[derive(Default)]
pub(crate) struct ReportQueue {
    results: Mutex<Vec<DeliveryReport>>,
    /// How many `Ticket`s are alive: one for each record that still awaits its delivery report.
    tickets: AtomicUsize,
    notify: Notify,
}

impl ReportQueue {
    /// Returns the `Ticket` to enqueue with the record of this index. It brings the record's
    /// delivery report to this queue.
    pub(crate) fn issue_ticket(self: &Arc<Self>, index: usize) -> Ticket {
        self.tickets.fetch_add(1, Ordering::AcqRel);
        let report =
            Some(DeliveryReport { index, result: Err(Code::PurgeInflight), partition: None });
        Ticket { reports: Arc::clone(self), is_urgent: false, report }
    }

    /// Waits until there may be reports to act on. Cancelling the wait loses nothing.
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
    }

    pub(crate) fn take_all(&self) -> Vec<DeliveryReport> {
        std::mem::take(&mut self.results.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Travels through the client with a record. Dropping it adds the record's report to the queue.
pub(crate) struct Ticket {
    reports: Arc<ReportQueue>,
    /// Whether another event waits for this one's confirmation.
    pub(crate) is_urgent: bool,
    /// The report, which is a failure until the client fills it in. `None` if the client did not
    /// enqueue the record.
    pub(crate) report: Option<DeliveryReport>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let ReportQueue { results, tickets, notify } = &*self.reports;
        let was_last = || tickets.fetch_sub(1, Ordering::AcqRel) == 1;
        let Some(report) = self.report else {
            // Waking without a report would make the sender spin while the client's queue is full.
            if was_last() && !results.lock().unwrap_or_else(PoisonError::into_inner).is_empty() {
                notify.notify_one();
            }
            return;
        };
        results.lock().unwrap_or_else(PoisonError::into_inner).push(report);
        if was_last() || self.is_urgent || report.result.is_err() {
            notify.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn the_sender_is_woken_only_when_it_can_act() {
        let reports = Arc::new(ReportQueue::default());
        let wakes = |mut ticket: Ticket, result: Option<SendResult>| {
            ticket.report =
                ticket.report.zip(result).map(|(own, result)| DeliveryReport { result, ..own });
            drop(ticket);
            reports.wait().now_or_never().is_some()
        };
        assert!(!wakes(reports.issue_ticket(0), None));
        let [quiet, mut urgent, failed, last] = [0, 1, 2, 3].map(|at| reports.issue_ticket(at));
        urgent.is_urgent = true;
        assert!(!wakes(quiet, Some(Ok(()))));
        assert!(wakes(urgent, Some(Ok(()))));
        assert!(wakes(failed, Some(Err(Code::InvalidRecord))));
        assert!(wakes(last, None), "nothing else would announce the quiet result");
        let results = Vec::from_iter(reports.take_all().iter().map(|it| (it.index, it.result)));
        assert_eq!(results, [(0, Ok(())), (1, Ok(())), (2, Err(Code::InvalidRecord))]);
    }
}
