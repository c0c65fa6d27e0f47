//! Builds and runs a relay, which delivers the events of one source to its sinks.
//!
//! Invariant: the sinks of one relay share only its leases, so a sink that fails delays no other
//! sink.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use postrider_core::{Clock, RelayId, RelayStore, Result, Sink, Source};
use rand::TryRng;
use rand::rngs::SysRng;
use tokio_util::sync::CancellationToken;

use crate::clock::SystemClock;
use crate::duties;
use crate::leases::coordinator::{Coordinator, Work};
use crate::leases::keeper::{self, LatestNews, RenewalContext};
use crate::metrics::Labels;
use crate::options::{RelayOptions, SinkOptions};
use crate::sinks::{NewSink, RelaySinks, check_sinks};
use crate::status::RelayStatus;
use crate::worker::RelayWork;

/// Builds a [`Relay`].
#[must_use]
pub struct RelayBuilder {
    source: Arc<dyn Source>,
    store: RelayStore,
    options: RelayOptions,
    clock: Arc<dyn Clock>,
    sinks: Vec<NewSink>,
}

impl RelayBuilder {
    /// Replaces the system's clock, for a simulation or a test.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Adds a sink. Each sink has its own checkpoints, stored under its name.
    pub fn sink(mut self, options: SinkOptions, sink: Arc<dyn Sink>) -> Self {
        self.sinks.push((options, sink));
        self
    }

    /// Checks the options and builds the relay.
    ///
    /// # Errors
    /// `Permanent` if there is no sink, two sinks have the same name, or an option is too small.
    /// The text names the option.
    pub fn build(self) -> Result<Relay> {
        let Self { source, store, options, clock, sinks } = self;
        options.check()?;
        check_sinks(&sinks)?;
        let names = sinks.iter().map(|(options, _)| options.name.clone()).collect();
        let status = RelayStatus::new(Arc::clone(&clock), names);
        let labels = Labels::new(&options);
        let sinks = RelaySinks::new(sinks, status.clone(), Arc::clone(&clock), labels);
        Ok(Relay { source, store, options, clock, sinks, status })
    }
}

/// Delivers every event of a source to each of its sinks, at least once and in order for each key.
pub struct Relay {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) store: RelayStore,
    pub(crate) options: RelayOptions,
    pub(crate) clock: Arc<dyn Clock>,
    sinks: RelaySinks,
    status: RelayStatus,
}

impl Relay {
    /// Returns a builder for a relay that reads `source`. It keeps its state in `store`, which must
    /// be the source's own database.
    pub fn builder(
        source: Arc<dyn Source>,
        store: impl Into<RelayStore>,
        options: RelayOptions,
    ) -> RelayBuilder {
        let store = store.into();
        RelayBuilder { source, store, options, clock: Arc::new(SystemClock), sinks: Vec::new() }
    }

    /// Returns a handle that shows what the relay is doing while it runs.
    pub fn status(&self) -> RelayStatus {
        self.status.clone()
    }

    /// Returns a handle that replaces sinks while the relay runs.
    pub fn sinks(&self) -> RelaySinks {
        self.sinks.clone()
    }

    /// Returns the name under which this relay holds leases.
    pub fn id(&self) -> &RelayId {
        &self.options.relay
    }

    /// Runs until `stop` is cancelled. Then it waits up to `drain_timeout` for outstanding
    /// confirmations, writes checkpoints, releases its leases and closes the sinks.
    ///
    /// # Errors
    /// Fails if the database is unusable at startup, for example with a newer schema or no tables.
    ///
    /// # Cancellation
    /// Dropping the future instead of cancelling `stop` is like a crash: nothing is lost, and what
    /// was published after the last checkpoint is published again by the next relay.
    pub async fn run(self, stop: CancellationToken) -> Result<()> {
        let Self { source, store, options, clock, sinks, status } = self;
        let seed = options.seed.unwrap_or_else(|| {
            // Only jitter depends on the seed, so a fixed seed is fine if the system provides none.
            SysRng.try_next_u64().unwrap_or(1)
        });
        let work = RelayWork {
            source,
            store: store.clone(),
            clock: Arc::clone(&clock),
            options: options.clone(),
            sinks: sinks.subscribe(),
            status: status.clone(),
            seeds: AtomicU64::new(seed),
            finished: AtomicU64::new(0),
        };
        let result = run_group(store, clock, options, Arc::new(work), status, stop).await;
        sinks.close().await;
        result
    }
}

/// Runs `work` together with the group's other relays, renews leases, and does the duties. The
/// future is boxed, so that the engine is compiled here and not in every crate that runs it.
#[inline(never)]
pub(crate) fn run_group(
    store: RelayStore,
    clock: Arc<dyn Clock>,
    options: RelayOptions,
    work: Arc<dyn Work>,
    status: RelayStatus,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let news = Arc::new(LatestNews::new(&options));
        let context =
            RenewalContext { status, store, clock, options, lease_set: Arc::default(), news };
        let coordinator = Coordinator::new(context.clone(), Arc::clone(&work));
        let stop_keeper = CancellationToken::new();
        // Leases are renewed until the drain has ended. The guard also stops the renewals if this
        // future is dropped.
        let stop_with_us = stop_keeper.clone().drop_guard();
        let keeper = keeper::start(context.clone(), stop_keeper)?;
        let coordinating = coordinator.run(stop.clone()).inspect(|_| stop.cancel());
        let ((), result) = join(duties::repeat(&context, &work, &stop), coordinating).await;
        drop(stop_with_us);
        keeper.await;
        result
    })
}
