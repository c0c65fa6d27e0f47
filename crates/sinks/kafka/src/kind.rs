//! What a route, the doctor and the probe need to know about this sink.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    AddressForm, Checklist, CodeGroups, Declare, Outcome, Preview, ScratchSettings, SharedParts,
    SinkAdapter, SinkProfile, keep_names, skip_varying_destination,
};
use postrider_core::{Error, Record, Result, Sink, Step, Topic};
use postrider_settings::{Section, Settings, SinkContext, SinkSettings};
use rdkafka::message::Headers;
use tokio::time::Instant;

use crate::codes;
use crate::config::KafkaConfig;
use crate::create::create_topics;
use crate::encode::{TopicErrors, render_topics};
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

    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        add_route(KafkaConfig::read(section), section.route()).build(context)
    }

    /// Sinks with `transactions` share nothing: such a producer serves one partition of one outbox.
    fn list_unshared_keys(&self, section: &Section) -> Option<&'static [&'static str]> {
        KafkaConfig::read(section)
            .transactions
            .is_none()
            .then_some(&["topic", "source", "headers", "body"])
    }

    /// Shares the login and the main producer. The producer that resends refused events one by one
    /// is not shared, so that one member's refused events delay no other member of the fleet.
    fn build_shared(
        &self,
        section: &Section,
        _: SinkContext,
        parts: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        let config = KafkaConfig::read(section);
        let mut sink = Kafka::with_login(&config, |login| parts.share("login", login))?;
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
        let fill = |topic: &Topic| config.topic.replace("{topic}", topic.as_str());
        let mut names = std::collections::BTreeSet::from_iter(topics.iter().map(fill));
        names.extend(topics.is_empty().then(|| config.topic.clone()));
        if names.iter().any(|name| name.contains('{')) {
            return Err(Error::permanent("the topic's name depends on the event").with_remedy(
                "name the events' topics with --topic; other placeholders cannot be filled in",
            ));
        }
        names.extend(config.transactions.as_ref().map(|_| config.transactions_topic.clone()));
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
        let text = "with transactions, the sink drops events that are among its latest";
        KafkaConfig::read(section).transactions.map(|_| text.to_owned())
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        if let Some(reason) = skip_varying_destination(checklist, &KafkaConfig::read(section).topic)
        {
            checklist.finish(Step::Advice, &Outcome::Skipped(reason.to_owned()));
        }
        true
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        Vec::from_iter(section.find("topic"))
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        // A probe with the relay's transactional id would fence the relay.
        // The test events fit no schema, so the probe leaves the registry out.
        let unset = &[
            "create_topics",
            "transactions",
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
        Ok(ScratchSettings::new(&[("topic", to)], unset).remaining_in("kafka", to))
    }
}

/// Appends the route's name to `transactions`, so that each route has its own transactional ids and
/// its own list of committed events. Kafka's ACLs on the prefix of the ids still apply.
fn add_route(mut config: KafkaConfig, route: Option<&str>) -> KafkaConfig {
    if let (Some(name), Some(route)) = (&mut config.transactions, route) {
        *name = format!("{name}/{route}");
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_route_changes_the_name_of_transactions() {
        let plain = KafkaConfig::new("127.0.0.1:1");
        for (route, scope) in [(None, "shop {topic}"), (Some("eu"), "shop/eu {topic}")] {
            let config = KafkaConfig { transactions: Some("shop".into()), ..plain.clone() };
            let sink = Kafka::new(&add_route(config, route)).expect("valid");
            assert_eq!(sink.transactions.as_ref().expect("on").scope, scope);
            assert_eq!(add_route(plain.clone(), route).transactions, None);
        }
    }

    #[test]
    fn nothing_is_created_by_default() {
        assert!(!KafkaConfig::new("127.0.0.1:1").create_topics);
    }
}
