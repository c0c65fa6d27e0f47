//! Keeps a wait that a sink asked for, such as `Retry-After`, from one run of a member to the next.
//!
//! Invariant: a stored wait is enforced only in later runs. In the run that got the wait, the relay
//! itself obeys it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use postrider_core::{
    Capabilities, Code, Error, ErrorKind, MAX_RETRY_AFTER, Outcome, Publish, Result, Sink, lock,
};
use tokio::time::Instant;

use crate::start::Observer;

#[derive(Clone)]
pub(super) struct Wait {
    until: Instant,
    cause: Error,
}

/// Wraps each sink of a member. The wrapper stores a wait that the sink asks for, such as
/// `Retry-After`, and obeys the wait from an earlier run.
pub(super) struct WaitingObserver {
    pub(super) inner: Arc<dyn Observer>,
    pub(super) waits: Waits,
}

/// The waits that a member's sinks have asked for, by sink. A sink's next confirmation removes its
/// wait.
pub(super) type Waits = Arc<Mutex<HashMap<String, Wait>>>;

impl Observer for WaitingObserver {
    fn trace_sink(&self, name: &str, kind: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink> {
        Arc::new(WaitingSink {
            inner: self.inner.trace_sink(name, kind, sink),
            earlier: lock(&self.waits).get(name).cloned(),
            name: name.to_owned(),
            waits: Arc::clone(&self.waits),
        })
    }

    fn set_level(&self, level: &str) {
        self.inner.set_level(level);
    }
}

struct WaitingSink {
    inner: Arc<dyn Sink>,
    /// The wait that the sink asked for in an earlier run.
    earlier: Option<Wait>,
    name: String,
    waits: Waits,
}

impl WaitingSink {
    fn record(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Confirmed | Outcome::Duplicate => drop(lock(&self.waits).remove(&self.name)),
            Outcome::Failed(cause) => {
                if let ErrorKind::Throttled { retry_after: Some(time) } = cause.kind() {
                    let until = Instant::now() + time.min(MAX_RETRY_AFTER);
                    let wait = Wait { until, cause: cause.clone() };
                    lock(&self.waits).insert(self.name.clone(), wait);
                }
            }
            Outcome::HeldBack => {}
        }
    }
}

#[async_trait]
impl Sink for WaitingSink {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn size_code(&self) -> Option<&'static Code> {
        self.inner.size_code()
    }

    async fn publish(&self, call: Publish<'_>) -> Vec<Outcome> {
        let now = Instant::now();
        if let Some(Wait { until, cause }) = self.earlier.as_ref().filter(|wait| wait.until > now) {
            let kind = ErrorKind::Throttled { retry_after: Some(*until - now) };
            let error = cause.to_notice().to_error(kind);
            return call.records().iter().map(|_| Outcome::Failed(error.clone())).collect();
        }
        let outcomes = self.inner.publish(call).await;
        outcomes.iter().for_each(|outcome| self.record(outcome));
        outcomes
    }

    async fn check(&self) -> Result<()> {
        self.inner.check().await
    }

    async fn close(&self) -> Result<()> {
        self.inner.close().await
    }
}
