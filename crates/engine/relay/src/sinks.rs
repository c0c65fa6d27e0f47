//! The sinks of a relay, which can be replaced while it runs.
//!
//! Invariant: a replaced sink is drained and closed before the new sink gets a call, because both
//! may claim the same file or producer name.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Clock, ConsumerName, Error, Result, Sink};
use tokio::sync::{Mutex, watch};

use crate::flow::limiter::RateLimiter;
use crate::flow::outage::SharedOutage;
use crate::flow::quota::Quota;
use crate::flow::reserve::MemoryReserve;
use crate::metrics::Labels;
use crate::options::SinkOptions;
use crate::status::RelayStatus;
use crate::store::rounds::CheckpointRounds;

/// How long closing a replaced sink may take. The sink has nothing left to send by then, and the
/// new sink must start even if the close hangs.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type NewSink = (SinkOptions, Arc<dyn Sink>);

/// One sink, and the state that its pipelines share.
pub(crate) struct SinkEntry {
    pub(crate) options: SinkOptions,
    pub(crate) limiter: Option<Arc<RateLimiter>>,
    pub(crate) sink: Arc<dyn Sink>,
    pub(crate) reserve: MemoryReserve,
    pub(crate) outage: SharedOutage,
    pub(crate) quota: Quota,
    pub(crate) rounds: CheckpointRounds,
    /// Each pipeline of the sink holds a receiver, so the channel closes when the last pipeline
    /// ends.
    pub(crate) users: watch::Sender<()>,
}

impl SinkEntry {
    fn new((options, sink): NewSink) -> Arc<Self> {
        let reserve = MemoryReserve::new(options.budget_bytes);
        let outage = SharedOutage::default();
        let users = watch::Sender::new(());
        let limiter =
            options.rate.map(|rate| Arc::new(RateLimiter::new(rate, options.name.clone())));
        let quota = Quota::default();
        let rounds = CheckpointRounds::default();
        Arc::new(Self { options, limiter, sink, reserve, outage, quota, rounds, users })
    }

    async fn close(&self) {
        if let Err(error) = self.sink.close().await {
            tracing::warn!(
                event = "sink_close_failed",
                sink = %self.options.name, error = %error.chain(), code = error.code_id(),
                "closing the sink failed"
            );
        }
    }
}

#[derive(Clone)]
pub(crate) struct SinkList {
    pub(crate) entries: Vec<Arc<SinkEntry>>,
    /// New sinks that may not be used until the removed sinks are closed.
    waiting: Vec<Arc<SinkEntry>>,
    pub(crate) revision: u64,
}

impl SinkList {
    /// Returns whether pipelines may use this sink: it is in the list, and does not wait for a
    /// removed sink to close.
    pub(crate) fn is_usable(&self, entry: &Arc<SinkEntry>) -> bool {
        contains(&self.entries, entry) && !contains(&self.waiting, entry)
    }
}

fn contains(entries: &[Arc<SinkEntry>], entry: &Arc<SinkEntry>) -> bool {
    entries.iter().any(|other| Arc::ptr_eq(other, entry))
}

/// Changes the sinks of a running relay. Clones share one list.
#[derive(Clone)]
pub struct RelaySinks {
    list: watch::Sender<SinkList>,
    /// The removed sinks that are not closed yet. A call that replaces sinks holds this lock until
    /// it returns.
    closing: Arc<Mutex<Vec<Arc<SinkEntry>>>>,
    status: RelayStatus,
    clock: Arc<dyn Clock>,
    labels: Labels,
}

impl RelaySinks {
    pub(crate) fn new(
        sinks: Vec<NewSink>,
        status: RelayStatus,
        clock: Arc<dyn Clock>,
        labels: Labels,
    ) -> Self {
        let entries = sinks.into_iter().map(SinkEntry::new).collect();
        let list = watch::Sender::new(SinkList { entries, waiting: Vec::new(), revision: 0 });
        Self { list, closing: Arc::default(), status, clock, labels }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<SinkList> {
        self.list.subscribe()
    }

    /// Returns the sink of this name, unless it waits for the one that it replaces.
    pub fn find(&self, name: &ConsumerName) -> Option<Arc<dyn Sink>> {
        let list = self.list.borrow();
        let entry = list.entries.iter().find(|entry| entry.options.name == *name)?;
        list.is_usable(entry).then(|| Arc::clone(&entry.sink))
    }

    /// Makes `sinks` the relay's sinks. Returns when the removed sinks are drained and closed.
    ///
    /// A sink with the same name and the same `Arc` keeps running with its old options, unless its
    /// filter or its rate limit has changed. It is then drained, and continues with its new options
    /// without being closed. A new sink continues at the checkpoint that is stored under its name.
    /// The relay keeps its leases throughout.
    ///
    /// # Errors
    /// Fails like [`RelayBuilder::build`](crate::RelayBuilder::build), and then changes nothing.
    ///
    /// # Cancellation
    /// If the future is dropped, the new sinks get no events until a later replacement completes.
    pub async fn replace(&self, sinks: Vec<(SinkOptions, Arc<dyn Sink>)>) -> Result<()> {
        check_sinks(&sinks)?;
        let mut closing = self.closing.lock().await;
        let old = self.list.borrow().clone();
        let keep_or_make = |(options, sink): NewSink| {
            let is_same = |entry: &&Arc<SinkEntry>| {
                entry.options.name == options.name
                    && Arc::ptr_eq(&entry.sink, &sink)
                    && entry.options.filter == options.filter
                    && entry.options.rate == options.rate
            };
            old.entries
                .iter()
                .find(is_same)
                .cloned()
                .unwrap_or_else(|| SinkEntry::new((options, sink)))
        };
        let entries: Vec<_> = sinks.into_iter().map(keep_or_make).collect();
        let names = entries.iter().map(|entry| entry.options.name.clone()).collect();
        let waiting = entries.iter().filter(|entry| !old.is_usable(entry)).cloned().collect();
        closing.extend(old.entries.iter().filter(|entry| !contains(&entries, entry)).cloned());
        self.list.send_replace(SinkList { entries, waiting, revision: old.revision + 1 });
        while let Some(entry) = closing.last() {
            entry.users.closed().await;
            let is_same = |new: &Arc<SinkEntry>| Arc::ptr_eq(&new.sink, &entry.sink);
            let is_kept = self.list.borrow().entries.iter().any(is_same);
            tokio::select! {
                () = std::future::ready(()), if is_kept => {}
                () = entry.close(), if !is_kept => {}
                () = self.clock.sleep(CLOSE_TIMEOUT) => {
                    tracing::warn!(
                        event = "sink_close_timed_out",
                        sink = %entry.options.name, "closing the sink timed out"
                    );
                }
            }
            self.status.clear_states(&entry.options.name);
            closing.pop();
        }
        // The metrics recorder never forgets a gauge, so a removed sink must end with harmless
        // values.
        crate::metrics::export(&self.labels, &self.status.snapshot());
        self.status.set_sinks(names);
        self.list.send_modify(|list| list.waiting.clear());
        Ok(())
    }

    /// Closes every sink. Call it when no pipeline runs any more.
    pub(crate) async fn close(&self) {
        let mut entries = std::mem::take(&mut *self.closing.lock().await);
        entries.extend(self.list.borrow().entries.iter().cloned());
        for entry in entries {
            entry.close().await;
        }
    }
}

pub(crate) fn check_sinks(sinks: &[NewSink]) -> Result<()> {
    if sinks.is_empty() {
        return Err(Error::permanent("the relay has no sink").with_remedy("add at least one"));
    }
    for (at, (options, _)) in sinks.iter().enumerate() {
        options.check()?;
        let name = &options.name;
        if sinks[..at].iter().any(|(other, _)| other.name == *name) {
            let problem = format!("two sinks are named {name}");
            return Err(Error::permanent(problem).with_remedy("rename one"));
        }
    }
    Ok(())
}
