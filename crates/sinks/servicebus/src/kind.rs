//! What a route, the doctor and the probe need to know about this sink.

mod experiments;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fe2o3_amqp::types::messaging::MessageId;
use fe2o3_amqp::types::primitives::SimpleValue;
use postrider_adapter::{
    AddressForm, Assumptions, Checklist, CodeGroups, Declare, Experiment, Finding, Observation,
    Preview, ScratchSettings, SinkAdapter, SinkProfile, keep_names, text,
};
use postrider_core::{Record, Result, Sink};
use postrider_settings::{Section, Settings, SinkContext, units};

use crate::codes;
use crate::config::ServiceBusConfig;
use crate::connection_string::ConnectionString;
use crate::encode::MessageEncoder;
use crate::publish::ServiceBus;

/// `kind = "servicebus"`.
pub struct ServiceBusKind;

impl Declare for ServiceBusKind {
    type Settings = ServiceBusConfig;
    const CODES: CodeGroups =
        &[codes::NETWORK, codes::LOGINS, codes::REMOTE_SINKS, codes::BROKERS, codes::SERVICE_BUS];
    const ASSUMPTIONS: Assumptions = experiments::ASSUMPTIONS;
}

#[async_trait]
impl SinkAdapter for ServiceBusKind {
    fn profile(&self) -> SinkProfile {
        let forms = &[AddressForm::Containing("endpoint=sb://")];
        let profile = SinkProfile::new("servicebus", "connection_string", forms);
        SinkProfile { list_defaults: keep_names, ..profile }
    }

    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        let mut sink = ServiceBus::new(&ServiceBusConfig::read(section), context.clock)?;
        sink.unconfirmed.is_member = section.member().is_some();
        match section.member() {
            Some(member) => sink.encoder.member = Some(member.to_owned()),
            None => sink.unconfirmed.route = section.route().map(str::to_owned),
        }
        Ok(Arc::new(sink))
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        let mut encoder = MessageEncoder::new(&ServiceBusConfig::read(section))?;
        encoder.member = section.member().map(str::to_owned);
        let message = encoder.encode_message(record)?;
        let all = message.properties.unwrap_or_default();
        let read_id = |id| if let Some(MessageId::String(id)) = id { Some(id) } else { None };
        let properties = [
            ("message_id", read_id(all.message_id)),
            ("session_id", all.group_id),
            ("subject", all.subject),
            ("content_type", all.content_type.map(|symbol| symbol.0)),
            ("correlation_id", read_id(all.correlation_id)),
            ("to", all.to),
            ("reply_to", all.reply_to),
            ("reply_to_session_id", all.reply_to_group_id),
        ];
        let properties = properties.into_iter().filter_map(|(name, text)| Some((name, text?)));
        let headers = message.application_properties.unwrap_or_default().0.into_iter();
        let headers = headers.filter_map(|(name, value)| match value {
            SimpleValue::String(text) => Some((name, text)),
            _ => None,
        });
        Ok(Preview {
            properties: properties.collect(),
            headers: headers.collect(),
            body: Some(message.body.0.into_vec()),
        })
    }

    fn list_hosts(&self, section: &Section) -> Vec<String> {
        parse_address(section).iter().map(ConnectionString::to_authority).collect()
    }

    fn describe_dropping(&self, section: &Section) -> Option<String> {
        // The sink cannot read the settings of the queue or topic, so duplicate detection may be on
        // although `dedup_window` is not set.
        let window = ServiceBusConfig::read(section).dedup_window.filter(|time| !time.is_zero());
        let drops = "Service Bus silently drops events that it got";
        Some(match window.map(text::format_duration) {
            Some(window) => format!("{drops} in the last {window}"),
            None => format!("with duplicate detection, {drops} within its window"),
        })
    }

    fn is_dropping_silent(&self) -> bool {
        true
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, retry: Duration) -> bool {
        let Some(window) = ServiceBusConfig::read(section).dedup_window else {
            let reason = "the relay cannot read the duplicate detection window; look it up in \
                 Azure, and set dedup_window to the same value";
            checklist.skip(codes::SERVICEBUS_DUPLICATE_WINDOW, reason);
            return true;
        };
        let finding = (window < retry).then(|| {
            let [window, retry] = [window, retry].map(units::format_duration);
            Finding::new(
                format!("dedup_window is {window}, but a retry can come up to {retry} later"),
                format!(
                    "lengthen the entity's duplicate detection window, then set dedup_window \
                     = {retry:?} or more"
                ),
            )
        });
        checklist.record(codes::SERVICEBUS_DUPLICATE_WINDOW, finding);
        true
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        let path = parse_address(section).and_then(|address| address.entity);
        path.into_iter().chain(section.find("entity")).collect()
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        Ok(ScratchSettings::new(&[("entity", to)], &[]).remaining_in("servicebus", to))
    }

    async fn run_experiments(
        &self,
        experiment: Experiment<'_>,
    ) -> Result<Vec<(&'static str, Observation)>> {
        experiments::run_experiments(experiment).await
    }
}

fn parse_address(section: &Section) -> Option<ConnectionString> {
    let config = ServiceBusConfig::read(section);
    ConnectionString::parse(&config.address(), config.transport).ok()
}
