//! What a route, the doctor and the probe need to know about this sink.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    AddressForm, Checklist, CodeGroups, Declare, Outcome, Preview, ScratchSettings, SharedParts,
    SinkAdapter, SinkProfile, TlsEndpoint, TlsPreamble, keep_names, skip_varying_destination,
};
use postrider_core::safety::is_refused;
use postrider_core::{
    Error, EventId, EventType, Key, NewEvent, Notice, Record, Result, Sink, Step, Topic,
};
use postrider_settings::{Section, Settings, SinkContext};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::codes;
use crate::config::NatsConfig;
use crate::connect::Connection;
use crate::error::{INSUFFICIENT_RESOURCES, RequestError, STREAM_NOT_FOUND};
use crate::inspect;
use crate::sink::Nats;
use crate::subjects::widen_template;

// Codes from the server's list, with which it refuses a number of replicas.
const NO_SUITABLE_PEERS: u64 = 10_005;
const REPLICAS_NOT_SUPPORTED: u64 = 10_074;

/// `kind = "nats"`.
pub struct NatsKind;

impl Declare for NatsKind {
    type Settings = NatsConfig;
    const CODES: CodeGroups =
        &[codes::NETWORK, codes::LOGINS, codes::REMOTE_SINKS, codes::BROKERS, codes::NATS];
}

#[async_trait]
impl SinkAdapter for NatsKind {
    fn profile(&self) -> SinkProfile {
        let profile = SinkProfile::new("nats", "servers", &[AddressForm::Scheme(&["nats", "tls"])]);
        SinkProfile { has_token_in_login: true, list_defaults: keep_names, ..profile }
    }

    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        self.build_shared(section, context, &mut SharedParts::default())
    }

    fn list_unshared_keys(&self, _: &Section) -> Option<&'static [&'static str]> {
        Some(&["subject", "stream", "source", "headers", "body"])
    }

    fn build_shared(
        &self,
        section: &Section,
        context: SinkContext,
        parts: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        let mut sink = Nats::new(&NatsConfig::read(section).retry(context.retry))?;
        sink.member = section.member().map(str::to_owned);
        parts.share("connection", &mut sink.connection);
        parts.share("announced", &mut sink.announced);
        Ok(Arc::new(sink))
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        let mut sink = Nats::new(&NatsConfig::read(section))?;
        sink.member = section.member().map(str::to_owned);
        // A connected sink sends no `Nats-Expected-Stream` for a subject that its stream takes.
        sink.stream = None;
        let mut text = String::new();
        let (subject, body) = sink.encode(record, &mut text)?;
        let pairs = text.lines().filter_map(|line| line.split_once(": "));
        let headers = pairs.map(|(name, value)| (name.into(), value.into())).collect();
        Ok(Preview { properties: vec![("subject", subject)], headers, body: Some(body.into()) })
    }

    async fn create_missing(&self, section: &Section, topics: &[Topic]) -> Result<Vec<String>> {
        let config = NatsConfig::read(section);
        let Some(name) = &config.stream else {
            return Err(Error::permanent("the stream has no name").with_remedy("set `stream`"));
        };
        let connection = connect(section).await?;
        let failed =
            |cause| Error::transient(format!("create the stream {name}")).with_source(cause);
        match connection.describe_stream(name).await {
            Ok(info) => {
                let subjects = info.config.subjects.join(", ");
                return Ok(vec![format!(
                    "the stream {name} exists, and was not changed; it takes {subjects}"
                )]);
            }
            Err(RequestError::Refused(error)) if error.code == STREAM_NOT_FOUND => {}
            Err(cause) => return Err(failed(cause)),
        }
        let mut subjects = list_filters(&config, topics)?;
        // A stream without the member's name serves the whole fleet.
        if let Some(member) =
            section.member().filter(|member| !name.starts_with(member) && !name.ends_with(member))
        {
            for subject in &mut subjects {
                *subject = subject.replacen(&format!(".{member}."), ".*.", 1);
            }
        }
        // The server's default of two minutes is shorter than the relay's retries.
        let window_ns = 10 * 60 * 1_000_000_000_u64;
        let request = json!({ "name": name, "subjects": subjects, "duplicate_window": window_ns });
        let replicas = create_stream(&connection, &config, name, request).await.map_err(failed)?;
        let replicas =
            if replicas == 1 { "one replica".into() } else { format!("{replicas} replicas") };
        let subjects = subjects.join(", ");
        Ok(vec![format!("created the stream {name} for {subjects}, with {replicas} and no limits")])
    }

    fn describe_dropping(&self, _: &Section) -> Option<String> {
        Some("NATS drops events that the stream got within its duplicate window".to_owned())
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        let NatsConfig { stream, subject, .. } = NatsConfig::read(section);
        if skip_varying_destination(checklist, &stream.unwrap_or(subject)).is_some() {
            let reason = "set `stream`, so that the doctor can check the stream";
            checklist.skip(codes::NATS_NO_ACK, reason);
            checklist.finish(Step::Advice, &Outcome::Skipped(reason.to_owned()));
        }
        true
    }

    async fn examine_topics(&self, section: &Section, topics: &[Topic]) -> Result<Vec<Notice>> {
        if topics.is_empty() {
            return Ok(Vec::new());
        }
        let config = NatsConfig::read(section);
        let mut filters =
            Vec::from_iter(fill_topics(&config, topics)?.iter().map(|it| widen_template(it)));
        filters.sort();
        filters.dedup();
        let connection = connect(section).await?;
        let mut notices = Vec::new();
        for filter in filters {
            let names = match &config.stream {
                Some(name) => vec![name.clone()],
                // This filter would match the streams of every application.
                None if filter.split('.').all(|token| matches!(token, "*" | ">")) => continue,
                None => match inspect::search_streams(&connection, &filter).await {
                    Ok(names) => names,
                    Err(error) => return inspect::note_denial(Err(error)),
                },
            };
            for name in names {
                for notice in inspect::examine_if_visible(&connection, &name, &filter).await? {
                    if !notices.contains(&notice) {
                        notices.push(notice);
                    }
                }
            }
        }
        Ok(notices)
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        let is_first = NatsConfig::read(section).tls_first;
        let preamble = if is_first { TlsPreamble::None } else { TlsPreamble::Line };
        TlsEndpoint::list(section, "tls", 4222, preamble)
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        ["subject", "stream"].iter().filter_map(|key| section.find(key)).collect()
    }

    fn plan_own_probe(&self, _: &Section, name: &str) -> Result<Option<ScratchSettings>> {
        Ok(Some(ScratchSettings::new(&[("subject", name), ("stream", name)], &[])))
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        Ok(ScratchSettings::new(&[("subject", to)], &["stream"]).remaining_in("nats", to))
    }

    async fn find_real_stream(
        &self,
        section: &Section,
        real: &[Section],
    ) -> Result<Option<String>> {
        let connection = connect(section).await?;
        let mut streams = Vec::new();
        for config in real.iter().map(NatsConfig::read) {
            match (config.stream, to_filter(&config.subject)) {
                (Some(stream), _) => streams.push(stream),
                (None, Some(filter)) => streams.extend(list_streams(&connection, &filter).await?),
                (None, None) => {}
            }
        }
        let matches = list_streams(&connection, &NatsConfig::read(section).subject).await?;
        Ok(matches.into_iter().find(|name| streams.contains(name)))
    }

    async fn create_destination(&self, section: &Section, name: &str) -> Result<()> {
        let request = json!({ "name": name, "subjects": [name] });
        let connection = connect(section).await?;
        let answer = create_stream(&connection, &NatsConfig::read(section), name, request).await;
        answer.map(drop).map_err(|cause| Error::transient("create a stream").with_source(cause))
    }

    async fn remove_destination(&self, section: &Section, name: &str) -> Result<()> {
        match connect(section).await?.call_api(&format!("STREAM.DELETE.{name}"), "".into()).await {
            Ok(IgnoredAny) => Ok(()),
            Err(RequestError::Refused(error)) if error.status == 404 => Ok(()),
            Err(cause) => Err(Error::transient("delete the stream").with_source(cause)),
        }
    }
}

async fn connect(section: &Section) -> Result<Arc<Connection>> {
    Nats::new(&NatsConfig::read(section))?.ensure_connection().await
}

/// Creates a stream that is safe for events, and returns its number of replicas.
async fn create_stream(
    connection: &Connection,
    config: &NatsConfig,
    name: &str,
    mut request: Value,
) -> Result<u32, RequestError> {
    // A limit that is added later then makes events wait.
    request["discard"] = "new".into();
    let operation = format!("STREAM.CREATE.{name}");
    let mut replicas = 3;
    loop {
        request["num_replicas"] = replicas.into();
        let answer =
            connection.call_api::<IgnoredAny>(&operation, request.to_string().into()).await;
        let refusal = match answer {
            Err(RequestError::Refused(refusal)) => refusal,
            answer => return answer.map(|_| replicas),
        };
        replicas = match (replicas, refusal.code) {
            (3, REPLICAS_NOT_SUPPORTED) => 1,
            (3, NO_SUITABLE_PEERS | INSUFFICIENT_RESOURCES) => 2,
            (2.., _) if !is_refused(codes::NATS_REPLICAS, &config.accept) => 1,
            _ => return Err(RequestError::Refused(refusal)),
        };
    }
}

/// Returns the sink's subject for each topic, with the other placeholders left in.
fn fill_topics(config: &NatsConfig, topics: &[Topic]) -> Result<Vec<String>> {
    let escaper = Nats::new(&config.clone().subject("{topic}"))?;
    let mut subjects = Vec::new();
    for topic in topics {
        let event = NewEvent::builder(Key::new("k")?, topic.clone(), EventType::new("t")?);
        let event = event.build()?.identified(|| EventId::from_uuid(uuid::Uuid::nil()));
        subjects.push(config.subject.replace("{topic}", &escaper.render_subject(&event)?));
    }
    Ok(subjects)
}

/// Converts a subject template into a filter that matches all its subjects. Returns `None` if the
/// first token has a placeholder, because that filter would match every stream.
fn to_filter(subject: &str) -> Option<String> {
    match subject.split_once('{') {
        Some((fixed, _)) => fixed.rsplit_once('.').map(|(tokens, _)| format!("{tokens}.>")),
        None => Some(subject.to_owned()),
    }
}

/// Returns the subjects of a new stream. They depend on `topics` only if the sink's subject has no
/// fixed first token.
fn list_filters(config: &NatsConfig, topics: &[Topic]) -> Result<Vec<String>> {
    let subjects = fill_topics(config, topics)?;
    let mut filters = Vec::from_iter(subjects.iter().filter_map(|subject| to_filter(subject)));
    // NATS refuses a stream whose subjects overlap.
    filters.sort();
    filters.dedup();
    let all = filters.clone();
    let covers =
        |wide: &str, one: &str| wide.strip_suffix('>').is_some_and(|it| one.starts_with(it));
    filters.retain(|one| !all.iter().any(|wide| wide != one && covers(wide, one)));
    match to_filter(&config.subject) {
        Some(filter) => Ok(vec![filter]),
        None if !filters.is_empty() => Ok(filters),
        None => Err(Error::permanent("the stream's subjects depend on the events").with_remedy(
            "name the topics with --topic, or begin `subject` with a word: \"events.{topic}\"",
        )),
    }
}

/// Returns the streams whose subjects overlap `filter`.
async fn list_streams(connection: &Connection, filter: &str) -> Result<Vec<String>> {
    let answer = connection.list_streams(filter).await;
    answer.map_err(|cause| Error::transient("list streams").with_source(cause))
}
