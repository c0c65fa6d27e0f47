//! What a route, the doctor and the probe need to know about this sink.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    AddressForm, Checklist, CodeGroups, Declare, Finding, Preview, ScratchSettings, SharedParts,
    SinkAdapter, SinkProfile, TlsEndpoint, TlsPreamble, keep_names, skip_varying_destination,
};
use postrider_core::{Record, Result, Sink};
use postrider_settings::{Section, Settings, SinkContext, SinkSettings};

use crate::codes;
use crate::config::{QueueType, RabbitMqConfig};
use crate::encode::build_properties;
use crate::publish::RabbitMq;
use crate::stream::RabbitMqStreamConfig;

/// `kind = "rabbitmq"`.
pub struct ExchangeKind;

impl Declare for ExchangeKind {
    type Settings = RabbitMqConfig;
    const CODES: CodeGroups =
        &[codes::NETWORK, codes::LOGINS, codes::REMOTE_SINKS, codes::BROKERS, codes::RABBITMQ];
}

#[async_trait]
impl SinkAdapter for ExchangeKind {
    fn profile(&self) -> SinkProfile {
        let forms = &[AddressForm::Scheme(&["amqp", "amqps"])];
        SinkProfile {
            list_defaults: |sink| [keep_names(sink), vec![("in_flight", 512_i64.into())]].concat(),
            ..SinkProfile::new("rabbitmq", "servers", forms)
        }
    }

    /// Sinks share a connection only if all their settings are equal, because one queue that does
    /// not answer fills the connection's `in_flight` limit, and so blocks all other events.
    fn list_unshared_keys(&self, _: &Section) -> Option<&'static [&'static str]> {
        Some(&[])
    }

    fn build_shared(
        &self,
        section: &Section,
        _: SinkContext,
        parts: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        let mut sink = Arc::new(RabbitMq::new(&RabbitMqConfig::read(section))?);
        parts.share("sink", &mut sink);
        Ok(sink)
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        let sink = RabbitMq::new(&RabbitMqConfig::read(section))?;
        let (exchange, routing_key) = sink.render_route(record)?;
        let composed = sink.composer.compose(record)?;
        let all = build_properties(record, &composed, sink.attribute_prefix, usize::MAX)?;
        let texts = [
            ("exchange", &Some(exchange)),
            ("routing_key", &Some(routing_key)),
            ("message_id", all.message_id()),
            ("type", all.kind()),
            ("content_type", all.content_type()),
            ("content_encoding", all.content_encoding()),
            ("correlation_id", all.correlation_id()),
            ("reply_to", all.reply_to()),
            ("app_id", all.app_id()),
            ("expiration", all.expiration()),
        ];
        let texts = texts.iter().filter_map(|(name, it)| Some((*name, it.as_ref()?.to_string())));
        let priority = all.priority().map(|number| ("priority", number.to_string()));
        let headers = all.headers().iter().flatten();
        let headers = headers.filter_map(|(name, value)| {
            Some((name.to_string(), value.as_long_string()?.to_string()))
        });
        Ok(Preview {
            properties: texts.chain(priority).collect(),
            headers: headers.collect(),
            body: Some(composed.message.body.into()),
        })
    }

    fn creating_key(&self) -> Option<&'static str> {
        Some("declare")
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        let config = RabbitMqConfig::read(section);
        skip_varying_destination(checklist, &config.exchange);
        if config.queue.is_none() {
            let reason = "a publisher cannot list an exchange's queues; name one in `queue`";
            checklist.skip(codes::RABBITMQ_TEMPORARY_QUEUE, reason);
        } else if config.declare {
            let code = codes::RABBITMQ_QUEUE_TYPE;
            let finding = Finding::new("queue_type is classic", code.remedy);
            checklist.record(code, (config.queue_type == QueueType::Classic).then_some(finding));
        }
        true
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        TlsEndpoint::list(section, "amqps", 5671, TlsPreamble::None)
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        ["queue", "routing_key"].iter().filter_map(|key| section.find(key)).collect()
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        let set = [("exchange", ""), ("routing_key", to), ("queue", to)];
        Ok(ScratchSettings::new(&set, &["declare"]).remaining_in("rabbitmq", to))
    }
}

/// `kind = "rabbitmq-stream"`.
pub struct StreamKind;

impl Declare for StreamKind {
    type Settings = RabbitMqStreamConfig;
    const CODES: CodeGroups = ExchangeKind::CODES;
}

#[async_trait]
impl SinkAdapter for StreamKind {
    fn profile(&self) -> SinkProfile {
        let forms = &[AddressForm::Scheme(&["rabbitmq-stream"])];
        let profile = SinkProfile::new("rabbitmq", "servers", forms);
        SinkProfile { list_defaults: keep_names, ..profile }
    }

    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        add_route(RabbitMqStreamConfig::read(section), section.route()).build(context)
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        crate::stream::encode::preview(&RabbitMqStreamConfig::read(section), record)
    }

    async fn examine(&self, _: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        checklist.skip(codes::RABBITMQ_TEMPORARY_QUEUE, "a stream is always durable");
        true
    }

    fn describe_dropping(&self, _: &Section) -> Option<String> {
        Some("the sink drops events that are among the stream's latest".to_owned())
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        TlsEndpoint::list(section, "rabbitmq-stream+tls", 5551, TlsPreamble::None)
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        Vec::from_iter(section.find("stream"))
    }

    fn plan_probe_to(&self, name: &str, to: &str) -> Result<ScratchSettings> {
        // Use another producer name. With the relay's name, the probe would raise the last
        // publishing id, and the server would drop the relay's next messages.
        let set = [("stream", to), ("producer", name)];
        Ok(ScratchSettings::new(&set, &["super_stream"]).remaining_in("rabbitmq-stream", to))
    }
}

/// Gives each route its own producers, which would otherwise disconnect each other.
fn add_route(mut config: RabbitMqStreamConfig, route: Option<&str>) -> RabbitMqStreamConfig {
    config.producer.extend(route.map(|route| format!("/{route}")));
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_route_changes_the_producer() {
        let config = RabbitMqStreamConfig::new(Vec::new(), "events", "shop");
        assert_eq!(add_route(config.clone(), None).producer, "shop");
        assert_eq!(add_route(config, Some("eu")).producer, "shop/eu");
    }

    #[test]
    fn nothing_is_declared_by_default() {
        assert!(!RabbitMqConfig::new(Vec::new(), "events").declare);
    }
}
