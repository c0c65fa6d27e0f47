//! Creates topics for `postrider init --create-destinations`.
//!
//! Invariant: a topic that exists is never altered.

use std::collections::BTreeSet;

use postrider_core::{Error, Result};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::inspect::{TopicStatus, fetch_topic_status};
use crate::login::{BatchMode, Login};
use crate::sink::Kafka;

/// As a number of partitions or replicas, this asks for the brokers' default.
const BROKERS_DEFAULT: i32 = -1;

/// Creates those topics that are missing, and returns a sentence for each name.
pub(crate) async fn create_topics(sink: &Kafka, names: BTreeSet<String>) -> Result<Vec<String>> {
    let producer = sink.ensure_producer(BatchMode::Full).await?;
    let mut lines = Vec::new();
    for name in names {
        // Asking first lets a login without the right to create succeed where nothing is missing.
        let status = fetch_topic_status(&producer, &sink.login, Some(&name)).await?;
        let is_new = !matches!(status, TopicStatus::Exists) && create(&sink.login, &name).await?;
        lines.push(if is_new {
            format!("created the topic {name}, with the brokers' default partitions and replicas")
        } else {
            format!("the topic {name} exists, and was not changed")
        });
    }
    Ok(lines)
}

/// Returns `false` if somebody else was quicker.
async fn create(login: &Login, name: &str) -> Result<bool> {
    let failed = || Error::transient(format!("create the topic {name}"));
    // rdkafka's admin client never asks for a token.
    if login.tokens.is_some() {
        return Err(failed().with_remedy("a login with a token cannot; use Kafka's own tools"));
    }
    let admin: AdminClient<DefaultClientContext> =
        login.admin_config().create().map_err(|_| failed())?;
    let timeout = Some(login.connect_timeout());
    let options = AdminOptions::new().operation_timeout(timeout);
    let topic = NewTopic::new(name, BROKERS_DEFAULT, TopicReplication::Fixed(BROKERS_DEFAULT));
    let results = admin.create_topics([&topic], &options).await;
    match results.map_err(|cause| failed().with_source(cause))?.pop() {
        Some(Ok(_)) => Ok(true),
        Some(Err((_, Code::TopicAlreadyExists))) => Ok(false),
        Some(Err((_, code))) => Err(failed().with_source(code)),
        None => Err(failed()),
    }
}
