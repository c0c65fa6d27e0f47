//! Finds the queues and topics that would lose or reorder events.
//!
//! Invariant: an event goes to an SNS topic only if that topic has recently had a subscription or
//! an archive, or hides its attributes, or if the user accepts the risk.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::safety::{is_refused, refuse_unsafe};
use postrider_core::{Code, Notice, Result, lock};
use tokio::time::Instant;

use crate::codes;
use crate::error::{Cause, Failure};
use crate::publish::AwsSink;
use crate::target::SNS;

/// How long a topic that has passed is trusted. Events that follow the removal of its last
/// subscription within this time are lost.
const TRUST_FOR: Duration = Duration::from_secs(10);
/// The most topics that are remembered. With `{key}` in the name, their number has no limit.
const MAX_TOPICS: usize = 4_096;

/// When the last look at a topic ended, and its finding.
type Look = Option<(Instant, Result<Option<Notice>>)>;

/// The last look at each topic, by its ARN.
#[derive(Default)]
pub(crate) struct Looks(Mutex<HashMap<String, Arc<tokio::sync::Mutex<Look>>>>);

impl Looks {
    fn find(&self, to: &str) -> Arc<tokio::sync::Mutex<Look>> {
        let mut all = lock(&self.0);
        if all.len() >= MAX_TOPICS {
            all.clear();
        }
        Arc::clone(all.entry(to.to_owned()).or_default())
    }
}

impl AwsSink {
    /// Fails unless events may go to this URL or ARN.
    pub(crate) async fn require_safe(&self, to: &str) -> Result<()> {
        let accept = &self.config.accept;
        let mut notices = Vec::from_iter(self.examine_order());
        if *self.target.service == SNS && is_refused(codes::AWS_SUBSCRIPTIONS, accept) {
            notices.extend(self.recall_subscriptions(to).await?);
        }
        refuse_unsafe(notices, accept).map(drop)
    }

    /// Looks at a topic, unless it has passed recently. Concurrent calls share one look.
    async fn recall_subscriptions(&self, to: &str) -> Result<Option<Notice>> {
        let asked_at = Instant::now();
        let look = self.looks.find(to);
        let mut look = look.lock().await;
        if let Some((at, found)) = &*look
            && (*at > asked_at || (matches!(found, Ok(None)) && asked_at < *at + TRUST_FOR))
        {
            return found.clone();
        }
        let found = match self.examine_subscriptions(to).await {
            Err(failure) if failure.cause() == Cause::Rights => Ok(None),
            found => found.map_err(|failure| self.convert(failure, to)),
        };
        *look = Some((Instant::now(), found.clone()));
        found
    }

    /// Returns the finding of a standard queue or topic. The name shows it, so no request is made.
    pub(crate) fn examine_order(&self) -> Option<Notice> {
        let Self { target, .. } = self;
        let found = "is not FIFO, so it keeps no order";
        (!target.is_fifo()).then(|| self.advise(codes::AWS_FIFO, &target.written_name, found))
    }

    /// Reads the attributes of a queue or topic, and returns the finding of a topic that discards
    /// events.
    pub(crate) async fn examine_subscriptions(&self, to: &str) -> Result<Option<Notice>, Failure> {
        let login = self.login.get_recent();
        let is_discarding = match self.run_request(&login, login.client.is_discarding(to)).await {
            Err(failure) if failure.is_unknown_action() => false,
            answer => answer?,
        };
        let name = to.rsplit(':').next().unwrap_or(to);
        let found = "has no confirmed subscription, so SNS discards its events";
        Ok(is_discarding.then(|| self.advise(codes::AWS_SUBSCRIPTIONS, name, found)))
    }

    pub(crate) fn advise(&self, code: &'static Code, name: &str, found: &str) -> Notice {
        let noun = self.target.service.noun;
        code.notice(format!("the {noun} {name} {found}")).with_remedy(code.remedy)
    }
}
