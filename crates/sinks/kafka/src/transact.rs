//! Sends the events of one `publish` call in transactions.
//!
//! Invariant: an event is confirmed only when its transaction is committed. A producer serves until
//! its first failure or a dropped call. The next producer then fences it, so that none of its
//! requests can arrive behind the events that are sent again.
//!
//! ```text
//! init ─▶ check the lease ─▶ [wave … wave ─ commit] ─▶ [wave … wave ─ commit] …
//!  ▲                                   │ a record or a step fails
//!  └── abort, and go on without the event that is at fault
//! ```

use postrider_core::{Error, Outcome, Publish, Result};
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::call::Call;
use crate::error::delivery_error;
use crate::fence::Fence;
use crate::reports::Failures;
use crate::session::Session;
use crate::steps::{is_transaction_wide, transaction_error};
use crate::waves::Wave;

/// The most waves in one transaction, because `read_committed` consumers wait for its end.
const MAX_WAVES: usize = 32;

/// Why a transaction was not committed.
enum Setback {
    Records(Wave, Failures),
    Step(Error),
}

impl Call<'_> {
    /// Begins at least one transaction, and no further one after the sending time.
    ///
    /// # Errors
    /// If events are left, and none of them is at fault.
    pub(crate) async fn send_in_transactions(
        &mut self,
        fence: &Fence,
        batch: Publish<'_>,
    ) -> Result<()> {
        let id = fence.format_id(batch);
        let slot = fence.find_slot(&id);
        let mut slot = slot.lock().await;
        let mut may_retry = true;
        while let Some(first) = self.waves.choose(1) {
            // The session leaves its slot, so that a dropped call ends it.
            let mut session = match slot.take().filter(Session::is_usable) {
                Some(session) => session,
                None => {
                    let topic = self.waves.topic(first.indexes[0]);
                    fence.take_over(&id, topic, batch.sender(), self.until).await?
                }
            };
            if let Err(setback) = self.run_transaction(fence, &mut session).await {
                // A new producer may do better: this one may have been fenced long ago, while
                // another relay had the partition.
                if let Err(error) = self.roll_back(&session, setback).await {
                    fence.record_failure(&id, batch.sender(), &error);
                    if !std::mem::take(&mut may_retry) || self.is_over() {
                        return Err(error);
                    }
                }
            } else {
                *slot = Some(session);
            }
            if self.is_over() {
                break;
            }
        }
        slot.take_if(|_| Session::is_scarce());
        Ok(())
    }

    async fn run_transaction(
        &mut self,
        fence: &Fence,
        session: &mut Session,
    ) -> Result<(), Setback> {
        let records = self.records;
        if let Some(notes) = &fence.notes {
            let is_committed = |index: usize| notes.has(records[index].event.id());
            self.waves.settle(|index, _| is_committed(index).then_some(Outcome::Duplicate));
        }
        self.waves.avoid(fence.list_refused_sizes());
        let began = session.wait_until_ready().await;
        for _ in 0..MAX_WAVES {
            let Some(wave) = self.waves.choose(session.room) else { break };
            let topics = Vec::from_iter(wave.indexes.iter().map(|index| self.waves.topic(*index)));
            session.learn_topics(topics).await.map_err(Setback::Step)?;
            let failures = self.send_wave(&session.producer, &wave).await;
            if !failures.is_empty() {
                return Err(Setback::Records(wave, failures));
            }
            if wave.is_alone || self.is_over() {
                break;
            }
        }
        let ids = Vec::from_iter(self.waves.list_sent().map(|index| records[index].event.id()));
        if !ids.is_empty() {
            let bytes = self.waves.list_sent().map(|index| self.waves.bytes(index)).sum();
            session.commit(fence.notes.clone(), ids).await.map_err(Setback::Step)?;
            session.adapt_room(bytes, began.elapsed());
            self.waves.confirm();
        }
        Ok(())
    }

    /// Aborts the transaction, and fails the events that are at fault.
    ///
    /// # Errors
    /// If neither an event nor a topic is at fault.
    async fn roll_back(&mut self, session: &Session, setback: Setback) -> Result<()> {
        self.waves.roll_back();
        let cause = session.abort().await?;
        let (wave, mut failures) = match setback {
            Setback::Records(wave, failures) => (wave, failures),
            Setback::Step(error) => return Err(error),
        };
        let first_code = failures[0].1;
        failures.retain(|(_, code)| !is_transaction_wide(*code));
        if !failures.is_empty() {
            self.blame(&session.producer, &wave, failures).await;
        } else if cause == Some(Code::TopicAuthorizationFailed) {
            self.blame_topic(&wave);
        } else {
            return Err(transaction_error(cause.unwrap_or(first_code), &session.producer));
        }
        Ok(())
    }

    /// Fails the events of the topic that the login may not write to. The client does not name that
    /// topic, so a wave with several topics is sent again topic by topic.
    fn blame_topic(&mut self, wave: &Wave) {
        let denied = self.waves.topic(wave.indexes[0]);
        if wave.indexes.iter().any(|index| self.waves.topic(*index) != denied) {
            self.waves.is_by_topic = true;
            return;
        }
        let error = delivery_error(Code::TopicAuthorizationFailed, denied, (false, None));
        self.waves.settle(|_, topic| (topic == denied).then(|| Outcome::Failed(error.clone())));
        self.main.topics.record(denied, Err(error), false);
    }
}
