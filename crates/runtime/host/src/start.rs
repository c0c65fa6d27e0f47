//! Opens a configuration's source, and builds its relay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::FutureExt;
use postrider_adapter::OpenSource;
use postrider_core::{
    Backoff, Clock, ErrorKind, Notice, RelayId, RetentionPolicy, Retry, SchemaOnOpen, Sink,
    SinkMark, codes,
};
use postrider_relay::{DeliveryLog, Relay, RelayOptions, Retain, Shared, SystemClock};
use tokio::task::JoinSet;
use tracing::Instrument;

use crate::admission::{Admitted, admit};
use crate::config::{Config, OpenSink};
use crate::control::{Operator, read_host_name};
use crate::error::{NotReady, SourceContext, Usage, log_notice, to_notice};
use crate::health::{reach, shorten_advice};
use crate::history_format::{REFUSED, format_detail};
use crate::local_metrics::LocalMetrics;
use crate::owner;
use crate::plan::{Plan, Stage};
use crate::presence::{Presence, SharedPresence};
use crate::running::RunningRelay;

/// How long delivery waits for the first lines of the log.
const MAX_START_DELAY: Duration = Duration::from_secs(3);
/// The backoff between attempts to open the source, with `--wait`.
const OPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// How many entries of the history are searched for an equal refusal.
const RECENT_ENTRIES: usize = 20;

/// The options of a route that do not come from its configuration file.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RouteOptions {
    /// The route's name in metrics, logs and the names of producers. Do not change it once the
    /// route has run: under another name, brokers do not recognise repeated events as duplicates.
    pub name: Option<String>,
    /// Whether the route creates or upgrades the tables, as `postrider init` does.
    pub init: bool,
    /// Whether the route waits for a source that is not ready, instead of failing.
    pub wait: bool,
    /// Replaces `listen` of `[admin]`.
    pub admin: Option<SocketAddr>,
    /// Whether a timer ends a single run, which then never gives up by itself.
    pub has_deadline: bool,
    pub(crate) shared: Option<Shared>,
    /// Whether the route is a fleet's member. A member starts at each wake, so its start is neither
    /// logged nor recorded in the history.
    pub(crate) is_member: bool,
    /// Whether another member of the fleet has settings that name the same outbox.
    pub(crate) is_contested: bool,
    /// The record of a member's latest deliveries, which outlasts its sleep.
    pub(crate) deliveries: Option<DeliveryLog>,
    pub(crate) metrics: Option<Arc<LocalMetrics>>,
}

impl RouteOptions {
    /// Applies the options to a configuration that was just read, and builds its sinks.
    pub(crate) fn apply(&self, config: &mut Config) -> Result<Vec<OpenSink>> {
        self.apply_admin(config)?;
        config.set_route(self.name.as_deref());
        Ok(config.build_sinks()?)
    }

    pub(crate) fn apply_admin(&self, config: &mut Config) -> Result<()> {
        let Some(address) = self.admin else { return Ok(()) };
        Ok(config.admin.set_address(address).map_err(|error| Usage(format!("--admin: {error}")))?)
    }
}

/// Lets a program trace a route's sinks, and follow the log level in the route's file.
pub trait Observer: Send + Sync {
    /// Returns the sink, wrapped to record its deliveries if traces are exported.
    fn trace_sink(&self, _name: &str, _kind: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink> {
        sink
    }

    /// Takes the log level of a reloaded file.
    fn set_level(&self, _level: &str) {}
}

impl Observer for () {}

/// Opens the source of an initialised outbox. A named route or a member cannot open an outbox that
/// another route or member owns.
///
/// # Errors
/// When the source cannot be used. The error is marked as [`NotReady`].
pub async fn open(config: &Config) -> Result<OpenSource> {
    let opened = open_unchecked(config, SchemaOnOpen::Require).await?;
    if config.route().is_some() {
        let checked = owner::check(&opened, config).await;
        checked.with_context(|| NotReady(format!("use {}", opened.shown)))?;
    }
    Ok(opened)
}

/// Opens the source, without checking whether its outbox belongs to another route or member.
///
/// # Errors
/// When the source cannot be used. The error is marked as [`NotReady`].
pub async fn open_unchecked(config: &Config, schema: SchemaOnOpen) -> Result<OpenSource> {
    let source = &config.source;
    let shown = source.adapter.describe(&source.section);
    config.open(schema).await.with_context(|| NotReady(format!("open {shown}")))
}

/// Logs what needs attention, and then what the relay delivers. If the database is slow to count,
/// one of `tasks` logs what needs attention later.
pub(crate) async fn log_start(
    config: &Config,
    relay: &RunningRelay,
    before: Option<Vec<SinkMark>>,
    tasks: &mut JoinSet<()>,
) {
    let mut logging = Box::pin(log_findings(config.clone(), relay.clone(), before));
    if tokio::time::timeout(MAX_START_DELAY, &mut logging).await.is_err() {
        tasks.spawn(logging.in_current_span());
    }
    let names: Vec<_> = config.sinks.iter().map(|sink| sink.options.name.as_str()).collect();
    tracing::info!(
        event = "relay_started",
        source = relay.opened.shown,
        sinks = names.join(","),
        group = config.group.as_str(),
        relay = relay.id.as_str(),
        "delivering"
    );
}

async fn log_findings(config: Config, relay: RunningRelay, before: Option<Vec<SinkMark>>) {
    let opened = &relay.opened;
    match Plan::compare(opened, &config, before, Stage::Applying).await {
        Ok(plan) => {
            plan.log();
            relay.setups.send_replace(Arc::new(plan.setups));
        }
        // This is only a warning, because the relay meets the same error and retries.
        Err(error) => tracing::warn!(
            event = "startup_checkpoints_unreadable",
            error = error.chain(),
            code = error.code_id(),
            "cannot read the checkpoints yet; retrying"
        ),
    }
    let advice = opened.collect_advice().await;
    advice.attention.iter().chain(&shorten_advice(&advice.weaker)).for_each(log_notice);
}

/// Opens the source and checks that a relay can read it.
pub(crate) async fn open_source(config: &Config, options: &RouteOptions) -> Result<OpenSource> {
    let schema = if options.init { SchemaOnOpen::Migrate } else { SchemaOnOpen::Require };
    if options.init {
        owner::check_before_init(config).await?;
    }
    let opened = open_unchecked(config, schema).await?;
    if !config.sinks.is_empty() {
        owner::claim(&opened, config, options.is_contested).await?;
    }
    if let Some(log) = &opened.log {
        log.check_ready().await.with_context(|| NotReady(format!("read {}", opened.shown)))?;
    }
    Ok(opened)
}

/// Repeats [`open_source`] until it succeeds, and reports each error.
pub(crate) async fn wait_for_source(
    config: &Config,
    options: &RouteOptions,
    report: &(dyn Fn(Notice) + Sync),
) -> OpenSource {
    let mut retry = Retry::new("opening the source", OPEN_BACKOFF);
    loop {
        let error = match open_source(config, options).await {
            Ok(opened) => return opened,
            Err(error) => to_notice(&error).to_error(ErrorKind::Transient),
        };
        report(error.to_notice());
        let wait = retry.record_failure(&error, SystemClock.elapsed());
        tokio::time::sleep(wait).await;
    }
}

/// Asks for the relay's admission. It tries again after a passing failure, and with `--wait` also
/// after a refusal, which an operator can end. A member is started again by its fleet instead.
pub(crate) async fn wait_for_admission(
    opened: &OpenSource,
    config: &Config,
    (options, relay): (&RouteOptions, &RelayId),
    report: &(dyn Fn(Notice) + Sync),
) -> Result<(SharedPresence, Admitted)> {
    let mut presence = Presence::new(&opened.store, relay, &config.group);
    presence.is_member = options.is_member;
    let mut retry = Retry::new("database access", OPEN_BACKOFF);
    let mut refusals = Retry::new("starting the relay", OPEN_BACKOFF);
    loop {
        let error = match admit(opened, config, &mut presence).await {
            Ok(admitted) => {
                retry.record_success();
                return Ok((Arc::new(presence.into()), admitted));
            }
            Err(error) => error,
        };
        if [Some(codes::RELAYS_DISAGREE), Some(codes::SINK_RENAMED)].contains(&error.code()) {
            let operator =
                Operator { opened, config, actor: relay.to_string(), reason: String::new() };
            let detail = format_detail(config, &[error.problem().to_owned()]);
            // A relay that is restarted again and again must not fill the history.
            let recent = opened.store.history.list(None, RECENT_ENTRIES).await.unwrap_or_default();
            if recent.iter().all(|entry| entry.action.detail != detail) {
                operator.record_done(REFUSED, detail).await;
            }
        }
        if options.is_member || !(options.wait || error.is_retryable()) {
            return Err(error).source_context("start the relay");
        }
        report(error.to_notice());
        let retry = if error.is_retryable() { &mut retry } else { &mut refusals };
        tokio::time::sleep(retry.record_failure(&error, SystemClock.elapsed())).await;
    }
}

/// Builds the relay of a configuration.
///
/// # Errors
/// When the relay's options are invalid.
pub fn build_relay(
    config: &Config,
    opened: &OpenSource,
    sinks: &[OpenSink],
    route: &RouteOptions,
) -> Result<Relay> {
    let mut options = RelayOptions::new(config.group.clone(), generate_relay_id()?);
    options.wait_at_start = route.wait;
    options.has_deadline = route.has_deadline;
    options.is_quiet = route.is_member;
    options.route.clone_from(&route.name);
    options.shared.clone_from(&route.shared);
    options.lease_ttl = config.relay.lease_ttl;
    options.drain_timeout = config.relay.drain_timeout;
    options.checkpoint_every = config.relay.checkpoint_every;
    options.retention = config.relay.retention.map(|keep| Retain {
        every: config.relay.prune_every,
        policy: RetentionPolicy { keep, batch: config.relay.prune_batch, dry_run: false },
    });
    let mut builder = Relay::builder(Arc::clone(&opened.source), opened.store.clone(), options);
    for (options, sink) in sinks.iter().cloned() {
        builder = builder.sink(options, sink);
    }
    let relay = builder.build().context("build the relay")?;
    relay.status().set_delivery_log(route.deliveries.clone().unwrap_or_default());
    Ok(relay)
}

/// Returns a unique, readable id from the host name, the process id and a random part.
pub(crate) fn generate_relay_id() -> Result<RelayId> {
    let host = read_host_name();
    let random = uuid::Uuid::new_v4().simple().to_string();
    let id = format!("{host}-{}-{}", std::process::id(), &random[..8]);
    RelayId::new(id).context("create the relay's id")
}

/// Returns whether two relay ids have the same host name and process id. A fleet's relay has one id
/// in the control database, and a new one for each run of a member.
pub fn is_same_process(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|id| id.rsplit_once('-').map(|(process, _)| process));
    one.is_some() && one == other
}

/// Checks every sink in the background: a sink that hangs must not hold up the start.
pub(crate) fn check_sinks(sinks: &[OpenSink], tasks: &mut JoinSet<()>) {
    for (config, sink) in sinks {
        let check = reach::check(config.name.clone(), Arc::clone(sink), false);
        tasks.spawn(check.map(drop).in_current_span());
    }
}
