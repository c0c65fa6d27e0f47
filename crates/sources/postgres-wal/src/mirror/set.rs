//! Calls all mirrors of an outbox concurrently.
//!
//! Invariant: each mirror has its own task and state, so none waits for another.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use postrider_core::{ConsumerName, Error, HeldLease, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::entry::MirrorTag;
use super::facts::SourceInfo;
use super::target::report_timeout;
use super::{Mirror, serve};
use crate::codes;
use crate::config::WalConfig;
use crate::shared::{SharedTracker, Wal};

/// How long a start waits for the remaining mirrors once it could go on with those that have
/// answered. It allows for a slow login.
const GRACE: Duration = Duration::from_secs(3);
/// Replaces `GRACE`, the wait for the mirrors that have not answered, if the last call to each of
/// them failed.
const GRACE_IF_FAILING: Duration = Duration::from_millis(250);

/// The mirrors of an outbox; there may be none.
pub(crate) struct Mirrors {
    all: Vec<Arc<Mirror>>,
}

impl Mirrors {
    /// # Errors
    /// `Permanent` for an invalid address.
    pub(crate) fn new(options: &WalConfig) -> Result<Self> {
        let configs = options.list_mirrors();
        let tags: Vec<_> = configs.iter().map(|(name, _)| MirrorTag::from_name(name)).collect();
        let build = |(name, config)| Mirror::new(name, config, &tags).map(Arc::new);
        Ok(Self { all: configs.into_iter().map(build).collect::<Result<_>>()? })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Mirror> {
        self.all.iter().map(|mirror| &**mirror)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Starts the task that writes each mirror.
    pub(crate) fn spawn(&self, wal: &Arc<Wal>, tasks: &mut JoinSet<()>) {
        for mirror in &self.all {
            tasks.spawn(serve(Arc::clone(wal), Arc::clone(mirror)));
        }
    }

    /// Returns one call for each mirror, in their order.
    pub(super) fn prepare_calls<'a, T, F: Future<Output = T> + Send + 'a>(
        &'a self,
        call: impl Fn(&'a Mirror) -> F,
    ) -> Vec<BoxFuture<'a, T>> {
        self.iter().map(|mirror| call(mirror).boxed()).collect()
    }

    /// Runs the calls concurrently. Once `is_enough` accepts the answers, the remaining calls get a
    /// grace period. The answer of a call that misses it is `None`.
    pub(super) async fn gather<T>(
        &self,
        calls: Vec<BoxFuture<'_, T>>,
        is_enough: &(dyn Fn(&[Option<T>]) -> bool + Sync),
    ) -> Vec<Option<T>> {
        let mut answers = Vec::new();
        let mut open = FuturesUnordered::new();
        for (at, call) in calls.into_iter().enumerate() {
            answers.push(None);
            open.push(call.map(move |answer| (at, answer)));
        }
        let mut deadline: Option<Instant> = None;
        loop {
            if let Some(grace) = self.choose_grace(&answers)
                && is_enough(&answers)
            {
                let end = Instant::now() + grace;
                deadline = Some(deadline.map_or(end, |earlier| earlier.min(end)));
            }
            let next = match deadline {
                Some(deadline) => timeout_at(deadline, open.next()).await.ok().flatten(),
                None => open.next().await,
            };
            let Some((at, answer)) = next else { return answers };
            answers[at] = Some(answer);
        }
    }

    /// Returns how long to wait for the remaining mirrors; `None` while no mirror has answered and
    /// a healthy mirror still may.
    fn choose_grace<T>(&self, answers: &[Option<T>]) -> Option<Duration> {
        if self.iter().zip(answers).all(|(one, answer)| answer.is_some() || one.is_failing()) {
            Some(GRACE_IF_FAILING)
        } else {
            answers.iter().any(Option::is_some).then_some(GRACE)
        }
    }

    /// Checks that at least one mirror can be read and written. The others report their failure,
    /// and are retried in the background.
    ///
    /// # Errors
    /// `Permanent`, with each mirror's cause.
    pub(crate) fn check_access<'a>(&'a self, wal: &'a Wal) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.is_empty() {
                return Ok(());
            }
            let facts = SourceInfo::read(wal, "").await?;
            let calls = self.prepare_calls(|mirror| mirror.target.check(&facts));
            let answers = self.gather(calls, &has_success).await;
            let is_usable = has_success(&answers);
            let mut causes = Vec::new();
            for (mirror, answer) in self.iter().zip(answers) {
                let checked = answer.unwrap_or_else(|| Err(report_timeout()));
                mirror.record(&checked);
                if let Err(error) = checked {
                    causes.push(format!("{} can't be used: {}", mirror.describe(), error.chain()));
                }
            }
            if is_usable {
                Ok(())
            } else {
                Err(Error::permanent(causes.join(", and "))
                    .with_remedy("fix the mirror, or remove it from [source]")
                    .with_code(codes::WAL_MIRROR))
            }
        })
    }

    /// Removes the consumer from every mirror that answers, and returns whether one had it.
    ///
    /// # Errors
    /// The error of the first mirror that failed, which may still have the consumer.
    pub(crate) async fn forget(&self, wal: &Wal, consumer: &ConsumerName) -> Result<bool> {
        if self.is_empty() {
            return Ok(false);
        }
        let owner = SourceInfo::read(wal, "").await?.owner;
        let calls = self.prepare_calls(|mirror| mirror.forget(owner.clone(), consumer));
        let answers = join_all(calls).await;
        let mut was_known = false;
        for (mirror, answer) in self.iter().zip(answers) {
            was_known |= answer.map_err(|error| {
                let name = mirror.describe();
                let cause = error.chain();
                let text = format!("remove {consumer} from {name}: {cause}");
                Error::new(error.kind(), text)
                    .with_remedy("repeat the command")
                    .with_code(codes::WAL_MIRROR)
            })?;
        }
        Ok(was_known)
    }

    /// Records that the consumer's stored checkpoint has moved.
    pub(crate) fn record_checkpoint(
        &self,
        consumer: &ConsumerName,
        tracker: &Arc<SharedTracker>,
        lease: &HeldLease,
    ) {
        self.iter().for_each(|mirror| mirror.record_checkpoint(consumer, tracker, lease));
    }

    /// Discards the pending writes, because a failover or a restore has replaced the database.
    pub(crate) async fn discard_pending(&self) {
        join_all(self.prepare_calls(Mirror::discard_pending)).await;
    }

    /// Writes the pending checkpoints before the relay stops, within a time limit.
    pub(crate) async fn finish(&self, wal: &Wal) {
        join_all(self.prepare_calls(|mirror| mirror.finish(wal))).await;
    }
}

fn has_success(answers: &[Option<Result<()>>]) -> bool {
    answers.iter().flatten().any(Result::is_ok)
}
