//! Finds the settings with which a stream loses events that it has acknowledged.

use bytes::Bytes;
use postrider_core::Notice;

use crate::codes;
use crate::connect::Connection;
use crate::error::RequestError;
use crate::jetstream::{ConsumerList, StreamConfig, StreamInfo};
use crate::subjects::has_overlap;

/// The most consumers whose filters are read. The answer takes about a kilobyte for each, and must
/// stay far below the limit for a message.
const MAX_CONSUMERS: usize = 128;
const CREATE_CONSUMERS: &str =
    "create durable consumers without an inactive_threshold, or set retention = limits";

/// What decides whether a stream keeps an event.
pub(crate) struct Durability {
    pub(crate) name: String,
    /// The stream's subjects, which may have wildcards.
    pub(crate) subjects: Vec<String>,
    /// The findings that concern every subject.
    pub(crate) findings: Vec<Notice>,
    /// The durable consumers' filters, if the stream is known to keep only what they match.
    pub(crate) interest: Option<Vec<String>>,
}

impl Durability {
    pub(crate) fn new(info: &StreamInfo) -> Self {
        let StreamConfig { name, subjects, .. } = &info.config;
        let findings = list_findings(info).into_iter().map(|notice| name_stream(notice, name));
        let findings = findings.collect();
        Self { name: name.clone(), subjects: subjects.clone(), findings, interest: None }
    }

    pub(crate) fn takes(&self, subject: &str) -> bool {
        self.subjects.iter().any(|pattern| has_overlap(pattern, subject))
    }

    /// Returns a finding if the stream takes subjects of this filter, and no consumer wants any.
    pub(crate) fn advise_on_interest(&self, filter: &str) -> Option<Notice> {
        let is_wanted = self.interest.as_ref()?.iter().any(|one| has_overlap(one, filter));
        if is_wanted || !self.takes(filter) {
            return None;
        }
        let notice = codes::NATS_RETENTION.notice(format!(
            "the stream has interest retention and no durable consumer for {filter}, so it \
             discards these events after confirming them"
        ));
        Some(name_stream(notice.with_remedy(CREATE_CONSUMERS), &self.name))
    }

    /// Returns all findings for the subjects of this filter.
    pub(crate) fn advise(&self, filter: &str) -> Vec<Notice> {
        self.findings.iter().cloned().chain(self.advise_on_interest(filter)).collect()
    }
}

/// Puts the stream's name before a finding.
pub(crate) fn name_stream(notice: Notice, stream: &str) -> Notice {
    notice.prefixed(&format!("NATS: stream {stream}: "))
}

/// Fetches the value of [`Durability::interest`].
pub(crate) async fn fetch_interest(
    connection: &Connection,
    name: &str,
    info: &StreamInfo,
) -> Result<Option<Vec<String>>, RequestError> {
    // After a transform, the consumers filter other subjects than those of the events.
    if info.config.retention != "interest"
        || info.config.subject_transform.is_some()
        || !(1..=MAX_CONSUMERS).contains(&info.state.consumer_count)
    {
        return Ok(None);
    }
    let operation = format!("CONSUMER.LIST.{name}");
    let list: ConsumerList = connection.call_api(&operation, Bytes::new()).await?;
    let mut filters = Vec::new();
    let consumers = list.consumers.into_iter().flatten().map(|consumer| consumer.config);
    // Any other consumer ends while its client is away, and takes its unread events along.
    for consumer in consumers.filter(|it| !it.durable_name.is_empty() && it.inactive_threshold == 0)
    {
        if consumer.filter_subject.is_empty() && consumer.filter_subjects.is_empty() {
            return Ok(None);
        }
        filters.push(consumer.filter_subject);
        filters.extend(consumer.filter_subjects);
    }
    // A consumer without a leader is not listed, and may be the one that wants an event.
    if list.missing.is_some_and(|names| !names.is_empty()) {
        return Err(RequestError::TimedOut);
    }
    filters.retain(|filter| !filter.is_empty());
    Ok(Some(filters))
}

fn list_findings(info: &StreamInfo) -> Vec<Notice> {
    let config = &info.config;
    let mut findings = advise_on_limits(config);
    // A work queue keeps a message until a consumer takes it, so it needs none yet.
    if config.retention == "interest" && info.state.consumer_count == 0 {
        let problem = "the stream has interest retention and no consumer, so it discards events \
                       after confirming them";
        findings.push(codes::NATS_RETENTION.notice(problem).with_remedy(CREATE_CONSUMERS));
    }
    if config.storage == "memory" {
        let problem = "the stream uses memory storage, so confirmed events are lost when the \
                       server stops";
        let remedy = "use file storage, in a new stream";
        findings.push(codes::NATS_STORAGE.notice(problem).with_remedy(remedy));
    }
    if config.persist_mode == "async" {
        let problem = "persist_mode is async: events are confirmed before they are stored, so a \
                       server crash can lose the latest ones";
        let remedy = "use the default mode, in a new stream";
        findings.push(codes::NATS_STORAGE.notice(problem).with_remedy(remedy));
    }
    // A single leaf node reports its own name as that of a cluster.
    let cluster = info.cluster.as_ref();
    let is_clustered =
        cluster.is_some_and(|it| it.name.as_ref().is_some_and(|name| *name != it.leader));
    if is_clustered && config.num_replicas == 1 {
        let problem = "num_replicas is 1, so one server of the cluster holds all events";
        findings.push(codes::NATS_REPLICAS.notice(problem).with_remedy("set num_replicas 3"));
    }
    findings
}

/// Returns a finding for each limit at which the stream drops its oldest events.
fn advise_on_limits(config: &StreamConfig) -> Vec<Notice> {
    let refuses = config.discard == "new";
    let per_subject = "remove this limit, or set discard = new and discard_new_per_subject = true \
                       to make a full subject wait";
    let refuses_per_subject = refuses && config.discard_new_per_subject;
    let limits = [
        ("max_msgs", config.max_msgs, refuses, "set discard = new"),
        ("max_bytes", config.max_bytes, refuses, "set discard = new"),
        ("max_msgs_per_subject", config.max_msgs_per_subject, refuses_per_subject, per_subject),
    ];
    let dropping = limits.into_iter().filter(|(_, limit, refuses, _)| *limit > 0 && !refuses);
    let to_notice = |(name, limit, _, remedy): (&str, i64, bool, &str)| {
        let problem = format!(
            "{name} is {limit}: above this limit the stream drops events that nobody has read"
        );
        codes::NATS_DISCARD.notice(problem).with_remedy(remedy)
    };
    dropping.map(to_notice).collect()
}

#[cfg(test)]
mod tests {
    use async_nats::jetstream::stream::{
        Config, DiscardPolicy, PersistenceMode, RetentionPolicy, StorageType,
    };
    use serde_json::{Value, json};

    use super::*;

    /// Converts through the JSON of NATS's own client, which checks our names of the fields.
    fn advise(config: Config, consumers: usize, cluster: &Value) -> Vec<Notice> {
        let state = json!({ "consumer_count": consumers });
        let info = json!({ "config": config, "state": state, "cluster": cluster });
        list_findings(&serde_json::from_value(info).expect("it can be decoded"))
    }

    fn good() -> Config {
        Config { name: "EVENTS".into(), discard: DiscardPolicy::New, ..Config::default() }
    }

    #[test]
    fn a_stream_that_drops_events_is_reported() {
        let old = Config { discard: DiscardPolicy::Old, ..good() };
        let interest = Config { retention: RetentionPolicy::Interest, ..good() };
        let per_subject = Config { max_messages_per_subject: 5, ..good() };
        for (config, consumers) in [
            (Config { max_messages: 9, max_bytes: 9, ..good() }, 0),
            (old.clone(), 0),
            (interest.clone(), 1),
            (Config { retention: RetentionPolicy::WorkQueue, ..good() }, 0),
            (Config { discard_new_per_subject: true, ..per_subject.clone() }, 0),
        ] {
            assert_eq!(advise(config, consumers, &Value::Null), []);
        }
        let queue = Config { retention: RetentionPolicy::WorkQueue, ..old.clone() };
        let async_mode = Some(PersistenceMode::Async);
        for (config, parts) in [
            (interest, ["no consumer", "set retention = limits"]),
            (Config { max_messages: 9, ..queue }, ["max_msgs is 9", "set discard = new"]),
            (Config { max_bytes: 9, ..old }, ["max_bytes is 9", "set discard = new"]),
            (per_subject, ["max_msgs_per_subject is 5", "discard_new_per_subject"]),
            (Config { storage: StorageType::Memory, ..good() }, ["memory", "file storage"]),
            (Config { persist_mode: async_mode, ..good() }, ["async", "use the default"]),
        ] {
            let found = advise(config, 0, &Value::Null);
            assert!(found.len() == 1, "{parts:?}: {found:?}");
            assert!(parts.iter().all(|part| found[0].contains(part)), "{found:?}");
        }
    }

    #[test]
    fn one_replica_is_reported_only_in_a_cluster() {
        for (num_replicas, cluster, findings) in [
            (1, json!({ "name": "c", "leader": "a" }), 1),
            (2, json!({ "name": "c", "leader": "a" }), 0),
            (1, json!({ "leader": "a" }), 0),
            (1, json!({ "name": "leaf", "leader": "leaf" }), 0),
        ] {
            let found = advise(Config { num_replicas, ..good() }, 0, &cluster);
            assert_eq!(found.len(), findings, "{cluster}");
        }
    }
}
