//! Inspects the brokers and their topics.
//!
//! Invariant: each request has a timeout, and blocks no thread of the runtime. It creates a topic
//! only if `create_topics` is set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_core::{Error, Notice, Result};
use postrider_encoding::Template;
use rdkafka::admin::{AdminClient, AdminOptions, OwnedResourceSpecifier, ResourceSpecifier};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::FromClientConfig;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;

use crate::codes;
use crate::connect::Producer;
use crate::error::{is_missing, metadata_error};
use crate::login::Login;

/// How often to poll for a topic that is being created.
const POLL: Duration = Duration::from_millis(50);
/// How long the client waits before it asks for a producer id again.
const ID_RETRY: Duration = Duration::from_millis(500);
/// The most topics whose policy is fetched. The answer has every setting of each.
const MAX_TOPICS: usize = 500;
const LIMIT: &str = "max.message.bytes";
const POLICY: &str = "cleanup.policy";
const MIN_IN_SYNC: &str = "min.insync.replicas";

/// What the brokers' metadata says about a topic.
#[derive(Debug)]
pub(crate) enum TopicStatus {
    Exists,
    Missing,
    /// The metadata has this error for the topic.
    Refused(Code),
}

/// Fetches the status of a topic. Without a topic, it only checks the brokers.
///
/// # Errors
/// `Transient` if no broker answers, or if the cluster advertises a remote broker while TLS is off.
pub(crate) async fn fetch_topic_status(
    producer: &Arc<Producer>,
    login: &Arc<Login>,
    topic: Option<&str>,
) -> Result<TopicStatus> {
    let producer = Arc::clone(producer);
    let login = Arc::clone(login);
    let topic = topic.map(str::to_owned);
    let task = tokio::task::spawn_blocking(move || {
        fetch_topic_status_blocking(&producer, &login, topic.as_deref())
    });
    task.await.map_err(|error| Error::transient("fetch metadata from Kafka").with_source(error))?
}

fn fetch_topic_status_blocking(
    producer: &Producer,
    login: &Login,
    topic: Option<&str>,
) -> Result<TopicStatus> {
    let until = Instant::now() + login.connect_timeout();
    loop {
        let left = until.saturating_duration_since(Instant::now()).max(POLL);
        let answer = producer.inner().client().fetch_metadata(topic, left);
        let metadata = answer.map_err(|error| metadata_error(&error, producer.health()))?;
        let is_first = producer.mark_reachable();
        metadata.brokers().iter().try_for_each(|broker| login.check_broker(broker.host()))?;
        // After the first metadata, the client drops its first connection, and with it the request
        // for a producer id. It asks again after the next metadata, or else only after `ID_RETRY`.
        if is_first {
            let _ = producer.inner().client().fetch_metadata(topic, left.min(ID_RETRY));
        }
        let Some(topic) = topic else { return Ok(TopicStatus::Exists) };
        let found = metadata.topics().iter().find(|one| one.name() == topic);
        let code = match found {
            None => Some(Code::UnknownTopicOrPartition),
            Some(one) => one.error().map(Code::from),
        };
        match code {
            None => {
                let mut partitions = found.into_iter().flat_map(|one| one.partitions());
                let is_healthy = partitions
                    .all(|one| one.leader() >= 0 && one.isr().len() >= one.replicas().len());
                producer.remember_topic(topic, is_healthy);
                return Ok(TopicStatus::Exists);
            }
            // The topic is being created.
            Some(Code::LeaderNotAvailable) if Instant::now() < until => std::thread::sleep(POLL),
            Some(code) if is_missing(code) => return Ok(TopicStatus::Missing),
            Some(code) => return Ok(TopicStatus::Refused(code)),
        }
    }
}

/// Returns a warning if the loss of one broker can lose confirmed events of a topic.
pub(crate) async fn examine_replicas(
    producer: &Arc<Producer>,
    login: &Login,
    topic: &str,
) -> Option<Notice> {
    let producer = Arc::clone(producer);
    let name = topic.to_owned();
    let timeout = login.connect_timeout();
    let task = tokio::task::spawn_blocking(move || {
        let metadata = producer.inner().client().fetch_metadata(Some(&name), timeout).ok()?;
        let partitions = metadata.topics().first()?.partitions();
        Some((metadata.brokers().len(), partitions.iter().map(|one| one.replicas().len()).min()?))
    });
    // A cluster of one broker gets no advice, because it cannot have more replicas.
    let Ok(Some((2.., replicas))) = task.await else { return None };
    let min_in_sync = fetch_topic_setting(login, topic, MIN_IN_SYNC).await;
    let notice = advise_on_replicas(replicas, min_in_sync.as_deref())?;
    Some(notice.prefixed(&format!("Kafka: topic {topic}: ")))
}

fn advise_on_replicas(replicas: usize, min_in_sync: Option<&str>) -> Option<Notice> {
    match (replicas, min_in_sync) {
        (1, _) => Some(
            codes::KAFKA_REPLICAS
                .notice("a partition has only one replica")
                .with_remedy("raise the topic's replication factor to 3"),
        ),
        // With two replicas, a higher minimum would stop delivery at each restart of a broker.
        (3.., Some("1")) => Some(
            codes::KAFKA_MIN_IN_SYNC
                .notice("min.insync.replicas is 1")
                .with_remedy("set min.insync.replicas=2"),
        ),
        _ => None,
    }
}

/// Returns advice if one of the topics that `template` can name is compacted.
pub(crate) async fn examine_compaction(
    producer: Arc<Producer>,
    login: &Login,
    template: &Template,
) -> Option<Notice> {
    let only = template.constant().map(str::to_owned);
    let timeout = login.connect_timeout();
    let task = tokio::task::spawn_blocking(move || {
        let metadata = producer.inner().client().fetch_metadata(only.as_deref(), timeout).ok()?;
        Some(Vec::from_iter(metadata.topics().iter().map(|topic| topic.name().to_owned())))
    });
    let mut topics = task.await.ok()??;
    // By convention, the topics of Kafka and of its tools begin with an underscore.
    topics.retain(|name| name.starts_with(template.literal_prefix()) && !name.starts_with('_'));
    topics.sort();
    topics.truncate(MAX_TOPICS);
    let policies = fetch_settings(login, &topics, POLICY).await?.into_iter();
    let compacted = policies.filter(|(_, policy)| policy.contains("compact"));
    let names = Vec::from_iter(compacted.map(|(topic, _)| topic).take(5)).join(", ");
    (!names.is_empty()).then(|| {
        codes::KAFKA_COMPACTED
            .notice(format!(
                "Kafka: a compacted topic ({names}) can keep an old event after a delayed request"
            ))
            .with_remedy(
                "if the sink writes to one, set `transactions`, or at least `pipelining = false`",
            )
    })
}

/// Fetches the topic's `max.message.bytes`, if the broker reports it.
pub(crate) async fn fetch_size_limit(login: &Login, topic: &str) -> Option<String> {
    fetch_topic_setting(login, topic, LIMIT).await
}

/// Refuses a transactions topic that is compacted, if the brokers report its policy.
///
/// # Errors
/// `Transient`, with the remedy.
pub(crate) async fn check_not_compacted(login: &Login, topic: &str) -> Result<()> {
    match fetch_topic_setting(login, topic, POLICY).await {
        Some(policy) if policy.contains("compact") => Err(Error::transient(format!(
            "transactions_topic: {topic} is compacted ({POLICY}={policy})"
        ))
        .with_remedy(format!(
            "compaction deletes the ids of sent events, so events may be sent twice; set \
             {POLICY}=delete"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Fetches a topic's setting as text, if the broker reports it.
async fn fetch_topic_setting(login: &Login, topic: &str, name: &str) -> Option<String> {
    fetch_settings(login, &[topic.to_owned()], name).await?.pop().map(|(_, value)| value)
}

/// Fetches one setting of several topics. Returns each topic for which the broker reports it, with
/// the value.
async fn fetch_settings(
    login: &Login,
    topics: &[String],
    name: &str,
) -> Option<Vec<(String, String)>> {
    // rdkafka's admin client never asks for a token, so it would only wait for its timeout.
    if login.tokens.is_some() || topics.is_empty() {
        return None;
    }
    let config = login.admin_config();
    let task = tokio::task::spawn_blocking(move || {
        AdminClient::<DefaultClientContext>::from_config(&config)
    });
    let admin = task.await.ok()?.ok()?;
    let options = AdminOptions::new().request_timeout(Some(login.connect_timeout()));
    let asked = Vec::from_iter(topics.iter().map(|topic| ResourceSpecifier::Topic(topic)));
    let answer = admin.describe_configs(&asked, &options).await;
    // Dropping the admin client blocks until its thread has ended.
    tokio::task::spawn_blocking(move || drop(admin));
    let found = answer.ok()?.into_iter().flatten().filter_map(|resource| {
        let OwnedResourceSpecifier::Topic(topic) = &resource.specifier else { return None };
        Some((topic.clone(), resource.get(name)?.value.clone()?))
    });
    Some(found.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_that_one_broker_can_lose_is_reported() {
        assert!(advise_on_replicas(1, None).is_some_and(|text| text.contains("one replica")));
        assert!(advise_on_replicas(3, Some("1")).is_some_and(|text| text.contains(MIN_IN_SYNC)));
        for (replicas, min_in_sync) in [(3, Some("2")), (3, None), (2, Some("1"))] {
            assert_eq!(advise_on_replicas(replicas, min_in_sync), None);
        }
    }
}
