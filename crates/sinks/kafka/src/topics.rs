//! Decides whether a topic takes events, and remembers the verdict for a while.
//!
//! Invariant: no event is sent to a topic without a recent verdict. A topic that can lose confirmed
//! events holds back its own events, and no others.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::safety::{describe_accepting, is_refused, refuse_unsafe};
use postrider_core::{Notice, Result, Unroutable, lock};
use tokio::time::Instant;

use crate::codes;
use crate::connect::Producer;
use crate::encode::TopicErrors;
use crate::error::{delivery_error, throttle_error, unroutable_error};
use crate::inspect::{Layout, MIN_IN_SYNC, TopicStatus, fetch_settings, fetch_topic_statuses};
use crate::sink::Kafka;

/// How long a topic counts as safe. It is the client's default time between two metadata requests.
const GOOD_FOR: Duration = Duration::from_secs(300);
/// How long a refusal counts. Looking again opens a connection, while other topics' events wait.
const REFUSED_FOR: Duration = Duration::from_secs(2);
/// The most topics that a producer remembers, and the most warnings that a sink remembers.
const MAX_KNOWN_TOPICS: usize = 4_096;

struct KnownTopic {
    verdict: Result<()>,
    until: Instant,
    /// Whether each partition had a leader, and all its replicas in sync.
    is_healthy: bool,
}

/// What the last check of each topic found.
#[derive(Default)]
pub(crate) struct KnownTopics(Mutex<HashMap<String, KnownTopic>>);

impl KnownTopics {
    /// Returns the topic's verdict, unless the topic must be checked.
    pub(crate) fn find(&self, topic: &str) -> Option<Result<()>> {
        let topics = lock(&self.0);
        topics.get(topic).filter(|it| Instant::now() < it.until).map(|it| it.verdict.clone())
    }

    pub(crate) fn is_healthy(&self, topic: &str) -> bool {
        lock(&self.0).get(topic).is_some_and(|known| known.is_healthy)
    }

    pub(crate) fn record(&self, topic: &str, verdict: Result<()>, is_healthy: bool) {
        let mut topics = lock(&self.0);
        if topics.len() >= MAX_KNOWN_TOPICS {
            topics.clear();
        }
        let until = Instant::now() + if verdict.is_ok() { GOOD_FOR } else { REFUSED_FOR };
        topics.insert(topic.to_owned(), KnownTopic { verdict, until, is_healthy });
    }

    /// Makes the next call check the topic again.
    pub(crate) fn expire(&self, topic: &str) {
        if let Some(known) = lock(&self.0).get_mut(topic) {
            known.until = Instant::now();
        }
    }
}

/// A topic that exists.
pub(crate) struct ExaminedTopic {
    /// How the topic can lose events, or that the sink cannot see whether it can.
    pub(crate) risk: Option<Notice>,
    is_healthy: bool,
}

impl Kafka {
    /// Returns the errors of those topics that take no events now.
    ///
    /// # Errors
    /// `Transient` if no broker answers.
    pub(crate) async fn check_topics(
        &self,
        producer: &Arc<Producer>,
        names: Vec<&str>,
    ) -> Result<TopicErrors> {
        // The client reconnects by itself, perhaps to another cluster.
        if producer.health().0 {
            lock(&producer.topics.0).clear();
        }
        let mut errors = TopicErrors::new();
        let mut unknown = Vec::new();
        for name in names {
            match producer.topics.find(name) {
                Some(verdict) => errors.extend(verdict.err().map(|error| (name.into(), error))),
                None => unknown.push(name),
            }
        }
        for (name, found) in unknown.iter().zip(self.examine_topics(producer, &unknown).await?) {
            let verdict = found.and_then(|ExaminedTopic { risk, is_healthy }| {
                let verdict = self.judge(Vec::from_iter(risk));
                producer.topics.record(name, verdict.clone(), is_healthy);
                verdict
            });
            errors.extend(verdict.err().map(|error| ((*name).into(), error)));
        }
        Ok(errors)
    }

    /// Refuses the risks that the user has not accepted, and logs each of the others once.
    pub(crate) fn judge(&self, risks: Vec<Notice>) -> Result<()> {
        for notice in refuse_unsafe(risks, &self.accept)? {
            let mut logged = lock(&self.logged_risks);
            if logged.len() < MAX_KNOWN_TOPICS && logged.insert(notice.to_string()) {
                tracing::warn!(event = "kafka_weak_setting", code = notice.code_id(), "{notice}");
            }
        }
        Ok(())
    }

    /// Examines each topic, or returns the error that it means for its events.
    ///
    /// # Errors
    /// `Transient` if no broker answers.
    pub(crate) async fn examine_topics(
        &self,
        producer: &Arc<Producer>,
        names: &[&str],
    ) -> Result<Vec<Result<ExaminedTopic>>> {
        let statuses = fetch_topic_statuses(producer, &self.login, names).await?;
        let find_layout = |(name, status): (&&str, _)| self.find_layout(producer, name, status);
        let layouts = Vec::from_iter(names.iter().zip(statuses).map(find_layout));
        let is_replicated =
            |layout: &Result<Layout>| layout.as_ref().is_ok_and(|it| it.replicas > 1);
        let replicated = names.iter().zip(&layouts).filter(|(_, layout)| is_replicated(layout));
        let replicated = Vec::from_iter(replicated.map(|(name, _)| *name));
        let broker = layouts.iter().flatten().find_map(|layout| layout.broker);
        let minimums = fetch_settings(&self.login, broker, &replicated, MIN_IN_SYNC).await;
        let unchecked = codes::KAFKA_MIN_IN_SYNC;
        let examine = |(name, layout): (&&str, Result<Layout>)| {
            let layout = layout?;
            let minimum = match &minimums {
                Ok(minimums) => minimums.get(*name).map(String::as_str),
                Err(error) if layout.replicas > 1 && is_refused(unchecked, &self.accept) => {
                    let accepting = describe_accepting(&[unchecked], &self.accept);
                    let remedy = format!("let the brokers answer DescribeConfigs; {accepting}");
                    return Err(throttle_error(error).with_remedy(remedy));
                }
                Err(_) => None,
            };
            let risk = find_risk(name, layout, minimum);
            Ok(ExaminedTopic { risk, is_healthy: layout.is_healthy })
        };
        Ok(names.iter().zip(layouts).map(examine).collect())
    }

    fn find_layout(&self, producer: &Producer, topic: &str, found: TopicStatus) -> Result<Layout> {
        match found {
            TopicStatus::Exists(layout) => {
                self.missing.record_exists(topic);
                Ok(layout)
            }
            TopicStatus::Missing => {
                let is_settled = self.missing.record_missing(topic, Instant::now().into_std());
                let how = if is_settled { self.unroutable } else { Unroutable::Retry };
                Err(unroutable_error(how, topic))
            }
            TopicStatus::Refused(code) => Err(delivery_error(code, topic, producer.health())),
        }
    }
}

/// Returns how the loss of one broker can lose a topic's confirmed events. `minimum` is the topic's
/// `min.insync.replicas`, if the brokers report it.
fn find_risk(topic: &str, layout: Layout, minimum: Option<&str>) -> Option<Notice> {
    let Layout { brokers, replicas, .. } = layout;
    if replicas == 1 {
        // A cluster of one broker cannot have more replicas.
        return (brokers > 1).then(|| {
            let problem = format!("a partition of the topic {topic} has only one replica");
            let factor = brokers.min(3);
            codes::KAFKA_REPLICAS.notice(problem).with_remedy(format!(
                "raise the topic's replication factor to {factor}, and set its {MIN_IN_SYNC} to 2"
            ))
        });
    }
    let Some(minimum) = minimum else {
        let problem = format!("the sink cannot read {MIN_IN_SYNC} of the topic {topic}");
        return Some(codes::KAFKA_UNCHECKED.notice(problem));
    };
    (minimum == "1").then(|| {
        // With two replicas, the higher minimum stops delivery at each restart of a broker.
        let more = if replicas == 2 { ", and give it a third replica" } else { "" };
        codes::KAFKA_MIN_IN_SYNC
            .notice(format!("{MIN_IN_SYNC} of the topic {topic} is 1"))
            .with_remedy(format!("set {MIN_IN_SYNC}=2 on the topic{more}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_that_one_of_several_brokers_can_lose_is_a_risk() {
        for (brokers, replicas, minimum, expected) in [
            (3, 1, None, Some("kafka.replicas")),
            (2, 1, None, Some("kafka.replicas")),
            (3, 3, Some("1"), Some("kafka.min-in-sync")),
            (2, 2, Some("1"), Some("kafka.min-in-sync")),
            (1, 3, Some("1"), Some("kafka.min-in-sync")),
            (1, 1, Some("1"), None),
            (3, 3, Some("2"), None),
            (3, 3, None, Some("kafka.unchecked")),
            (1, 1, None, None),
        ] {
            let risk = find_risk(
                "orders",
                Layout { brokers, broker: None, replicas, is_healthy: true },
                minimum,
            );
            assert_eq!(risk.and_then(|it| it.code_id()), expected, "{brokers}, {replicas}");
        }
    }
}
