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
pub(crate) struct Answer {
    /// The index that its ticket was issued for.
    pub(crate) place: usize,
    pub(crate) result: SendResult,
    /// The partition that the client chose, if it came so far.
    pub(crate) partition: Option<i32>,
}

#[derive(Default)]
pub(crate) struct Inbox {
    results: Mutex<Vec<Answer>>,
    /// Tickets that still exist.
    open: AtomicUsize,
    news: Notify,
}

impl Inbox {
    /// Returns the ticket for the record with this index.
    pub(crate) fn issue_ticket(self: &Arc<Self>, place: usize) -> Ticket {
        self.open.fetch_add(1, Ordering::AcqRel);
        let answer = Some(Answer { place, result: Err(Code::PurgeInflight), partition: None });
        Ticket { inbox: Arc::clone(self), is_urgent: false, answer }
    }

    /// Waits until there may be results to act on. Cancelling it loses nothing.
    pub(crate) async fn wait(&self) {
        self.news.notified().await;
    }

    pub(crate) fn take_answers(&self) -> Vec<Answer> {
        std::mem::take(&mut self.results.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Travels with a record, and reports its result when it is dropped.
pub(crate) struct Ticket {
    inbox: Arc<Inbox>,
    /// Whether another event waits for this one's confirmation.
    pub(crate) is_urgent: bool,
    /// A failure until the client answers. `None` if the client did not take the record.
    pub(crate) answer: Option<Answer>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Inbox { results, open, news } = &*self.inbox;
        let was_last = || open.fetch_sub(1, Ordering::AcqRel) == 1;
        let Some(answer) = self.answer else {
            // Waking without a result would make the sender spin on a full queue.
            if was_last() && !results.lock().unwrap_or_else(PoisonError::into_inner).is_empty() {
                news.notify_one();
            }
            return;
        };
        results.lock().unwrap_or_else(PoisonError::into_inner).push(answer);
        if was_last() || self.is_urgent || answer.result.is_err() {
            news.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn the_sender_is_woken_only_when_it_can_act() {
        let inbox = Arc::new(Inbox::default());
        let wakes = |mut ticket: Ticket, result: Option<SendResult>| {
            ticket.answer = ticket.answer.zip(result).map(|(own, result)| Answer { result, ..own });
            drop(ticket);
            inbox.wait().now_or_never().is_some()
        };
        assert!(!wakes(inbox.issue_ticket(0), None));
        let [quiet, mut urgent, failed, last] = [0, 1, 2, 3].map(|at| inbox.issue_ticket(at));
        urgent.is_urgent = true;
        assert!(!wakes(quiet, Some(Ok(()))));
        assert!(wakes(urgent, Some(Ok(()))));
        assert!(wakes(failed, Some(Err(Code::InvalidRecord))));
        assert!(wakes(last, None), "nothing else would announce the quiet result");
        let answers = Vec::from_iter(inbox.take_answers().iter().map(|it| (it.place, it.result)));
        assert_eq!(answers, [(0, Ok(())), (1, Ok(())), (2, Err(Code::InvalidRecord))]);
    }
}
