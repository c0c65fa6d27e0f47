//! The settings of `kind = "rabbitmq-stream"`, in a `[[sink]]` table.
//!
//! Invariant: every text that may be secret becomes a `Secret` while it is read.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::{Error, Result, Secret, Unroutable};
use postrider_encoding::{Encoding, MessageConfig};
use postrider_settings::Settings;
use postrider_settings::units::TIMEOUTS;
use postrider_transport::TlsConfig;

use crate::config::{AccessConfig, Scheme};

/// The longest publisher reference that the server accepts, in bytes.
pub(crate) const MAX_REFERENCE_BYTES: usize = 255;
/// The longest `producer` setting, in bytes. It leaves room for a partition's name, which the sink
/// appends to form the publisher reference.
const MAX_PRODUCER_BYTES: usize = 128;

/// Settings of the sink that stores each event once in a RabbitMQ stream, over the stream protocol.
///
/// The settings of a [`RabbitMqStream`](crate::RabbitMqStream) sink.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct RabbitMqStreamConfig {
    /// The servers, tried in turn: `rabbitmq-stream+tls://host:5551/vhost` or
    /// `rabbitmq-stream://host:5552/vhost`.
    #[setting(required)]
    pub servers: Vec<Secret>,
    /// The stream or super stream.
    #[setting(required)]
    pub stream: String,
    /// Whether `stream` is a super stream. An event's key then selects one of its streams.
    pub super_stream: bool,
    /// The producer name that RabbitMQ uses for deduplication. It must not change, and no other
    /// sink of this stream may use it.
    #[setting(required)]
    pub producer: String,
    /// What happens to an event whose stream is missing.
    pub unroutable: Unroutable,
    /// The user; by default the one in the URL, or `guest`. Needs `password`.
    pub user: Option<String>,
    /// The user's password.
    pub password: Option<Secret>,
    /// TLS certificates, and whether unencrypted connections to other hosts are allowed.
    #[setting(flatten)]
    pub tls: TlsConfig,
    /// The format of the message.
    pub encoding: Encoding,
    /// The `source` attribute of CloudEvents; by default `/postrider`.
    pub source: Option<String>,
    /// The headers, names and body that the consumers expect.
    #[setting(flatten)]
    pub message: MessageConfig,
    /// The message's properties, as templates: `subject`, `content_type`, `content_encoding`,
    /// `correlation_id` and `reply_to`.
    #[setting(templates)]
    pub properties: BTreeMap<String, Secret>,
    /// Names the attributes of CloudEvents `cloudEvents_…`, which JMS clients can read, instead of
    /// `cloudEvents:…`.
    pub cloudevents_underscore: bool,
    /// How long to wait for an answer before the event is sent again.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting and logging in may take, for each server.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
}

impl RabbitMqStreamConfig {
    /// Refuses impossible values, naming the key and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        self.to_access().check()?;
        for (key, text, limit) in [
            ("stream", &self.stream, MAX_REFERENCE_BYTES),
            ("producer", &self.producer, MAX_PRODUCER_BYTES),
        ] {
            if !(1..=limit).contains(&text.len()) {
                return Err(Error::for_setting(key, format!("must have 1 to {limit} bytes")));
            }
        }
        Ok(())
    }

    pub(crate) fn to_access(&self) -> AccessConfig {
        AccessConfig {
            scheme: Scheme::Stream,
            servers: self.servers.clone(),
            user: self.user.clone(),
            password: self.password.clone(),
            // The stream plugin of RabbitMQ 3.10 closes a connection that uses SASL EXTERNAL.
            external: false,
            tls: self.tls.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str =
        "servers = ['rabbitmq-stream://u:hunter2@127.0.0.1']\nstream = 's'\nproducer = 'p'\n";

    fn read(more: &str) -> Result<RabbitMqStreamConfig, String> {
        postrider_settings::from_toml(&format!("{MINIMAL}{more}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn no_secret_shows_in_debug() {
        let text = format!("{:?}", read("password = 'tok3n'").expect("valid"));
        assert!(!text.contains("hunter2") && !text.contains("tok3n"), "{text}");
    }

    #[test]
    fn impossible_values_are_refused_by_key() {
        assert!(read("exchange = 'a'").is_err());
        assert!(read("").expect("well-formed").check().is_ok());
        let long = "x".repeat(256);
        for (change, key) in [
            (
                &(|config: &mut RabbitMqStreamConfig| config.timeout = Duration::ZERO)
                    as &dyn Fn(&mut _),
                "timeout",
            ),
            (&|config: &mut RabbitMqStreamConfig| config.stream.clear(), "stream"),
            (&|config: &mut RabbitMqStreamConfig| config.stream.clone_from(&long), "stream"),
            (&|config: &mut RabbitMqStreamConfig| config.producer.clear(), "producer"),
            (&|config: &mut RabbitMqStreamConfig| config.user = Some("a".into()), "password"),
            (&|config: &mut RabbitMqStreamConfig| config.servers.clear(), "servers"),
        ] {
            let mut config = read("").expect("well-formed");
            change(&mut config);
            let error = config.check().expect_err(key).to_string();
            assert!(error.contains(key), "{key}: {error}");
        }
    }
}
