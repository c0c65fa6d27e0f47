//! The settings of `kind = "kafka"` in a `[[sink]]` table.
//!
//! Invariant: every text that may be secret becomes a `Secret` while it is read.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::safety::check_accept;
use postrider_core::{Error, Result, Secret, Unroutable};
use postrider_encoding::{Encoding, MessageConfig};
use postrider_settings::units::{TIMEOUTS, to_millis};
use postrider_settings::{Setting, Settings, Shape, Value, choices};
use postrider_transport::{AuthConfig, TlsConfig};

use crate::codes;
use crate::encode::find_topic_name_problem;
use crate::overrides;
use crate::registry_config::RegistryConfig;

/// The longest `transactions` name. With a partition's name it stays far below Kafka's limit.
const MAX_TRANSACTIONS_BYTES: usize = 200;

/// Which timestamp a record carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RecordTime {
    /// The time of sending. A broker deletes records by their timestamp, so with the time of
    /// appending, an event older than the topic's retention would be deleted as soon as it arrives.
    #[default]
    Sent,
    /// The time at which the event was appended.
    Appended,
}

choices!(RecordTime { Sent = "sent", Appended = "appended" });

/// The SASL mechanism for the login.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sasl {
    /// PLAIN, which sends the password itself.
    Plain,
    /// SCRAM with SHA-256, which sends only a proof of the password.
    #[serde(rename = "scram-sha-256")]
    ScramSha256,
    /// SCRAM with SHA-512, which sends only a proof of the password.
    #[serde(rename = "scram-sha-512")]
    ScramSha512,
}

choices!(Sasl { Plain = "plain", ScramSha256 = "scram-sha-256", ScramSha512 = "scram-sha-512" });

/// Whether and how the sink uses Kafka's transactions. `true`, `false` and a name convert into it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Transactions {
    /// Transactions keep a delayed event from arriving after newer events of its key.
    #[default]
    On,
    /// There are no transactions.
    Off,
    /// Transactions also drop duplicates. The name is the prefix of the transactional ids.
    Named(String),
}

impl Transactions {
    pub(crate) fn name(&self) -> Option<&str> {
        if let Self::Named(name) = self { Some(name) } else { None }
    }
}

impl From<bool> for Transactions {
    fn from(is_on: bool) -> Self {
        if is_on { Self::On } else { Self::Off }
    }
}

impl From<String> for Transactions {
    fn from(name: String) -> Self {
        Self::Named(name)
    }
}

impl From<&str> for Transactions {
    fn from(name: &str) -> Self {
        Self::Named(name.to_owned())
    }
}

impl Setting for Transactions {
    const SHAPE: Shape = Shape::TextOrSwitch;

    fn from_value(value: Value) -> Self {
        match value {
            Value::Absent => Self::On,
            Value::Switch(is_on) => is_on.into(),
            name => String::from_value(name).into(),
        }
    }
}

/// Settings of the sink that publishes each event as a record of a Kafka topic.
///
/// The settings of a [`Kafka`](crate::Kafka) sink.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct KafkaConfig {
    /// The brokers to contact first: `host:9093`, separated by commas.
    #[setting(required, comma_separated)]
    pub brokers: String,
    /// The record's topic, with placeholders such as `{topic}`, `{type}` and `{key}`.
    #[setting(default = "{topic}")]
    pub topic: String,
    /// Lets the brokers create a missing topic. They also need `auto.create.topics.enable`.
    pub create_topics: bool,
    /// What happens to an event whose topic is missing.
    pub unroutable: Unroutable,
    /// Which timestamp the record carries. Kafka's retention uses this timestamp.
    pub record_time: RecordTime,
    /// Whether connections are encrypted. By default they are, unless all brokers are on this
    /// machine.
    #[setting(key = "tls")]
    pub encrypt: Option<bool>,
    /// The login mechanism. Needs `user` and `password`. For OAUTHBEARER, set `auth` instead.
    pub sasl: Option<Sasl>,
    /// The user. Needs `sasl` and `password`.
    pub user: Option<String>,
    /// The user's password.
    pub password: Option<Secret>,
    /// How the login gets a token in place of a password.
    #[setting(flatten)]
    pub login: AuthConfig,
    /// TLS certificates, and whether unencrypted connections to other hosts are allowed.
    #[setting(flatten)]
    pub tls: TlsConfig,
    /// By default, transactions keep a delayed event from arriving after newer events of its key.
    /// `false` turns them off. A name also drops duplicates for `read_committed` consumers; it must
    /// be unique among the sinks on these brokers.
    #[setting(shape = TextOrSwitch)]
    pub transactions: Transactions,
    /// With a name in `transactions`: the topic in which the ids of sent events are recorded.
    #[setting(default = "postrider-transactions")]
    pub transactions_topic: String,
    /// The codes of the risks with which the sink sends anyway, such as `kafka.replicas`.
    #[setting(shape = Texts, comma_separated)]
    pub accept: Vec<String>,
    /// Additional librdkafka settings, such as `compression.type`. Settings that could lose,
    /// reorder or hide events are refused.
    pub librdkafka: BTreeMap<String, Secret>,
    /// The format of the message.
    pub encoding: Encoding,
    /// The `source` attribute of CloudEvents; by default `/postrider`.
    pub source: Option<String>,
    /// The headers, names and body that the consumers expect.
    #[setting(flatten)]
    pub message: MessageConfig,
    /// The schema registry whose clients read the records.
    #[setting(flatten)]
    pub registry: RegistryConfig,
    /// How long to wait for a confirmation, including the client's retries, before the event is
    /// sent again.
    ///
    /// The default is longer than a typical leader election.
    #[setting(default = "10s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting may take.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
}

impl KafkaConfig {
    /// Refuses impossible and unsafe values, naming the key and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        let login = [self.sasl.is_some(), self.user.is_some(), self.password.is_some()];
        self.login.check()?;
        if self.login.has_token() && login.contains(&true) {
            return Err(Error::for_setting("auth", "a token logs in with OAUTHBEARER")
                .with_remedy("remove sasl, user and password"));
        }
        if login.contains(&true) && login.contains(&false) {
            return Err(Error::permanent("sasl, user and password must be set together")
                .with_remedy("set all three or none")
                .with_key("sasl"));
        }
        self.tls.check()?;
        self.registry.check()?;
        if self.registry.registry_url.is_some() && self.encoding == Encoding::CloudEventsStructured
        {
            let problem = "a registry's clients cannot read this encoding";
            return Err(Error::for_setting("encoding", problem)
                .with_remedy("use \"plain\" or \"cloudevents-binary\""));
        }
        check_accept(&self.accept, codes::KAFKA)?;
        if let Some(name) = self.transactions.name() {
            let is_name = (1..=MAX_TRANSACTIONS_BYTES).contains(&name.len());
            if !is_name || name.chars().any(char::is_control) {
                let problem = format!(
                    "use a name of 1 to {MAX_TRANSACTIONS_BYTES} bytes that no other sink on \
                     these brokers uses"
                );
                return Err(Error::for_setting("transactions", problem));
            }
        }
        if let Some(why) = find_topic_name_problem(&self.transactions_topic) {
            return Err(Error::for_setting("transactions_topic", why));
        }
        overrides::check(&self.librdkafka, to_millis(self.timeout))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "brokers = '127.0.0.1:9092'\n";

    fn read(more: &str) -> Result<KafkaConfig, String> {
        postrider_settings::from_toml(&format!("{MINIMAL}{more}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn no_secret_shows_in_debug() {
        let more = "password = 'tok3n'\nlibrdkafka = { 'ssl.key.password' = 'hunter2' }";
        let text = format!("{:?}", read(more).expect("valid"));
        assert!(!text.contains("hunter2") && !text.contains("tok3n"), "{text}");
    }

    #[test]
    fn transactions_are_on_unless_they_are_turned_off_or_named() {
        for (more, expected) in [
            ("", Transactions::On),
            ("transactions = true", Transactions::On),
            ("transactions = false", Transactions::Off),
            ("transactions = 'false'", Transactions::Off),
            ("transactions = 'shop'", "shop".into()),
        ] {
            assert_eq!(read(more).expect("valid").transactions, expected, "{more}");
        }
    }

    #[test]
    fn impossible_values_are_refused_by_key() {
        assert!(read("topics = 'a'").is_err());
        assert!(read("unroutable = 'drop'").expect_err("unknown").contains("park"));
        assert!(read("sasl = 'gssapi'").expect_err("unknown").contains("scram-sha-512"));
        for (more, key) in [
            ("timeout = '0s'", "timeout"),
            ("connect_timeout = '600001ms'", "connect_timeout"),
            ("user = 'a'", "sasl"),
            ("sasl = 'plain'", "user"),
            ("sasl = 'plain'\nuser = 'a'", "password"),
            ("auth = 'token-file'\ntoken_file = 'a'\nuser = 'a'", "remove sasl, user"),
            ("auth = 'oauth'", "token_url"),
            ("client_key_file = 'a'", "client_certificate_file"),
            ("accept = ['kafka.transactions']", "kafka.replicas"),
            ("transactions = ''", "transactions"),
            ("transactions = 'a\tb'", "no other sink"),
            ("transactions = 'a'\ntransactions_topic = 'a b'", "transactions_topic"),
            ("librdkafka = { 'acks' = '1' }", "librdkafka"),
        ] {
            let error = read(more).and_then(|config| config.check().map_err(|error| error.chain()));
            let error = error.expect_err(more);
            assert!(error.contains(key), "{more}: {error}");
        }
        for more in ["sasl = 'plain'\nuser = 'a'\npassword = 'b'", "tls = true", ""] {
            assert!(read(more).expect("well-formed").check().is_ok(), "{more}");
        }
    }
}
