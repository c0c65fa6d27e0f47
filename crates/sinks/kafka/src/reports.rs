//! Carries the results of many records from the client's thread to the task that sent them.
//!
//! Invariant: each record that the client took has exactly one result. The task is woken only when
//! it can act: for a failure, for a result that another event waits for, and for the last one.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::sync::Notify;

/// The result of sending one record: `Ok` if the broker confirmed it.
pub(crate) type SendResult = Result<(), Code>;

/// What became of one record.
#[derive(Clone, Copy)]
pub(crate) struct DeliveryReport {
    /// The index that its ticket was issued for.
    pub(crate) index: usize,
    pub(crate) result: SendResult,
    /// The partition that the client chose, if it came so far.
    pub(crate) partition: Option<i32>,
}

#[derive(Default)]
pub(crate) struct ReportQueue {
    results: Mutex<Vec<DeliveryReport>>,
    /// Tickets that still exist.
    tickets: AtomicUsize,
    notify: Notify,
}

impl ReportQueue {
    /// Returns the ticket for the record with this index.
    pub(crate) fn issue_ticket(self: &Arc<Self>, index: usize) -> Ticket {
        self.tickets.fetch_add(1, Ordering::AcqRel);
        let report =
            Some(DeliveryReport { index, result: Err(Code::PurgeInflight), partition: None });
        Ticket { reports: Arc::clone(self), is_urgent: false, report }
    }

    /// Waits until there may be results to act on. Cancelling it loses nothing.
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
    }

    pub(crate) fn take_all(&self) -> Vec<DeliveryReport> {
        std::mem::take(&mut self.results.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Travels with a record, and reports its result when it is dropped.
pub(crate) struct Ticket {
    reports: Arc<ReportQueue>,
    /// Whether another event waits for this one's confirmation.
    pub(crate) is_urgent: bool,
    /// A failure until the client answers. `None` if the client did not take the record.
    pub(crate) report: Option<DeliveryReport>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let ReportQueue { results, tickets, notify } = &*self.reports;
        let was_last = || tickets.fetch_sub(1, Ordering::AcqRel) == 1;
        let Some(report) = self.report else {
            // Waking without a result would make the sender spin on a full queue.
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
