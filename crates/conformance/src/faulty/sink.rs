//! Injects faults into a sink.
//!
//! Invariant: a failed event was either not sent or lost its confirmation. After a call breaks off,
//! nothing later in it is sent, so that keys stay in order.

use async_trait::async_trait;
use postrider_core::{Capabilities, Code, Error, Notice, Outcome, Publish, Result, Sink};

use super::{Faulty, InjectedFault};

fn transient_failure(what: &'static str) -> Outcome {
    Outcome::Failed(Error::transient(what))
}

#[async_trait]
impl<S: Sink + ?Sized> Sink for Faulty<S> {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn size_code(&self) -> Option<&'static Code> {
        self.inner.size_code()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let records = batch.records();
        self.injector.delay().await;
        let fault = self.injector.roll();
        let sent = match fault {
            InjectedFault::None | InjectedFault::After => records.len(),
            InjectedFault::Before => 0,
            InjectedFault::Cut => self.injector.random_below(records.len() + 1),
        };
        let mut outcomes = Vec::new();
        if sent > 0 {
            let part = Publish::new(batch.partition(), &records[..sent]);
            outcomes = self.inner.publish(part.within(batch.sending_time())).await;
        }
        self.injector.delay().await;
        if fault == InjectedFault::After {
            outcomes = outcomes.into_iter().map(lose_confirm).collect();
        }
        outcomes
            .extend(records[sent..].iter().map(|_| transient_failure("injected before sending")));
        outcomes
    }

    async fn check(&self) -> Result<()> {
        self.call_with_faults("checking the sink", self.inner.check()).await
    }

    async fn examine(&self) -> Result<Vec<Notice>> {
        self.call_with_faults("checking the sink", self.inner.examine()).await
    }

    async fn close(&self) -> Result<()> {
        self.call_with_faults("closing the sink", self.inner.close()).await
    }
}

/// The outcome of an event whose answer did not arrive.
fn lose_confirm(outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Confirmed | Outcome::Duplicate => {
            transient_failure("injected loss of a confirmation")
        }
        Outcome::Failed(error) => Outcome::Failed(error),
        Outcome::HeldBack => Outcome::HeldBack,
    }
}
