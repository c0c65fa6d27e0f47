//! Runs one route from start to stop, or several routes in one process.
//!
//! Invariant: the failure of one route ends no other route.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::FutureExt;
use futures_util::future::{OptionFuture, join_all};
use postrider_adapter::{Kinds, OpenSource};
use postrider_relay::{OnceReport, Relay, Remaining, Shared};
use postrider_settings::Lookup;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::config::{self, Config, MAX_NAME_BYTES, OpenSink, Requirement};
use crate::error::{NotReady, Usage, find_code, log_notice, to_notice};
use crate::gauges::watch_progress;
use crate::handle::RouteHandle;
use crate::health::reach::SinkProbes;
use crate::health::{self, discards, reports};
use crate::local_metrics::capture;
use crate::presence::confirm_changes;
use crate::reload::{Reloader, find_request, record_start, watch_file};
use crate::running::{RunningRelay, StartResult};
use crate::serve;
use crate::start::{
    Observer, RouteOptions, build_relay, check_sinks, log_start, open, open_source,
    wait_for_admission, wait_for_source,
};

/// How long a woken member waits before it counts its backlog. It has few connections, and delivery
/// needs them first.
const COUNT_AFTER_WAKE: Duration = Duration::from_secs(1);

/// One source with its sinks.
pub struct Route {
    options: RouteOptions,
    config: watch::Sender<Arc<Config>>,
    started: watch::Sender<StartResult>,
    reload: Arc<tokio::sync::Notify>,
    sinks: Vec<OpenSink>,
    observer: Arc<dyn Observer>,
    /// What [`Route::prepare`] has opened.
    prepared: Option<(Option<serve::Listener>, Option<OpenSource>)>,
}

impl Route {
    /// Reads the file of one of several routes. The route waits for its database when it runs.
    ///
    /// NATS, Redis, SQS, SNS and Service Bus drop duplicates by their id. If two routes send the
    /// same event id to one stream, queue or topic, **the second event is lost,** unless the files
    /// have `separate_ids = true` in `[relay]`.
    ///
    /// # Errors
    /// As [`new`](Self::new), and all problems of the file.
    pub fn load(kinds: Kinds, name: &str, file: impl AsRef<Path>) -> Result<Self> {
        let config =
            config::load(kinds, file.as_ref(), None, Requirement::SourceAndSinks, Lookup::Resolve)?;
        let name = Some(name.to_owned());
        Self::new(config, RouteOptions { name, wait: true, ..RouteOptions::default() })
    }

    /// Builds a route without connecting.
    ///
    /// # Errors
    /// When the route has no sink, or its name or a sink's settings are invalid.
    pub fn new(mut config: Config, options: RouteOptions) -> Result<Self> {
        if let Some(name) = &options.name {
            ensure!(
                config::check_name("route", name).is_ok(),
                "{name:?} can't name a route; use 1 to {MAX_NAME_BYTES} letters, digits, - or _"
            );
        }
        let sinks = options.apply(&mut config)?;
        if sinks.is_empty() {
            let text = "the configuration file has no [[sink]]; add one, or run postrider serve if \
                        you only want to serve the feed";
            return Err(Usage(text.to_owned()).into());
        }
        let config = watch::Sender::new(Arc::new(config));
        let started = watch::Sender::new(Err("the source is not open yet".to_owned().into()));
        let (reload, prepared) = Default::default();
        Ok(Self { options, config, started, reload, sinks, observer: Arc::new(()), prepared })
    }

    /// Lets the route create or upgrade its tables, as `postrider run --init` does.
    #[must_use]
    pub fn with_init(mut self) -> Self {
        self.options.init = true;
        self
    }

    /// Lets `observer` trace the sinks and follow the file's log level.
    #[must_use]
    pub fn with_observer(mut self, observer: Arc<dyn Observer>) -> Self {
        for ((options, sink), config) in self.sinks.iter_mut().zip(&self.config.borrow().sinks) {
            let kind = config.chosen.kind;
            *sink = observer.trace_sink(options.name.as_str(), kind, Arc::clone(sink));
        }
        Self { observer, ..self }
    }

    /// Returns a handle for the console and for health checks.
    pub fn handle(&self) -> RouteHandle {
        let reload = Arc::clone(&self.reload);
        RouteHandle { config: self.config.subscribe(), started: self.started.subscribe(), reload }
    }

    /// Does the first steps of [`run`](Self::run) now, so that their errors come early.
    ///
    /// # Errors
    /// When the feed's address can't be bound, or the route does not wait and its source is not
    /// ready.
    pub async fn prepare(&mut self) -> Result<()> {
        if self.prepared.is_none() {
            let config = self.config.borrow().clone();
            if !self.options.is_member {
                config.list_weak_settings().iter().for_each(log_notice);
            }
            let listener = OptionFuture::from(config.serve.as_ref().map(serve::bind)).await;
            let opening = (!self.options.wait).then(|| open_source(&config, &self.options));
            self.prepared =
                Some((listener.transpose()?, OptionFuture::from(opening).await.transpose()?));
        }
        Ok(())
    }

    /// Delivers until `stop`, and then finishes what is under way.
    ///
    /// # Errors
    /// The errors of [`prepare`](Self::prepare), and the relay's own failure.
    pub async fn run(self, stop: CancellationToken) -> Result<()> {
        let labels = Vec::from_iter(self.options.name.clone().map(|name| ("route", name)));
        let ready = metrics::gauge!("postrider_ready", &labels);
        ready.set(0.0);
        let started = self.started.clone();
        let result = self.deliver(stop.child_token()).boxed().await;
        let ended = match &result {
            Ok(()) => "the route has stopped".to_owned().into(),
            Err(error) => to_notice(error),
        };
        started.send_modify(|started| *started = Err(ended));
        ready.set(0.0);
        result
    }

    /// Delivers what is pending, and ends; see [`Relay::run_once`]. It neither serves the feed over
    /// HTTP nor reloads its file.
    ///
    /// # Errors
    /// When the source is not ready, and the relay's own failure.
    pub async fn run_once(self, stop: CancellationToken) -> Result<OnceReport> {
        let Self { options, config, started, sinks, prepared, .. } = self;
        let config = config.borrow().clone();
        if prepared.is_none() {
            config.list_weak_settings().iter().for_each(log_notice);
        }
        let report = |notice| started.send_modify(|started| *started = Err(notice));
        let opening = async {
            let opened = match prepared.unwrap_or_default() {
                (_, Some(opened)) => opened,
                _ if options.wait => wait_for_source(&config, &options, &report).await,
                _ => open_source(&config, &options).await?,
            };
            serve::register(&config, &opened).await?;
            let relay = build_relay(&config, &opened, &sinks, &options)?;
            let admitted =
                wait_for_admission(&opened, &config, (&options, relay.id()), &report).await?;
            anyhow::Ok((opened, relay, admitted))
        };
        let Some(opened) = stop.run_until_cancelled(opening.boxed()).await else {
            let cause = started.borrow().clone().err().map(String::from);
            let text = "the run had to end before the source was ready".to_owned();
            return Err(anyhow::Error::msg(cause.unwrap_or_default()).context(NotReady(text)));
        };
        let (opened, relay, (presence, admitted)) = opened?;
        let running = RunningRelay::new(&relay, Arc::new(opened), config.route());
        let mut tasks = JoinSet::new();
        tasks.spawn(confirm_changes(Arc::clone(&presence), relay.status()));
        log_start(&config, &running, admitted.before, &mut tasks).await;
        // An entry for every run would soon push all others out of the history.
        if admitted.has_changed && config.member().is_none() {
            record_start(&running, &config).await;
        }
        started.send_modify(|started| *started = Ok(running));
        check_sinks(&sinks, &mut tasks);
        let run = relay.run_once(stop);
        let result = run.boxed().await.context("deliver events");
        tasks.shutdown().await;
        presence.lock().await.withdraw().await;
        report("the route has stopped".to_owned().into());
        result.inspect(log_report)
    }

    async fn deliver(mut self, stop: CancellationToken) -> Result<()> {
        self.prepare().await?;
        let route = self.handle();
        let Self { options, config: current, started, reload, sinks, observer, prepared } = self;
        let config = current.borrow().clone();
        let (feed_listener, opened) = prepared.unwrap_or_default();
        let report = |notice| started.send_modify(|started| *started = Err(notice));
        let opened = match opened {
            Some(opened) => opened,
            None => tokio::select! {
                () = stop.cancelled() => return Ok(()),
                opened = wait_for_source(&config, &options, &report) => opened,
            },
        };
        let relay = build_relay(&config, &opened, &sinks, &options)?;
        let feed = start_feed(&config, feed_listener, &stop).await?;
        let admission = wait_for_admission(&opened, &config, (&options, relay.id()), &report);
        let Some(admitted) = stop.run_until_cancelled(admission.boxed()).await else {
            return Ok(());
        };
        let (presence, admitted) = admitted?;
        let running = RunningRelay::new(&relay, Arc::new(opened), config.route());
        started.send_modify(|started| *started = Ok(running.clone()));
        let mut tasks = JoinSet::new();
        tasks.spawn(confirm_changes(Arc::clone(&presence), relay.status()));
        let RouteOptions { is_member, metrics, .. } = options.clone();
        let idle_poll = running.opened.store.leases.idle_poll_interval(config.relay.lease_ttl);
        tasks.spawn(health::watch_source(running.clone(), idle_poll));
        // A fleet's relays share the failures of their members in the control database instead.
        let mut sharing = JoinSet::new();
        if is_member {
            check_sinks(&sinks, &mut tasks);
        } else {
            let probes = SinkProbes::start(relay.status(), relay.sinks());
            let config = current.subscribe();
            let share = reports::share(running.clone(), probes, config, idle_poll, stop.clone());
            sharing.spawn(share.in_current_span());
            tasks.spawn(discards::share(running.clone(), current.borrow().group.clone()));
            tasks.spawn(health::watch_setups(route.clone(), running.clone()));
            tasks.spawn(capture(metrics.clone(), health::export(route, running.clone()).boxed()));
        }
        // If reading the controls fails, an old request looks new and causes one needless reload.
        let controls = running.opened.store.read_controls().await.unwrap_or_default();
        let handled = find_request(&controls, &config.group).unwrap_or(0);
        let mut counting = watch_progress(running.clone(), idle_poll, stop.clone()).boxed();
        if is_member {
            counting = tokio::time::sleep(COUNT_AFTER_WAKE).then(|()| counting).boxed();
        } else {
            log_start(&config, &running, admitted.before, &mut tasks).await;
        }
        tasks.spawn(capture(metrics.clone(), counting).in_current_span());
        if running.opened.tables.is_some() && !is_member {
            tasks.spawn(watch_file(current.subscribe()).in_current_span());
        }
        let handle = relay.sinks();
        let own = Arc::clone(&presence);
        let reloader =
            Reloader { running, config: current, options, handle, sinks, observer, presence: own };
        tasks.spawn(capture(metrics, reloader.run(reload, handled).boxed()).in_current_span());
        let result = run_relay(relay, &stop, is_member).await;
        feed.join_all().await;
        sharing.join_all().await;
        tasks.shutdown().await;
        presence.lock().await.withdraw().await;
        result
    }
}

/// Starts the feed's server, if the route has one. It opens before the relay runs, so that
/// retention waits for new readers.
async fn start_feed(
    config: &Config,
    listener: Option<serve::Listener>,
    stop: &CancellationToken,
) -> Result<JoinSet<()>> {
    let mut feed = JoinSet::new();
    if let Some((serving, listener)) = config.serve.as_ref().zip(listener) {
        // Readers get their own connections, so that they can't slow the relay's calls.
        let server = serve::open(serving, &open(config).await?).await?;
        feed.spawn(listener.serve(server, stop.clone()));
    }
    Ok(feed)
}

/// Runs routes until `stop` completes. The routes share one thread for their leases, and their
/// sinks' budgets are scaled down to a total of `budget_bytes`.
///
/// # Errors
/// At once, if two routes have the same name. Otherwise the first route's error, when all have
/// ended.
pub async fn run_routes(routes: Vec<Route>, budget_bytes: usize, stop: impl Future) -> Result<()> {
    let names: BTreeSet<_> = routes.iter().map(|route| &route.options.name).collect();
    ensure!(names.len() == routes.len(), "two routes have the same name; give each its own");
    let shared = Shared::new(budget_bytes);
    let token = CancellationToken::new();
    let mut all = join_all(routes.into_iter().map(|mut route| {
        route.options.shared = Some(shared.clone());
        let span = tracing::error_span!("route", route = route.options.name);
        route.run(token.clone()).inspect(log_failure).instrument(span)
    }));
    tokio::select! {
        results = &mut all => return results.into_iter().collect(),
        _ = stop => token.cancel(),
    }
    all.await.into_iter().collect()
}

fn log_failure(result: &Result<()>) {
    if let Err(error) = result {
        let code = find_code(error).map(|code| code.id);
        let error = format!("{error:#}");
        tracing::error!(event = "route_failed", error, code, "the route has ended; others go on");
    }
}

fn log_report(report: &OnceReport) {
    let OnceReport { published, discarded, .. } = *report;
    if discarded > 0 {
        tracing::warn!(event = "run_discarded", discarded, "no queue was bound for these events");
    }
    if report.remaining != Remaining::Events {
        for reason in &report.undone {
            tracing::warn!(event = "run_duty_undone", published, reason, "a duty is left undone");
        }
    }
    let reason = match report.remaining {
        Remaining::Nothing if !report.undone.is_empty() => return,
        Remaining::Nothing => {
            return tracing::info!(event = "run_finished", published, "nothing is left");
        }
        Remaining::DeadLetters => {
            "dead letters or paused keys need an operator: postrider dead-letters list".to_owned()
        }
        Remaining::Events => report.reasons.join("; "),
    };
    tracing::warn!(event = "run_incomplete", published, reason, "some events are not delivered");
}

/// Runs the relay until it has drained, and then cancels `stop`. Logs how long the drain took,
/// unless the relay is a member's, which stops at each sleep.
async fn run_relay(relay: Relay, stop: &CancellationToken, is_member: bool) -> Result<()> {
    let status = relay.status();
    let run = relay.run(stop.clone()).inspect(|_| stop.cancel());
    let (result, asked_at) = tokio::join!(run, stop.cancelled().map(|()| Instant::now()));
    if result.is_ok() && !is_member {
        let published: u64 = status.snapshot().sinks.iter().map(|sink| sink.published).sum();
        let took = asked_at.elapsed();
        tracing::info!(event = "relay_stopped", ?took, published, "drained and stopped");
    }
    result.context("deliver events")
}
