//! Sends a run without a round trip for each event. A run is a key's consecutive events for one
//! topic.
//!
//! What lives here: the run, up to its first failure. What does not: finding the event to blame,
//! for which `call.rs` sends the rest one at a time.
//! Invariant: the broker stores a prefix of the run (proof: `docs/design/kafka-pipelining.md`).

use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::{Instant, timeout};

use crate::connect::Link;
use crate::error::is_size;
use crate::inbox::Inbox;
use crate::sink::{Call, InFlightGuard, Kafka};

/// A run takes three round trips, with one request at a time in place of five. Shorter runs of
/// many keys would be slower than sending in turn.
pub(crate) const MIN_RUN: usize = 16;
/// How often a run without answers looks at its producer and its deadline.
const CHECK_EVERY: Duration = Duration::from_millis(100);

pub(crate) struct Run {
    /// A gapless producer.
    pub(crate) link: Arc<Link>,
    pub(crate) topic: Arc<str>,
    /// The indexes of its events in the call.
    pub(crate) places: Vec<usize>,
    /// How many of the first events are confirmed.
    pub(crate) confirmed: usize,
    /// Why the next event is not confirmed, if it was sent.
    pub(crate) failure: Option<Code>,
}

impl Run {
    /// Sends events until one fails, the client takes no more, or the call's time is over.
    pub(crate) async fn send(mut self, sink: &Kafka, call: &Call<'_>) -> Self {
        while self.failure.is_none() && Instant::now() < call.until {
            // A broker checks a producer's sequence numbers only after it has stored one of them.
            let end = if self.confirmed == 0 { 1 } else { self.places.len() };
            let inbox = Arc::default();
            let sent = self.enqueue(sink, call, end, &inbox);
            if sent == 0 {
                break;
            }
            self.await_results(&inbox, sent, sink.timeout).await;
        }
        if self.failure.is_some_and(is_size) {
            sink.gapless.fit_batches_to(&self.topic);
        }
        self
    }

    /// Returns how many events the client took. None follows one that it did not take.
    fn enqueue(&self, sink: &Kafka, call: &Call<'_>, end: usize, inbox: &Arc<Inbox>) -> usize {
        let Some(_no_purge) = self.link.delay_retirement() else { return 0 };
        let places = self.places[self.confirmed..end].iter().enumerate();
        let taken = places.take_while(|(index, place)| {
            let record = &call.records[**place];
            let message = sink.encoder.encode(record);
            let outgoing = sink.build_record(record, &self.topic, &message);
            self.link.send_for(outgoing, inbox.issue_ticket(*index)).is_ok()
        });
        taken.count()
    }

    /// Waits for all results, so that nothing is under way when the key goes on. The producer has
    /// no time-out of its own, so the run retires it after `patience`, as after any failure.
    async fn await_results(&mut self, inbox: &Inbox, sent: usize, patience: Duration) {
        let mut guard = InFlightGuard { link: Arc::clone(&self.link), answered: false };
        let mut results = vec![Err(Code::MessageTimedOut); sent];
        let mut missing = sent;
        let deadline = Instant::now() + patience;
        while missing > 0 && Instant::now() < deadline {
            if timeout(CHECK_EVERY, inbox.wait()).await.is_err() && !self.link.is_up() {
                // After a fatal error, the client keeps for ever what it would have sent again.
                self.link.purge_queue();
            }
            for (index, result) in inbox.take_results() {
                results[index] = result;
                missing -= 1;
            }
        }
        self.confirmed += results.iter().take_while(|result| result.is_ok()).count();
        self.failure = results.into_iter().find_map(Result::err);
        guard.answered = self.failure.is_none();
    }
}
