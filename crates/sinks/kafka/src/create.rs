//! Creates topics for `postrider init --create-destinations`.
//!
//! Invariant: a topic that exists is never altered.

use std::collections::BTreeSet;

use postrider_core::{Error, Result};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::inspect::{MIN_IN_SYNC, TopicStatus, fetch_topic_status};
use crate::login::Login;
use crate::sink::Kafka;

/// As a number of partitions, this asks for the brokers' default.
const BROKERS_DEFAULT: i32 = -1;
/// With so many replicas, a topic takes events safely while one broker is away.
const REPLICAS: usize = 3;

/// Creates those topics that are missing, and returns a sentence for each name.
pub(crate) async fn create_topics(sink: &Kafka, names: BTreeSet<String>) -> Result<Vec<String>> {
    let producer = sink.ensure_producer().await?;
    // The brokers' own default is one replica, for which the sink would wait.
    let replicas = match fetch_topic_status(&producer, &sink.login, None).await? {
        TopicStatus::Exists(layout) => layout.brokers.clamp(1, REPLICAS),
        TopicStatus::Missing | TopicStatus::Refused(_) => 1,
    };
    let mut lines = Vec::new();
    for name in names {
        // Asking first lets a login without the right to create succeed where nothing is missing.
        let status = fetch_topic_status(&producer, &sink.login, Some(&name)).await?;
        let is_new = !matches!(status, TopicStatus::Exists(_))
            && create(&sink.login, &name, replicas).await?;
        lines.push(if is_new {
            format!(
                "created the topic {name}, with the brokers' default partitions and a replication \
                 factor of {replicas}"
            )
        } else {
            format!("the topic {name} exists, and was not changed")
        });
    }
    Ok(lines)
}

/// Returns `false` if somebody else was quicker.
async fn create(login: &Login, name: &str, replicas: usize) -> Result<bool> {
    let failed = || Error::transient(format!("create the topic {name}"));
    // rdkafka's admin client never asks for a token.
    if login.tokens.is_some() {
        return Err(failed().with_remedy("a login with a token cannot; use Kafka's own tools"));
    }
    let admin: AdminClient<DefaultClientContext> =
        login.admin_config().create().map_err(|_| failed())?;
    let timeout = Some(login.connect_timeout());
    let options = AdminOptions::new().operation_timeout(timeout);
    let replication = TopicReplication::Fixed(i32::try_from(replicas).unwrap_or(BROKERS_DEFAULT));
    let mut topic = NewTopic::new(name, BROKERS_DEFAULT, replication);
    if replicas > 1 {
        topic = topic.set(MIN_IN_SYNC, "2");
    }
    let results = admin.create_topics([&topic], &options).await;
    match results.map_err(|cause| failed().with_source(cause))?.pop() {
        Some(Ok(_)) => Ok(true),
        Some(Err((_, Code::TopicAlreadyExists))) => Ok(false),
        Some(Err((_, code))) => Err(failed().with_source(code)),
        None => Err(failed()),
    }
}
