//! What a route, the doctor and the probe need to know about this sink.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    AddressForm, Checklist, CodeGroups, Declare, Preview, ScratchSettings, SharedParts,
    SinkAdapter, SinkProfile, keep_names, skip_varying_destination,
};
use postrider_core::{Error, Notice, Record, Result, Sink, Topic};
use postrider_settings::{Section, Settings, SinkContext};
use rdkafka::message::Headers;
use tokio::time::Instant;

use crate::codes;
use crate::config::{KafkaConfig, Transactions};
use crate::create::create_topics;
use crate::encode::{TopicErrors, find_topic_name_problem, render_topics};
use crate::login::parse_host;
use crate::sink::Kafka;

/// `kind = "kafka"`.
pub struct KafkaKind;

impl Declare for KafkaKind {
    type Settings = KafkaConfig;
    const CODES: CodeGroups =
        &[codes::NETWORK, codes::LOGINS, codes::REMOTE_SINKS, codes::BROKERS, codes::KAFKA];
}

/// Turns `kafka://` URLs into the list that `brokers` takes.
fn respell(address: &str) -> Result<String, &'static str> {
    let brokers = address.replace("kafka://", "").trim_end_matches('/').to_owned();
    if brokers.contains(['@', '?', '/']) {
        return Err("Kafka takes only kafka://HOST:PORT; add a login or a topic with --set");
    }
    Ok(brokers)
}

#[async_trait]
impl SinkAdapter for KafkaKind {
    fn profile(&self) -> SinkProfile {
        let profile = SinkProfile::new("kafka", "brokers", &[AddressForm::Scheme(&["kafka"])]);
        SinkProfile { respell, has_token_in_login: true, list_defaults: keep_names, ..profile }
    }

    fn build(&self, section: &Section, _: SinkContext) -> Result<Arc<dyn Sink>> {
        Ok(Arc::new(Kafka::for_route(&KafkaConfig::read(section), section.route(), |_| ())?))
    }

    /// Sinks with a name in `transactions` share nothing, because each checks its own ids.
    fn list_unshared_keys(&self, section: &Section) -> Option<&'static [&'static str]> {
        let is_named = KafkaConfig::read(section).transactions.name().is_some();
        (!is_named).then_some(&["topic", "source", "headers", "body"])
    }

    /// Shares the login and the main producer. A transactional producer serves one partition of one
    /// outbox.
    fn build_shared(
        &self,
        section: &Section,
        _: SinkContext,
        parts: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        let config = KafkaConfig::read(section);
        let share_login = |login: &mut _| parts.share("login", login);
        let mut sink = Kafka::for_route(&config, section.route(), share_login)?;
        parts.share("producer", &mut sink.main);
        #[cfg(feature = "schema-registry")]
        if let Some(registry) = &mut sink.registry {
            parts.share("registry", registry);
        }
        Ok(Arc::new(sink))
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        let mut config = KafkaConfig::read(section);
        config.registry.registry_register &= config.registry.registry_url.is_none();
        let sink = Kafka::new(&config)?;
        let records = std::slice::from_ref(record);
        let mut topics = render_topics(&sink.topic, records, &sink.notes_topic);
        let until = Instant::now() + config.timeout;
        let encoded = sink.encode_all(records, &mut topics, &TopicErrors::new(), until).await;
        let topic = topics.remove(0)?;
        let encoded = encoded[0].as_ref().expect("every event with a usable topic was encoded");
        let outgoing = sink.build_record(record, &topic, encoded);
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let headers = outgoing.headers.iter();
        let headers = headers.map(|it| (it.key.into(), text(it.value.unwrap_or_default())));
        Ok(Preview {
            properties: vec![("topic", topic.to_string()), ("key", text(outgoing.key))],
            headers: headers.collect(),
            body: outgoing.value.map(|value| value.to_vec()),
        })
    }

    async fn create_missing(&self, section: &Section, topics: &[Topic]) -> Result<Vec<String>> {
        let config = KafkaConfig::read(section).create_topics(false);
        let mut names = fill_names(&config, topics);
        names.extend(topics.is_empty().then(|| config.topic.clone()));
        if names.iter().any(|name| name.contains('{')) {
            return Err(Error::permanent("the topic's name depends on the event").with_remedy(
                "name the events' topics with --topic; other placeholders cannot be filled in",
            ));
        }
        names.extend(config.transactions.name().map(|_| config.transactions_topic.clone()));
        create_topics(&Kafka::new(&config)?, names).await
    }

    fn creating_key(&self) -> Option<&'static str> {
        Some("create_topics")
    }

    fn list_hosts(&self, section: &Section) -> Vec<String> {
        let brokers = KafkaConfig::read(section).brokers;
        let valid = brokers.split(',').map(str::trim).filter(|one| parse_host(one).is_some());
        valid.map(str::to_owned).collect()
    }

    fn describe_dropping(&self, section: &Section) -> Option<String> {
        let text = "with named transactions, the sink drops events that are among its latest";
        KafkaConfig::read(section).transactions.name().map(|_| text.to_owned())
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        let config = KafkaConfig::read(section);
        skip_varying_destination(checklist, &config.topic);
        if config.transactions == Transactions::Off {
            checklist.skip(codes::KAFKA_TRANSACTIONS, "transactions = false");
        }
        if config.login.has_token() {
            let reason = "a login with a token cannot read a topic's settings";
            checklist.skip(codes::KAFKA_MIN_IN_SYNC, reason);
        }
        true
    }

    async fn examine_topics(&self, section: &Section, topics: &[Topic]) -> Result<Vec<Notice>> {
        let config = KafkaConfig::read(section).create_topics(false);
        let names = fill_names(&config, topics);
        let names = names.iter().filter(|name| find_topic_name_problem(name).is_none());
        let names = Vec::from_iter(names.map(String::as_str));
        let sink = Kafka::new(&config)?;
        let found = sink.examine_topics(&sink.ensure_producer().await?, &names).await?;
        Ok(found.into_iter().filter_map(|topic| topic.ok()?.risk).collect())
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        Vec::from_iter(section.find("topic"))
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        // The test events fit no schema, so the probe leaves the registry out.
        let unset = &[
            "create_topics",
            "registry_url",
            "registry_user",
            "registry_password",
            "registry_token_url",
            "registry_scope",
            "registry_headers",
            "registry_ca_file",
            "registry_subjects",
            "registry_record",
            "registry_register",
        ];
        // With a name in `transactions`, a probe would fence the relay, and the login may have no
        // right to other ids.
        let set = [("topic", to), ("transactions", "false")];
        Ok(ScratchSettings::new(&set, unset).remaining_in("kafka", to))
    }
}

/// Returns the Kafka topics for events of these topics. Other placeholders stay in the names.
fn fill_names(config: &KafkaConfig, topics: &[Topic]) -> BTreeSet<String> {
    topics.iter().map(|topic| config.topic.replace("{topic}", topic.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_created_by_default() {
        assert!(!KafkaConfig::new("127.0.0.1:1").create_topics);
    }
}
