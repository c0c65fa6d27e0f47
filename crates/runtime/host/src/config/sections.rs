//! The settings of `[relay]`, `[admin]`, `[log]` and `[trace]`, and those that every `[[sink]]`
//! has.
//!
//! Invariant: these declarations are the only source for the parser, the schema and the reference
//! page.

use std::path::PathBuf;
use std::time::Duration;

use postrider_core::{Error, OnFailure, Secret};
use postrider_settings::units::{DAY, DECADE, GIB, HOUR, MIB, MINUTE, MS};
use postrider_settings::{Key, Settings, ask_if_meant, choices};
use tracing_subscriber::EnvFilter;

use super::rules::RulesConfig;

/// The setting that selects the kind of a source or sink.
pub(super) const KIND: &str = "kind";
/// The name of `[fleet.control]` within `[fleet]`. It describes the control database, through which
/// relays divide the members between them.
pub(super) const CONTROL: &str = "control";
/// The sections that each `[[route]]` may have.
pub(super) const ROUTE_SECTIONS: [&str; 4] = ["source", "sink", "relay", "serve"];
/// The sections that apply to the whole process, and so cannot be set for one route.
pub(super) const PROCESS_SECTIONS: [&str; 3] = ["admin", "log", "trace"];

/// Returns the name, the description and the settings of each section that has no `kind`.
pub(super) fn list_fixed_sections() -> [(&'static str, &'static str, Vec<&'static Key>); 4] {
    [
        ("relay", RelayConfig::DOC, RelayConfig::keys()),
        ("admin", ListenConfig::DOC, ListenConfig::keys()),
        ("log", LogConfig::DOC, LogConfig::keys()),
        ("trace", TraceConfig::DOC, TraceConfig::keys()),
    ]
}

/// Where events go. Each sink has its own checkpoints.
#[derive(Settings)]
pub(super) struct DeliveryConfig {
    /// The sink's unique name; the default is its kind. The database knows the sink by this name,
    /// so run `postrider consumers rename` before you change it.
    pub(super) name: Option<String>,
    /// Where a sink without a checkpoint starts: `oldest`, `now`, a time, an age or a position.
    /// With `postgres-wal`, this setting is required and must be `oldest` or `now`. With
    /// `postgres-changes`, use `[source] snapshot` instead.
    #[setting(default = "oldest")]
    pub(super) from: String,
    /// What happens to an event that can't be delivered: `park` (later events of its key wait),
    /// `skip` (they continue) or `halt` (the sink stops).
    pub(super) on_failure: OnFailure,
    /// The number of failed attempts after which the relay stops retrying an event. An attempt
    /// counts only if the sink has meanwhile confirmed another event, so attempts during an outage
    /// do not count. Throttled attempts do not count either.
    #[setting(default = "12", range = 1..=1_000_000)]
    pub(super) max_attempts: u32,
    /// The upper limit of the random delay before the first retry. The limit doubles with each
    /// attempt.
    #[setting(default = "100ms", range = MS..=HOUR)]
    pub(super) base_delay: Duration,
    /// The maximum delay between retries, unless the server asks for a longer one. During an outage
    /// the sink is probed once a second.
    #[setting(default = "30s", range = MS..=DAY)]
    pub(super) max_delay: Duration,
    /// The relay retries a publish call that takes longer than this. The sink's `timeout` may be at
    /// most two thirds of this value.
    #[setting(default = "30s", range = 10 * MS..=HOUR)]
    pub(super) publish_timeout: Duration,
    /// The maximum amount of data that the relay reads ahead of this sink's checkpoint.
    #[setting(default = "32MiB", shape = Size, range = MIB..=1_024 * GIB)]
    pub(super) budget: usize,
    /// The filter and the rate limit.
    #[setting(flatten)]
    pub(super) rules: RulesConfig,
}

/// The engine: leases, checkpoints, retention.
#[derive(Clone, Settings)]
pub struct RelayConfig {
    /// Relays of one group share the partitions between them.
    #[setting(default = "default")]
    pub(super) group: String,
    /// How long other relays wait before they take over the partitions of a dead relay. On
    /// Cosmos DB, the default is 60 s.
    #[setting(default = "5s", range = 200 * MS..=10 * MINUTE)]
    pub lease_ttl: Duration,
    /// How long a stopping relay waits for events that are being published.
    #[setting(default = "10s", range = 0..=10 * MINUTE)]
    pub(crate) drain_timeout: Duration,
    /// How often a checkpoint is written. After a crash, the events since the last checkpoint are
    /// sent again.
    #[setting(default = "100ms", range = MS..=MINUTE)]
    pub(crate) checkpoint_every: Duration,
    /// How long the outbox keeps events for replays. Events that a consumer has not processed are
    /// always kept. `"off"` keeps all events.
    #[setting(default = "7d", shape = DurationOrOff, range = 0..=DECADE)]
    pub retention: Option<Duration>,
    /// How often the relay looks for events to delete. On Cosmos DB, the default is five minutes.
    #[setting(default = "1m", range = 10 * MS..=DAY)]
    pub(crate) prune_every: Duration,
    /// The maximum number of events that one transaction deletes. A small number keeps writers from
    /// waiting long. The default is 250 on MySQL, and 50 on SQLite.
    #[setting(default = "1000", range = 1..=1_000_000)]
    pub prune_batch: u32,
    /// For a route that a Rust program loads under a name: adds that name to the ids by which
    /// brokers drop duplicates, as a `[[route]]` always does.
    pub(super) separate_ids: bool,
}

/// The listener for the console, its API, `/metrics`, `/healthz` and `/readyz`.
#[derive(Clone, Settings)]
pub struct ListenConfig {
    /// The address, or `"off"`. By default `127.0.0.1:9180`, or a free port if that one is taken.
    pub(super) listen: Option<String>,
    /// The host names under which clients reach the listener, separated by commas. `localhost` and
    /// IP addresses always work.
    #[setting(comma_separated)]
    pub hosts: Vec<String>,
    /// The token for read access: metrics, the details of `/readyz`, and the console without
    /// payloads. It needs at least 32 characters.
    pub viewer_token: Option<Secret>,
    /// The token for full access, including payloads and changes in the console.
    pub operator_token: Option<Secret>,
    /// Makes all local users operators instead of viewers. Applies only to a loopback listener
    /// without tokens.
    pub trust_local_users: bool,
    /// Serves `/metrics` without a token.
    pub public_metrics: bool,
    /// PEM file with the listener's certificate chain. With it, the listener speaks only HTTPS.
    /// Needs `key_file`.
    pub certificate_file: Option<PathBuf>,
    /// PEM file with the private key of `certificate_file`.
    pub key_file: Option<PathBuf>,
    /// Allows tokens without TLS on an address other than loopback.
    pub(super) allow_plain: bool,
    /// Serves the console without TLS to clients at `127.0.0.1` or `::1`, such as
    /// `kubectl port-forward`, although other hosts can reach the listener. They still need a
    /// token.
    pub(super) local_console: bool,
}

/// How a log line is written.
#[derive(Clone, PartialEq, Eq)]
pub enum LogFormat {
    /// Text for people to read.
    Text,
    /// One JSON object on each line.
    Json,
}

choices!(LogFormat { Text = "text", Json = "json" });

/// Log lines on standard error.
#[derive(Clone, Settings)]
pub struct LogConfig {
    /// Text for people or JSON for programs.
    pub format: LogFormat,
    /// `error`, `warn`, `info`, `debug`, `trace`, or directives: `info,postrider_relay=debug`.
    #[setting(default = "info")]
    pub level: String,
}

/// How the span of a delivery relates to the span in which its event was appended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SpanRelation {
    /// The delivery starts its own trace, which links to the producer's span.
    Link,
    /// The delivery joins the producer's trace.
    Child,
}

choices!(SpanRelation { Link = "link", Child = "child" });

/// OpenTelemetry traces, metrics and logs by OTLP over HTTP (needs the cargo feature `otlp`).
#[derive(Clone, Settings)]
pub struct TraceConfig {
    /// The collector's address for traces, such as `http://127.0.0.1:4318/v1/traces`.
    pub otlp: Option<String>,
    /// The collector's address for metrics, such as `http://127.0.0.1:4318/v1/metrics`.
    pub otlp_metrics: Option<String>,
    /// The collector's address for log lines, such as `http://127.0.0.1:4318/v1/logs`.
    pub otlp_logs: Option<String>,
    /// How often metrics are sent.
    #[setting(default = "15s", range = 100 * MS..=HOUR)]
    pub metrics_every: Duration,
    /// With `link`, a delivery starts a trace that links to the producer's span. With `child`, it
    /// joins the producer's trace.
    pub relation: SpanRelation,
    /// Sets `messaging.system` of each span to the sink's broker, as OpenTelemetry's conventions
    /// ask, instead of `postrider`.
    pub broker_as_system: bool,
    /// Allows `http://` to a collector on a host other than loopback.
    pub(super) allow_plain: bool,
    /// The service's name in traces, metrics and logs.
    #[setting(default = "postrider")]
    pub service_name: String,
    /// The fraction of new traces to record, from 0 to 1.
    #[setting(default = "1.0")]
    pub sample: f64,
}

/// Checks a log level or a list of directives. Without this check, `EnvFilter` would read an
/// unknown word as a module's name, and silence all other modules.
///
/// # Errors
/// A message that says what is wrong and what to write.
pub fn check_level(text: &str) -> Result<(), Error> {
    const LEVELS: &[&str] = &["off", "error", "warn", "info", "debug", "trace"];
    let remedy = "use error, warn, info, debug or trace, or directives such as \
         info,postrider_relay=debug";
    for part in text.split(',').map(str::trim).filter(|part| !part.contains(['=', '['])) {
        if !LEVELS.contains(&part.to_ascii_lowercase().as_str()) {
            let meant = ask_if_meant(part, LEVELS.iter().copied());
            let remedy = if meant.is_empty() { remedy } else { &format!("{meant}; {remedy}") };
            return Err(
                Error::permanent(format!("{part:?} is not a log level")).with_remedy(remedy)
            );
        }
    }
    let parsed = EnvFilter::builder().parse(text);
    parsed.map(drop).map_err(|error| {
        Error::permanent(format!("{text:?} is not a log level: {error}")).with_remedy(remedy)
    })
}
