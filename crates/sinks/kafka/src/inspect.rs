//! Inspects the brokers and their topics.
//!
//! Invariant: each request has a timeout, and blocks no thread of the runtime. It creates a topic
//! only if `create_topics` is set.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use postrider_core::{Error, Result};
use rdkafka::admin::{AdminClient, AdminOptions, OwnedResourceSpecifier, ResourceSpecifier};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::FromClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::metadata::{MetadataBroker, MetadataPartition};
use rdkafka::producer::Producer as _;

use crate::connect::{Producer, run_blocking};
use crate::error::{create_error, is_missing, metadata_error};
use crate::login::Login;

/// How often to poll for a topic that is being created.
const POLL: Duration = Duration::from_millis(50);
/// How long the client waits before it asks for a producer id again.
const ID_RETRY: Duration = Duration::from_millis(500);
/// How many topics' metadata is fetched at the same time.
const CONCURRENT_CHECKS: usize = 16;
/// The most topics in one request for settings. The answer has every setting of each.
const MAX_TOPICS: usize = 500;
const LIMIT: &str = "max.message.bytes";
const POLICY: &str = "cleanup.policy";
pub(crate) const MIN_IN_SYNC: &str = "min.insync.replicas";

/// Where a topic's records are kept.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    /// How many of the cluster's brokers are running.
    pub(crate) brokers: usize,
    /// The id of one of them.
    pub(crate) broker: Option<i32>,
    /// The fewest replicas that a partition has.
    pub(crate) replicas: usize,
    /// Whether each partition has a leader, and all its replicas in sync.
    pub(crate) is_healthy: bool,
}

impl Layout {
    fn new(brokers: &[MetadataBroker], partitions: &[MetadataPartition]) -> Self {
        let is_whole =
            |it: &MetadataPartition| it.leader() >= 0 && it.isr().len() >= it.replicas().len();
        let replicas = partitions.iter().map(|one| one.replicas().len()).min().unwrap_or_default();
        Self {
            brokers: brokers.len(),
            broker: brokers.first().map(MetadataBroker::id),
            replicas,
            is_healthy: partitions.iter().all(is_whole),
        }
    }
}

/// What the brokers' metadata says about a topic.
#[derive(Debug)]
pub(crate) enum TopicStatus {
    Exists(Layout),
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
    run_blocking(move || fetch_topic_status_blocking(&producer, &login, topic.as_deref())).await
}

/// Like [`fetch_topic_status`], for each of several topics.
pub(crate) async fn fetch_topic_statuses(
    producer: &Arc<Producer>,
    login: &Arc<Login>,
    topics: &[&str],
) -> Result<Vec<TopicStatus>> {
    let mut statuses = Vec::with_capacity(topics.len());
    for topics in topics.chunks(CONCURRENT_CHECKS) {
        let checks = topics.iter().map(|topic| fetch_topic_status(producer, login, Some(topic)));
        statuses.extend(try_join_all(checks).await?);
    }
    Ok(statuses)
}

pub(crate) fn fetch_topic_status_blocking(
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
        let brokers = metadata.brokers();
        let Some(topic) = topic else { return Ok(TopicStatus::Exists(Layout::new(brokers, &[]))) };
        let found = metadata.topics().iter().find(|one| one.name() == topic);
        let code = match found {
            None => Some(Code::UnknownTopicOrPartition),
            Some(one) => one.error().map(Code::from),
        };
        match code {
            None => {
                let partitions = found.map(|one| one.partitions()).unwrap_or_default();
                return Ok(TopicStatus::Exists(Layout::new(brokers, partitions)));
            }
            // The topic is being created.
            Some(Code::LeaderNotAvailable) if Instant::now() < until => std::thread::sleep(POLL),
            Some(code) if is_missing(code) => return Ok(TopicStatus::Missing),
            Some(code) => return Ok(TopicStatus::Refused(code)),
        }
    }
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
    fetch_settings(login, None, &[topic], name).await.ok()?.remove(topic)
}

/// Fetches one setting of several topics. A topic is left out if the login may not read its
/// settings, or the brokers do not report this one.
///
/// # Errors
/// `Transient` if the brokers do not answer.
pub(crate) async fn fetch_settings(
    login: &Login,
    broker: Option<i32>,
    topics: &[&str],
    name: &str,
) -> Result<HashMap<String, String>> {
    let mut found = HashMap::new();
    // rdkafka's admin client never asks for a token, so it would only wait for its timeout.
    if login.tokens.is_some() {
        return Ok(found);
    }
    for topics in topics.chunks(MAX_TOPICS) {
        let config = login.admin_config();
        let create = move || AdminClient::<DefaultClientContext>::from_config(&config);
        let admin = run_blocking(move || create().map_err(|error| create_error(&error))).await?;
        let options = AdminOptions::new().request_timeout(Some(login.connect_timeout()));
        // Otherwise the client waits for a controller, which not every product names.
        let options = options.broker_id(broker);
        let asked = Vec::from_iter(topics.iter().map(|topic| ResourceSpecifier::Topic(topic)));
        let answer = admin.describe_configs(&asked, &options).await;
        // Dropping the admin client blocks until its thread has ended.
        tokio::task::spawn_blocking(move || drop(admin));
        let resources = match answer {
            Err(KafkaError::AdminOp(code)) if is_unanswered(code) => {
                return Err(Error::transient(format!(
                    "the brokers did not report the topic's {name}"
                ))
                .with_source(code));
            }
            answer => answer.unwrap_or_default(),
        };
        found.extend(resources.into_iter().flatten().filter_map(|resource| {
            let OwnedResourceSpecifier::Topic(topic) = &resource.specifier else { return None };
            Some((topic.clone(), resource.get(name)?.value.clone()?))
        }));
    }
    Ok(found)
}

/// Returns whether a request failed for a passing reason, and not because it was refused.
fn is_unanswered(code: Code) -> bool {
    matches!(
        code,
        Code::OperationTimedOut
            | Code::TimedOutQueue
            | Code::RequestTimedOut
            | Code::BrokerTransportFailure
            | Code::AllBrokersDown
            | Code::BrokerDestroy
            | Code::DestroyBroker
    )
}
