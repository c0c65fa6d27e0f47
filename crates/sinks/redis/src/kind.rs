//! What a route, the doctor and the probe need to know about this sink.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    AddressForm, Checklist, CodeGroups, Declare, Preview, ScratchSettings, SharedParts,
    SinkAdapter, SinkProfile, TlsEndpoint, TlsPreamble, keep_names, skip_varying_destination, text,
};
use postrider_core::{Notice, Record, Result, Sink, Topic};
use postrider_settings::{Section, Settings, SinkContext};

use crate::codes;
use crate::config::RedisConfig;
use crate::error::redis_error;
use crate::nodes::Nodes;
use crate::publish::Redis;

/// `kind = "redis"`.
pub struct RedisKind;

impl Declare for RedisKind {
    type Settings = RedisConfig;
    const CODES: CodeGroups =
        &[codes::NETWORK, codes::LOGINS, codes::REMOTE_SINKS, codes::BROKERS, codes::REDIS];
}

#[async_trait]
impl SinkAdapter for RedisKind {
    fn profile(&self) -> SinkProfile {
        let profile =
            SinkProfile::new("redis", "url", &[AddressForm::Scheme(&["redis", "rediss"])]);
        SinkProfile { has_token_in_login: true, list_defaults: keep_names, ..profile }
    }

    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        self.build_shared(section, context, &mut SharedParts::default())
    }

    fn list_unshared_keys(&self, _: &Section) -> Option<&'static [&'static str]> {
        Some(&["stream", "source", "headers", "body"])
    }

    fn build_shared(
        &self,
        section: &Section,
        _: SinkContext,
        parts: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        let mut sink = Redis::new(&RedisConfig::read(section))?;
        sink.member = section.member().map(str::to_owned);
        parts.share("nodes", &mut sink.nodes);
        Ok(Arc::new(sink))
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        let config = RedisConfig::read(section);
        let (stream, fields) = Redis::new(&config)?.encode(record)?;
        let mut preview = Preview::default();
        for pair in fields.chunks(2) {
            if pair[0] == config.payload_field {
                preview.body = Some(pair[1].to_vec());
            } else {
                let text = |at: usize| String::from_utf8_lossy(&pair[at]).into_owned();
                preview.headers.push((text(0), text(1)));
            }
        }
        preview.properties = vec![("stream", stream), ("payload_field", config.payload_field)];
        Ok(preview)
    }

    fn describe_dropping(&self, section: &Section) -> Option<String> {
        let window = Some(RedisConfig::read(section).seen_for).filter(|time| !time.is_zero())?;
        let window = text::format_duration(window);
        Some(format!("the sink drops events that it appended in the last {window} (seen_for)"))
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        skip_varying_destination(checklist, &RedisConfig::read(section).stream);
        true
    }

    async fn examine_topics(&self, section: &Section, _: &[Topic]) -> Result<Vec<Notice>> {
        // The findings are the same for all streams, but `Sink::examine` fails for a missing one.
        let config = RedisConfig::read(section);
        if config.create_streams {
            return Ok(Vec::new());
        }
        Redis::new(&config)?.examine_servers().await
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        TlsEndpoint::list(section, "rediss", 6379, TlsPreamble::None)
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        Vec::from_iter(section.find("stream"))
    }

    fn plan_own_probe(&self, _: &Section, name: &str) -> Result<Option<ScratchSettings>> {
        Ok(Some(plan_stream(name)))
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        Ok(plan_stream(to).remaining_in("redis", to))
    }

    async fn remove_destination(&self, section: &Section, name: &str) -> Result<()> {
        let nodes = Nodes::new(&RedisConfig::read(section))?;
        let (_, deleted) = nodes.query::<()>(name, redis::cmd("DEL").arg(name)).await?;
        deleted.map_err(|error| redis_error("delete the stream", &error))
    }
}

fn plan_stream(name: &str) -> ScratchSettings {
    // Turn duplicate detection off, because its Redis keys would outlive the probe's stream.
    let mut scratch = ScratchSettings::new(&[("stream", name), ("seen_for", "0s")], &[]);
    scratch.set.push(("create_streams", true.into()));
    scratch
}
