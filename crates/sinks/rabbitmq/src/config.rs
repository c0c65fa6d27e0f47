//! The settings of `kind = "rabbitmq"` in a `[[sink]]` table.
//!
//! Invariant: every text that may be secret becomes a `Secret` while it is read.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::safety::check_accept;
use postrider_core::{Error, Result, Secret, Unroutable};
use postrider_encoding::{Encoding, MessageConfig};
use postrider_settings::units::{MIB, TIMEOUTS};
use postrider_settings::{Key, Section, Settings, choices};
use postrider_transport::TlsConfig;

use crate::codes;

/// The longest `servers` list: more nodes than any cluster has.
const MAX_SERVERS: usize = 64;
/// The most events in flight: under a third of the 2,047 channels that a server allows per
/// connection, because each refused event closes a channel and channel numbers are not reused.
pub(crate) const MAX_IN_FLIGHT: usize = 640;

/// The type of the exchange that `declare` creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExchangeType {
    /// Routes by the words of the routing key.
    #[default]
    Topic,
    /// Routes by the whole routing key.
    Direct,
    /// Routes to every queue that is bound.
    Fanout,
    /// Routes by the message's headers.
    Headers,
}

choices!(ExchangeType {
    Topic = "topic",
    Direct = "direct",
    Fanout = "fanout",
    Headers = "headers",
});

/// The type of the queue that `declare` creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QueueType {
    /// The queue is replicated over the nodes of a cluster.
    #[default]
    Quorum,
    /// The queue is stored on one node.
    Classic,
}

choices!(QueueType { Quorum = "quorum", Classic = "classic" });

/// What happens to an event for which the exchange has no binding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unbound {
    /// The event is retried or parked, as `unroutable` says.
    Keep,
    /// The event counts as delivered, although no queue has it.
    Drop,
}

// In a file this is a third value of `unroutable`. A third variant of `Unroutable` would break the
// programs that match on that type.
impl Settings for Unbound {
    const DOC: &'static str = "What happens to an event for which the exchange has no binding.";

    fn keys() -> Vec<&'static Key> {
        Vec::new()
    }

    fn read(section: &Section) -> Self {
        let word = section.find::<String>("unroutable");
        if word.as_deref() == Some("drop") { Self::Drop } else { Self::Keep }
    }

    fn check_ranges(&self) -> Result<()> {
        Ok(())
    }
}

/// Settings of the sink that publishes each event to RabbitMQ over AMQP 0-9-1.
///
/// The settings of a [`RabbitMq`](crate::RabbitMq) sink.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct RabbitMqConfig {
    /// The servers, tried in turn: `amqps://host:5671/vhost` or `amqp://host:5672/vhost`.
    #[setting(required)]
    pub servers: Vec<Secret>,
    /// The message's exchange, with placeholders such as `{topic}`. `""` is the default exchange,
    /// whose routing key is the name of a queue.
    #[setting(required, shape = TextOrEmpty)]
    pub exchange: String,
    /// The message's routing key, with placeholders such as `{topic}`, `{type}` and `{key}`.
    #[setting(default = "{topic}")]
    pub routing_key: String,
    /// What happens to an event that is routed to no queue, or whose exchange is missing. `drop`
    /// discards the first kind, and retries the second.
    #[setting(shape = Choice(&["retry", "park", "drop"]))]
    pub unroutable: Unroutable,
    /// Whether an event that is routed to no queue is discarded, as with `unroutable = "drop"`.
    #[setting(flatten)]
    pub unbound: Unbound,
    /// A queue that must exist and be durable. With `declare`, the sink creates and binds it.
    pub queue: Option<String>,
    /// Creates the exchange, the queue and its binding if they are missing. They are durable.
    /// An exchange with placeholders is created for its first event.
    pub declare: bool,
    /// The type of the exchange that `declare` creates.
    pub exchange_type: ExchangeType,
    /// The type of the queue that `declare` creates.
    pub queue_type: QueueType,
    /// The key of the binding that `declare` creates.
    #[setting(default = "#")]
    pub binding_key: String,
    /// The codes of the risks that you take, such as `rabbitmq.temporary-queue`. For any other
    /// risk that the sink finds, events wait.
    #[setting(shape = Texts, comma_separated)]
    pub accept: Vec<String>,
    /// The user; by default the one in the URL, or `guest`. Needs `password`.
    pub user: Option<String>,
    /// The user's password.
    pub password: Option<Secret>,
    /// Logs in as the user that the client certificate names (SASL EXTERNAL).
    pub external: bool,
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
    /// The message's properties, as templates: `type`, `content_type`, `content_encoding`,
    /// `correlation_id`, `reply_to`, `app_id`, `priority` and `expiration`.
    #[setting(templates)]
    pub properties: BTreeMap<String, Secret>,
    /// Names the attributes of CloudEvents `cloudEvents_…`, which JMS clients can read, instead of
    /// `cloudEvents:…`.
    pub cloudevents_underscore: bool,
    /// The server's `max_message_size`, in bytes. Larger events are parked without being sent.
    ///
    /// The default matches RabbitMQ 3.8 to 3.13. The maximum is 512 MiB.
    #[setting(default = "128MiB", shape = Size, range = 1..=512 * MIB)]
    pub max_message_size: usize,
    /// The maximum number of unconfirmed events, over all keys. One channel carries at most a
    /// quarter of this number.
    #[setting(default = "512", range = 1..=MAX_IN_FLIGHT as u64)]
    pub in_flight: usize,
    /// How long to wait for a confirmation before the event is sent again.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting and logging in may take, for each server.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
}

impl RabbitMqConfig {
    /// Refuses impossible values, naming the key and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        self.to_access().check()?;
        check_accept(&self.accept, codes::RABBITMQ)?;
        let names = [("binding_key", Some(&self.binding_key)), ("queue", self.queue.as_ref())];
        for (key, name) in names {
            if name.is_some_and(|name| name.len() > 255 || name.is_empty() && key == "queue") {
                return Err(Error::for_setting(key, "must have 1 to 255 bytes"));
            }
        }
        Ok(())
    }

    pub(crate) fn to_access(&self) -> AccessConfig {
        AccessConfig {
            scheme: Scheme::Amqp,
            servers: self.servers.clone(),
            user: self.user.clone(),
            password: self.password.clone(),
            external: self.external,
            tls: self.tls.clone(),
        }
    }
}

/// The servers, login and TLS settings, shared by the AMQP sink and the stream sink.
pub(crate) struct AccessConfig {
    pub(crate) scheme: Scheme,
    pub(crate) servers: Vec<Secret>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Secret>,
    pub(crate) external: bool,
    pub(crate) tls: TlsConfig,
}

/// Which protocol a server's URL names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scheme {
    /// AMQP 0-9-1.
    Amqp,
    /// The stream protocol.
    Stream,
}

impl AccessConfig {
    /// Refuses settings that contradict each other, naming the key.
    pub(crate) fn check(&self) -> Result<()> {
        if !(1..=MAX_SERVERS).contains(&self.servers.len()) {
            let count = self.servers.len();
            return Err(Error::permanent(format!("servers has {count} entries"))
                .with_remedy(format!("list 1 to {MAX_SERVERS} servers"))
                .with_key("servers"));
        }
        if self.user.is_some() != self.password.is_some() {
            return Err(Error::permanent("user and password must be set together")
                .with_remedy("set both or neither")
                .with_key("user"));
        }
        self.tls.check()?;
        if self.external && self.tls.client_certificate_file.is_none() {
            let text = "needs client_certificate_file and client_key_file";
            return Err(Error::for_setting("external", text));
        }
        if self.external && self.user.is_some() {
            return Err(Error::for_setting("external", "user is also set")
                .with_remedy("remove either `external` or `user`"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "servers = ['amqp://u:hunter2@127.0.0.1']\nexchange = 'e'\n";

    fn read(more: &str) -> Result<RabbitMqConfig, String> {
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
        assert!(read("exchnge = 'a'").is_err());
        assert!(read("unroutable = 'ignore'").expect_err("unknown").contains("park"));
        for (more, key) in [
            ("timeout = '0s'", "timeout"),
            ("connect_timeout = '600001ms'", "connect_timeout"),
            ("in_flight = 641", "in_flight"),
            ("max_message_size = 0", "max_message_size"),
            ("user = 'a'", "password"),
            ("client_key_file = 'a'", "client_certificate_file"),
            ("external = true", "client_certificate_file"),
            ("queue = ''", "queue"),
            ("accept = ['rabbitmq.binding']", "accept"),
        ] {
            let error = read(more).and_then(|config| config.check().map_err(|error| error.chain()));
            let error = error.expect_err(more);
            assert!(error.contains(key), "{more}: {error}");
        }
        assert!(RabbitMqConfig::new(Vec::new(), "e").check().is_err());
        assert!(read("user = 'a'\npassword = 'b'").expect("well-formed").check().is_ok());
    }
}
