//! [`Config`], and the rules between its values.
//!
//! Invariant: only `build` makes a `Config`, and it reports every rule that is broken.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use postrider_adapter::{Kinds, OpenSource, Opening, SinkAdapter, SourceAdapter};
use postrider_core::safety::{ACCEPT_KEY, check_accept};
use postrider_core::{Code, ConsumerName, Error, GroupName, Notice, SchemaOnOpen, Sink, Step};
use postrider_relay::{SinkOptions, SystemClock};
use postrider_serve::ReaderConfig;
use postrider_settings::units::{format_duration, to_millis};
use postrider_settings::{
    Place, Problem, Problems, Reader, Section, Settings, SinkContext, Value, advise,
};
use postrider_transport::check_plain_text;

use super::admin::AdminConfig;
use super::clients::build_shared;
use super::member::Member;
use super::rules::read_rules;
use super::sections::{
    DeliveryConfig, ListenConfig, LogConfig, RelayConfig, TraceConfig, check_level,
};
use super::serve::ServeSettings;
use super::typed::{normalize_level, parse_start};
use crate::error::Usage;
use crate::reason::quote_word;

/// A whole configuration.
#[derive(Clone)]
pub struct Config {
    /// The path of the configuration file, for messages.
    pub file: PathBuf,
    /// The kinds of sources and sinks that the file may name.
    pub kinds: Kinds,
    /// `[source]`.
    pub source: SourceSection,
    /// Each `[[sink]]`.
    pub sinks: Vec<SinkConfig>,
    /// `group` of `[relay]`, checked.
    pub group: GroupName,
    /// `[relay]`.
    pub relay: RelayConfig,
    /// `[admin]`.
    pub admin: AdminConfig,
    /// `[log]`.
    pub log: LogConfig,
    /// `[trace]`.
    pub trace: TraceConfig,
    /// The sections `[relay]`, `[admin]`, `[log]` and `[trace]`, in that order.
    pub fixed: [Section; 4],
    /// `[serve]`.
    pub serve: Option<ServeSettings>,
    /// The numbers of the file's lines at which a value with `env:`, `file:` or `${NAME}` starts.
    /// Such a value may be a secret, so it is hidden from output.
    pub references: BTreeSet<usize>,
    /// A notice for each setting that is allowed but insecure or probably a mistake, such as a
    /// password in the file. [`list_weak_settings`](Self::list_weak_settings) adds the notices of
    /// the source's adapter.
    pub weak: Vec<Notice>,
    pub(super) origin: Origin,
    /// Whether the sinks share their broker clients with the sinks of other routes.
    pub(super) shares_clients: bool,
}

/// What a configuration was read from: a whole file, one `[[route]]`, or a fleet's template for one
/// member.
#[derive(Clone)]
pub(super) enum Origin {
    File,
    Route,
    Member(Member),
}

/// A section, and the adapter that its `kind` selects.
#[derive(Clone)]
pub struct AdapterSection<A> {
    /// The value of `kind`.
    pub kind: &'static str,
    /// The adapter of that kind.
    pub adapter: A,
    /// The section's values, without `kind`.
    pub section: Section,
    /// Each table that is nested in the section, such as a `[[source.table]]`, with its location in
    /// the file.
    pub nested: Vec<Section>,
    /// In a fleet, the settings whose values differ from member to member.
    pub(super) varying: Vec<&'static str>,
}

pub(crate) type SourceSection = AdapterSection<&'static dyn SourceAdapter>;
pub(super) type SinkSection = AdapterSection<&'static dyn SinkAdapter>;

impl Config {
    /// Connects to the source, checks or migrates its tables, and finds this file's sinks there.
    pub async fn open(&self, schema: SchemaOnOpen) -> Result<OpenSource, Error> {
        let AdapterSection { adapter, section, .. } = &self.source;
        let (clock, shown) = (Arc::new(SystemClock), adapter.describe(section));
        let opened = adapter.open(Opening { section, schema, clock, shown }).await?.with_names();
        let wanted = match opened.store.read_wanted().await {
            Err(error) if error.is_retryable() => return Err(error),
            // A reader's login may not read the record, and the doctor must open a damaged one.
            // Whatever depends on the record reads it again, and reports the error.
            read => read.unwrap_or_default(),
        };
        opened.store.names.pin(wanted.bind(self.mark_sinks()), None);
        opened.store.names.learn(&wanted);
        Ok(opened)
    }
}

impl SourceSection {
    /// Returns a hash that is equal for sources on the same outbox. Returns `None` if an `env:` or
    /// `file:` value was not looked up.
    pub(crate) fn identify(&self) -> Option<u64> {
        let Self { adapter, section, .. } = self;
        let mut hasher = DefaultHasher::new();
        let location =
            adapter.locate(section).map(|at| (fold_server(&at.server), at.database, at.outbox));
        (adapter.has_outbox(), &location).hash(&mut hasher);
        // Without a location, the settings identify the outbox, except for the credentials.
        for (key, value) in section.list_values() {
            match value {
                _ if location.is_some() || ["key", "password"].contains(&key.name) => {}
                Value::Text(text) => text.hash(&mut hasher),
                Value::Secret(secret) => secret.expose().hash(&mut hasher),
                _ => {}
            }
        }
        section.unresolved.is_empty().then(|| hasher.finish())
    }
}

/// Normalises a server's addresses, so that different spellings compare equal. It does not use DNS.
fn fold_server(server: &str) -> BTreeSet<String> {
    let fold = |address: &str| {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        match host.trim_matches(['[', ']', '.']) {
            "127.0.0.1" | "::1" => format!("localhost:{port}"),
            host => format!("{}:{port}", host.to_ascii_lowercase()),
        }
    };
    server.split(',').map(fold).collect()
}

/// One `[[sink]]`.
#[derive(Clone)]
pub struct SinkConfig {
    /// The relay's options for the sink.
    pub options: SinkOptions,
    /// The sink's kind and its settings.
    pub chosen: SinkSection,
}

impl SinkConfig {
    /// Builds the sink for an examination, without connecting. The setting that lets `Sink::check`
    /// create a missing topic or queue is turned off.
    ///
    /// # Errors
    /// When the sink's settings are invalid.
    pub fn build_passive(&self) -> Result<Arc<dyn Sink>, Error> {
        let AdapterSection { adapter, section, .. } = &self.chosen;
        // Build the sink as written first, so that a mistake in the real settings is still
        // reported.
        let as_written = adapter.build(section, self.make_context())?;
        let Some(key) = adapter.creating_key() else { return Ok(as_written) };
        adapter.build(&section.clone().without(key), self.make_context())
    }

    /// Returns the codes of the unsafe set-ups that a sink of this kind can find.
    pub fn list_risks(&self) -> Vec<&'static Code> {
        let all = self.chosen.adapter.declared().codes.concat();
        all.into_iter().filter(|code| code.step == Step::Safety).collect()
    }

    /// Returns the value of the setting `accept`.
    pub fn list_accepted(&self) -> Vec<String> {
        self.chosen.section.find(ACCEPT_KEY).unwrap_or_default()
    }

    /// Turns an error of the sink's settings into a problem at the right line of the file.
    pub fn locate(&self, error: &Error) -> Problem {
        self.chosen.section.locate(error)
    }

    fn make_context(&self) -> SinkContext {
        SinkContext { clock: Arc::new(SystemClock), retry: self.options.retry.clone() }
    }
}

/// A sink that was built, with the relay's options for it.
pub type OpenSink = (SinkOptions, Arc<dyn Sink>);

impl Config {
    /// Returns the name of the route or member. A file's single route has a name only if the
    /// program has given it one.
    pub fn route(&self) -> Option<&str> {
        self.member().map(Member::name).or(self.source.section.route())
    }

    /// Returns whether this is a file's single route, rather than a `[[route]]` or a member.
    pub(crate) fn is_single(&self) -> bool {
        matches!(self.origin, Origin::File)
    }

    /// Returns the fleet's member, if this is a member's configuration.
    pub fn member(&self) -> Option<&Member> {
        if let Origin::Member(member) = &self.origin { Some(member) } else { None }
    }

    /// Returns the flag that limits a command to this route or member, with a space before it. It
    /// is empty for a file's single route. Every remedy that is built for one database ends its
    /// command with it.
    pub fn format_selection(&self) -> String {
        match (&self.origin, self.route()) {
            (Origin::Route, Some(name)) => format!(" --route {name}"),
            (Origin::Member(_), Some(name)) => format!(" --member {name}"),
            (Origin::File, _) | (_, None) => String::new(),
        }
    }

    /// Makes this the configuration of a route or a member, and tells the source which flag its
    /// remedies need. The sinks keep its event ids apart: two databases may hold the same id, and a
    /// broker would drop the second event as a duplicate.
    pub(super) fn set_origin(&mut self, origin: Origin, name: &str, shares_clients: bool) {
        (self.origin, self.shares_clients) = (origin, shares_clients);
        self.source.section.set_selection(self.format_selection());
        self.sinks.iter_mut().for_each(|sink| sink.chosen.section.set_member(name));
    }

    /// Names the route of a file that has only one. A `[[route]]` or a member keeps its name,
    /// because its sinks use that name in their producer names at the broker.
    pub(crate) fn set_route(&mut self, name: Option<&str>) {
        if !self.is_single() {
            return;
        }
        self.source.section.set_route(name);
        for sink in &mut self.sinks {
            match name {
                Some(name) if self.relay.separate_ids => sink.chosen.section.set_member(name),
                _ => sink.chosen.section.set_route(name),
            }
        }
        self.serve.iter_mut().for_each(|serve| serve.feed.route = name.map(str::to_owned));
    }

    /// Returns one sentence for each setting that is allowed but insecure or probably a mistake,
    /// such as a password in the file. Each sentence has the remedy.
    pub fn list_weak_settings(&self) -> Vec<Notice> {
        let AdapterSection { adapter, section, .. } = &self.source;
        let of_source = adapter.list_weak_settings(section).into_iter();
        let prefix = format!("{}.", section.name);
        of_source.map(|notice| notice.prefixed(&prefix)).chain(self.weak.clone()).collect()
    }

    /// Builds every sink without connecting.
    ///
    /// # Errors
    /// All problems of all sinks.
    pub fn build_sinks(&self) -> Result<Vec<OpenSink>, Problems> {
        let mut problems = Vec::new();
        let mut sinks = Vec::new();
        for config in &self.sinks {
            let AdapterSection { kind, adapter, section, .. } = &config.chosen;
            // Members that write to the same file must share its writer, even with
            // `share_clients = false`.
            let is_file = self.member().is_some() && section.place_of("path").is_some();
            let built = if self.shares_clients || is_file {
                build_shared(kind, *adapter, section, config.make_context())
            } else {
                adapter.build(section, config.make_context())
            };
            match built {
                Ok(sink) => sinks.push((config.options.clone(), sink)),
                Err(error) => problems.push(config.locate(&error)),
            }
        }
        Problems::check(&self.file, problems).map(|()| sinks)
    }

    /// Returns the sink with this name.
    pub(crate) fn find_sink(&self, name: &ConsumerName) -> Option<&SinkConfig> {
        self.sinks.iter().find(|sink| sink.options.name == *name)
    }

    /// Lets the source's adapter check its settings, unless an `env:` or `file:` value was not
    /// looked up.
    pub(super) fn check_source(&self, reader: &mut Reader<'_>) {
        let AdapterSection { adapter, section, nested, .. } = &self.source;
        if !section.unresolved.is_empty() {
            return;
        }
        let Err(error) = adapter.check(section) else { return };
        reader.problems.push(section.locate_among(nested, &error));
    }

    /// Refuses `what`, such as a command, if the source keeps no events.
    pub fn require_outbox(&self, what: &str) -> Result<(), Usage> {
        if self.source.adapter.has_outbox() {
            return Ok(());
        }
        Err(Usage(format!(
            "{what} needs an outbox, but kind = {:?} stores no events; postrider status shows \
             each sink's progress, and postrider snapshot sends a table's rows again",
            self.source.kind
        )))
    }

    /// Returns a problem if `[serve]` needs something that this source does not support.
    pub(super) fn check_serve(&self) -> Option<Problem> {
        let ServeSettings { sections, .. } = self.serve.as_ref()?;
        let error = self.source.adapter.check_serve(&self.source.section).err()?;
        let Section { place, name, .. } = &sections[0];
        Some(Problem { place: *place, key: name.clone(), text: error.to_notice() })
    }

    /// Returns whether a sink or a reader of the feed has this consumer name.
    pub fn has_consumer(&self, name: &ConsumerName) -> bool {
        self.find_sink(name).is_some() || self.list_readers().contains(name)
    }

    /// Lists the consumers of the feed's readers that retention waits for.
    pub fn list_readers(&self) -> Vec<ConsumerName> {
        let readers = self.serve.iter().flat_map(|serve| &serve.feed.readers);
        readers.filter_map(ReaderConfig::consumer).collect()
    }

    /// Returns whether a consumer is a reader of the feed, in this file or in another.
    pub fn is_reader(&self, name: &ConsumerName) -> bool {
        ReaderConfig::is_consumer(name) && self.find_sink(name).is_none()
    }

    /// Returns whether this file shows that a consumer is no longer used. A file without `[serve]`
    /// says nothing about readers, because `postrider serve` may have a file of its own.
    pub(crate) fn is_stray(&self, name: &ConsumerName) -> bool {
        if !self.is_reader(name) {
            return !self.has_consumer(name);
        }
        let own = name.as_str().strip_prefix(ReaderConfig::CONSUMER_PREFIX);
        // An empty name is an `env:` or `file:` value that was not looked up.
        let may_be = |reader: &ReaderConfig| reader.name.is_empty() || own == Some(&*reader.name);
        self.serve.as_ref().is_some_and(|serve| !serve.feed.readers.iter().any(may_be))
    }

    /// Finds the sinks that would share their checkpoints with a reader of the feed.
    pub(crate) fn check_consumer_names(&self) -> Vec<Problem> {
        let text = advise(
            "a reader of [serve] keeps its cursor under this name, so each would skip the other's \
             events",
            "rename the reader",
        );
        let readers = self.list_readers();
        let shared = self.sinks.iter().filter(|sink| readers.contains(&sink.options.name));
        shared.map(|sink| sink.chosen.section.refuse("name", text.clone())).collect()
    }

    /// Finds the sinks that can't be fed from this source, or can't run beside an earlier sink.
    pub(super) fn check_sinks(&self) -> Vec<Problem> {
        let partitions = self.source.section.find("partitions").unwrap_or(1);
        let mut problems = Vec::new();
        for (index, SinkConfig { options, chosen, .. }) in self.sinks.iter().enumerate() {
            let AdapterSection { kind, adapter, section, .. } = chosen;
            let from = section.place_of("from").map(|_| &options.from);
            if let Err(error) = self.source.adapter.check_start(from) {
                problems.push(section.refuse("from", error.to_notice()));
            }
            if section.place_of("registry_url").is_some()
                && let Some(envelope) = self.source.section.find::<String>("envelope")
                && ["debezium", "flat"].contains(&envelope.as_str())
            {
                let text = advise(
                    format!(
                        "with envelope = {envelope:?}, keys would stay JSON, which the registry's \
                         clients cannot read"
                    ),
                    format!("set envelope = \"{envelope}_schemas\" in [source]"),
                );
                problems.push(section.refuse("registry_url", text));
            }
            let beside = self.sinks[..index]
                .iter()
                .filter(|other| other.chosen.kind == *kind)
                .try_for_each(|other| adapter.check_beside(section, &other.chosen.section));
            for result in [adapter.check_partitions(partitions), beside] {
                problems.extend(result.err().map(|error| section.locate(&error)));
            }
        }
        problems
    }
}

/// The sections that the parser could read.
pub(super) struct ParsedSections {
    pub(super) file: PathBuf,
    pub(super) kinds: Kinds,
    pub(super) source: Option<SourceSection>,
    pub(super) sinks: Vec<SinkSection>,
    /// The sections that have no `kind`, in the order of `list_fixed_sections`.
    pub(super) fixed: [Section; 4],
    /// `[serve]`, followed by its readers. Empty if the file has no `[serve]`.
    pub(super) serve: Vec<Section>,
    pub(super) weak: Vec<Notice>,
    pub(super) references: BTreeSet<usize>,
}

/// Builds a configuration, and reports each broken rule to `reader`. Returns `None` only after a
/// problem was reported.
pub(super) fn build(mut parts: ParsedSections, reader: &mut Reader<'_>) -> Option<Config> {
    set_relay_defaults(&mut parts);
    let [relay_section, admin, log_section, trace] = &parts.fixed;
    let relay = read_relay(reader, relay_section);
    let group = accept(reader, relay_section, "group", GroupName::new(relay.group.as_str()));
    let admin = AdminConfig::new(ListenConfig::read(admin))
        .map_err(|error| reader.problems.push(admin.locate(&error)));
    let mut log = LogConfig::read(log_section);
    log.level = normalize_level(&log.level);
    accept(reader, log_section, "level", check_level(&log.level));
    let trace = read_trace(reader, trace);
    let mut sinks = Vec::new();
    for chosen in parts.sinks {
        if let Some(options) = read_sink(reader, &chosen, &sinks) {
            let sink = SinkConfig { options, chosen };
            let checked = check_accept(&sink.list_accepted(), &sink.list_risks());
            reader.problems.extend(checked.err().map(|error| sink.locate(&error)));
            sinks.push(sink);
        }
    }
    let serve = ServeSettings::new(parts.serve, relay.retention, reader);
    Some(Config {
        file: parts.file,
        kinds: parts.kinds,
        source: parts.source?,
        sinks,
        group: group?,
        relay,
        admin: admin.ok()?,
        log,
        trace,
        fixed: parts.fixed,
        serve,
        references: parts.references,
        weak: parts.weak,
        origin: Origin::File,
        shares_clients: false,
    })
}

fn check_collector(key: &'static str, url: &str, allow_plain: bool) -> Result<(), Error> {
    let refuse = |text| Error::for_setting(key, text);
    if cfg!(not(feature = "otlp")) {
        return Err(refuse("OTLP is not in this build").with_remedy("build with --features otlp"));
    }
    let url: Uri = url.parse().unwrap_or_default();
    let path = key.strip_prefix("otlp_").unwrap_or("traces");
    let remedy = format!("use https://HOST:4318/v1/{path}");
    match url.scheme_str().zip(url.host()) {
        Some(("https", _)) => Ok(()),
        Some(("http", host)) => check_plain_text(key, host, allow_plain, "use https://")
            .map_err(|error| error.with_key(key)),
        _ => Err(refuse("is not an HTTP URL").with_remedy(remedy)),
    }
}

/// Returns the value, or reports the error at the line of the setting `key`.
fn accept<T>(
    reader: &mut Reader<'_>,
    section: &Section,
    key: &str,
    result: Result<T, Error>,
) -> Option<T> {
    result.map_err(|error| reader.problems.push(section.refuse(key, error.to_notice()))).ok()
}

/// Reports that two settings conflict, at the line of `key`, or of `other` if the file does not
/// set `key`.
fn refuse_pair(reader: &mut Reader<'_>, section: &Section, [key, other]: [&str; 2], text: Notice) {
    if section.unresolved.iter().any(|name| [key, other].contains(name)) {
        return;
    }
    let place = section.place_of(key).or(section.place_of(other));
    reader.problems.push(Problem { place, ..section.refuse(key, text) });
}

/// Gives the settings of `[relay]` that the file leaves out the defaults of the source's kind.
fn set_relay_defaults(parts: &mut ParsedSections) {
    let Some(source) = &parts.source else { return };
    let [relay, ..] = &mut parts.fixed;
    // A rarer checkpoint would not fit into a very short lease, and the file would be refused.
    let is_short = RelayConfig::read(relay).lease_ttl < Duration::from_secs(2);
    for &(key, text) in source.adapter.list_relay_defaults() {
        if let Some(place) = source.section.place
            && !(is_short && key == "checkpoint_every")
            && !relay.unresolved.contains(&key)
        {
            set_default(relay, key, text.to_owned(), place);
        }
    }
}

/// Gives a setting a default of the source's kind, which is at `place`, unless the file sets it.
pub(super) fn set_default(section: &mut Section, name: &str, text: String, place: Place) {
    let key = section.list_values().map(|(key, _)| key).find(|key| key.name == name);
    if let Some(key) = key
        && section.place_of(name).is_none()
    {
        section.set(key, text.into(), place).expect("a kind's default fits its key");
    }
}

fn read_relay(reader: &mut Reader<'_>, section: &Section) -> RelayConfig {
    let relay = RelayConfig::read(section);
    if relay.checkpoint_every >= relay.lease_ttl {
        let text = format!(
            "{} must be shorter than lease_ttl ({}); otherwise a failover repeats too many \
             events",
            format_duration(relay.checkpoint_every),
            format_duration(relay.lease_ttl)
        );
        refuse_pair(reader, section, ["checkpoint_every", "lease_ttl"], text.into());
    }
    relay
}

fn read_trace(reader: &mut Reader<'_>, section: &Section) -> TraceConfig {
    let trace = TraceConfig::read(section);
    for (key, url) in [
        ("otlp", &trace.otlp),
        ("otlp_metrics", &trace.otlp_metrics),
        ("otlp_logs", &trace.otlp_logs),
    ] {
        if let Some(url) = url
            && let Err(error) = check_collector(key, url, trace.allow_plain)
        {
            reader.problems.push(section.locate(&error));
        }
    }
    trace
}

fn read_sink(
    reader: &mut Reader<'_>,
    chosen: &SinkSection,
    earlier: &[SinkConfig],
) -> Option<SinkOptions> {
    let section = &chosen.section;
    let delivery = DeliveryConfig::read(section);
    check_delays(reader, section, &delivery);
    check_timeout(reader, section, delivery.publish_timeout);
    let (filter, rate) = read_rules(delivery.rules, section, &mut reader.problems);
    let from = accept(reader, section, "from", parse_start(&delivery.from));
    let name = delivery.name.as_deref().unwrap_or(chosen.kind);
    let is_known = |section: &Section| !section.unresolved.contains(&"name");
    let mut known = earlier.iter().filter(|one| is_known(section) && is_known(&one.chosen.section));
    if let Some(other) = known.find(|other| other.options.name.as_str() == name) {
        let other = &other.chosen.section;
        let text = advise(
            format!(
                "{name:?} is also the name of {} (line {})",
                other.name,
                other.place.map_or(1, |place| place.line)
            ),
            format!(
                "give the new sink a unique name, and keep the other's, because its checkpoints \
                 belong to it; to change that name too, first run postrider consumers rename {} \
                 NEW_NAME",
                quote_word(name)
            ),
        );
        reader.problems.push(section.refuse("name", text));
    }
    let mut options = SinkOptions::new(accept(reader, section, "name", ConsumerName::new(name))?);
    options.from = from?;
    options.retry.base_delay = delivery.base_delay;
    options.retry.max_delay = delivery.max_delay;
    options.retry.max_attempts = delivery.max_attempts;
    options.retry.on_failure = delivery.on_failure;
    options.publish_timeout = delivery.publish_timeout;
    options.budget_bytes = delivery.budget;
    options.filter = filter;
    options.rate = rate;
    Some(options)
}

/// Checks the sink's `timeout`. A publish keeps sending for a third of `publish_timeout`, which
/// leaves two thirds for the last answer. The relay ignores a later answer.
fn check_timeout(reader: &mut Reader<'_>, section: &Section, publish_timeout: Duration) {
    let most = publish_timeout * 2 / 3;
    let timeout = section.find::<Duration>("timeout");
    let Some(timeout) = timeout.filter(|timeout| *timeout > most) else { return };
    let text = advise(
        format!(
            "{} is too close to publish_timeout ({}), which can cause duplicates",
            format_duration(timeout),
            format_duration(publish_timeout)
        ),
        format!(
            "lower `timeout` to \"{}\" or less, or set publish_timeout = \"{}\"",
            format_duration(most),
            format_duration(Duration::from_millis((to_millis(timeout) * 3).div_ceil(2)))
        ),
    );
    refuse_pair(reader, section, ["timeout", "publish_timeout"], text);
}

fn check_delays(reader: &mut Reader<'_>, section: &Section, delivery: &DeliveryConfig) {
    if delivery.base_delay > delivery.max_delay {
        let text = advise(
            format!(
                "{} is longer than max_delay ({})",
                format_duration(delivery.base_delay),
                format_duration(delivery.max_delay)
            ),
            "shorten it or raise max_delay",
        );
        refuse_pair(reader, section, ["base_delay", "max_delay"], text);
    }
}
