//! What a route, the doctor and the probe need to know about this sink.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    AddressForm, Checklist, CodeGroups, Declare, NewSettings, NewSink, Outcome, Preview,
    ScratchSettings, SinkAdapter, SinkProfile, TlsEndpoint, TlsPreamble,
};
use postrider_core::{Record, Result, Sink, Step};
use postrider_settings::{Section, Settings, SinkContext};
use tokio::sync::Semaphore;

use crate::address::is_public;
use crate::codes;
use crate::config::WebhookConfig;
use crate::encode::{RequestHeaders, build_composer};
use crate::publish::Webhook;

/// The variable in which `config new` looks for a signing key.
const WEBHOOK_KEY: &str = "WEBHOOK_KEY";

/// `kind = "webhook"`.
pub struct WebhookKind;

impl Declare for WebhookKind {
    type Settings = WebhookConfig;
    const CODES: CodeGroups = &[codes::NETWORK, codes::REMOTE_SINKS, codes::WEBHOOK];
}

fn list_defaults(sink: &NewSink<'_>) -> NewSettings {
    let mut defaults = NewSettings::new();
    if sink.is_private {
        defaults.push(("allow_private", true.into()));
    }
    if !sink.given.contains_key("signing_keys") && !sink.given.contains_key("unsigned") {
        defaults.push(match std::env::var_os(WEBHOOK_KEY) {
            Some(_) => ("signing_keys", vec![format!("env:{WEBHOOK_KEY}")].into()),
            None => ("unsigned", true.into()),
        });
    }
    defaults
}

#[async_trait]
impl SinkAdapter for WebhookKind {
    fn profile(&self) -> SinkProfile {
        // Service Bus has HTTP addresses too, but takes no webhooks.
        let forms = &[AddressForm::HttpExcept(".servicebus.windows.net")];
        SinkProfile {
            has_token_in_login: true,
            has_token_in_path: true,
            list_defaults,
            ..SinkProfile::new("webhook", "url", forms)
        }
    }

    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        let config = WebhookConfig::read(section);
        let mut sink = Webhook::new(&config, context.clock)?;
        sink.looked_up = section.list_looked_up();
        // Each member of a fleet gets its own limit on concurrent requests. If all shared the limit
        // for the host, one member whose requests hang would take all permits.
        if section.member().is_some() {
            sink.permits = Arc::new(Semaphore::new(config.concurrency));
        }
        Ok(Arc::new(sink))
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        // The URL, the fixed headers and the signatures are left out, because they may be secret.
        let composer = build_composer(&WebhookConfig::read(section))?;
        let composed = composer.compose(record)?;
        let mut request = RequestHeaders::new(&http::HeaderMap::new(), record, &composed)?;
        request.sign(&[], record, record.appended_at.as_millis() / 1_000, &[])?;
        let headers = request.map.iter().map(|(name, value)| {
            (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned())
        });
        let body = Some(composed.message.body.into());
        Ok(Preview { properties: Vec::new(), headers: headers.collect(), body })
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        let has_proxy = WebhookConfig::read(section).proxy.is_some();
        if has_proxy {
            let reason = "a proxy is set, and the doctor cannot test it without sending a request";
            checklist.finish(Step::Connect, &Outcome::Skipped(reason.to_owned()));
        }
        !has_proxy
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        let mut endpoints = TlsEndpoint::list(section, "https", 443, TlsPreamble::None);
        if !WebhookConfig::read(section).allow_private {
            endpoints.iter_mut().for_each(|endpoint| endpoint.is_permitted = is_public);
        }
        endpoints
    }

    fn has_handshake_in_check(&self) -> bool {
        false
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        Vec::from_iter(section.find("url"))
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        Ok(ScratchSettings::new(&[("url", to)], &[]))
    }
}
