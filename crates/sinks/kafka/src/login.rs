//! The brokers' addresses, the login, certificates, and the client's settings.
//!
//! Invariant: no connection without TLS leaves this machine unless the settings say so; a
//! certificate is always verified; the settings that keep events safe and in order are always set.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Result, Secret};
use postrider_settings::read_pem_file;
use postrider_settings::units::to_millis;
use postrider_transport::{
    Audience, Credential, Reload, Reloading, check_plain_text, is_loopback, tls,
};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;

use crate::bearer::TokenKeeper;
use crate::config::{KafkaConfig, Sasl, Transactions};
use crate::overrides::{self, RETRY_BACKOFF_MS};

/// The client's own limit for a record, in bytes. It is above the largest payload as base64 with
/// the largest headers, so that the broker's limit is the one that counts.
const MAX_RECORD_BYTES: usize = 32 << 20;
/// Largest response, in bytes: the metadata of about 150,000 partitions. The client library
/// allocates the declared size, and by default accepts 100 MB on each connection.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// The size of the client's queue in KiB: twice what a relay has in flight by default.
const QUEUE_KIB: usize = 64 << 10;
/// The transaction timeout is twice the sink's `timeout` (for the events and for the commit) plus
/// this margin, in milliseconds. The margin is twice the default sending time of a call.
const TRANSACTION_BEYOND_MS: u64 = 20_000;
/// The client takes a millisecond anyway to add a partition to a transaction.
const TRANSACTION_LINGER_MS: &str = "1";
/// The longest transaction timeout that brokers permit by default (`transaction.max.timeout.ms`).
const MAX_TRANSACTION_MS: u64 = 900_000;
/// The first and the longest backoff for reconnecting to a broker, in milliseconds.
const RECONNECT_MS: (&str, &str) = ("50", "1000");
/// The range that librdkafka accepts for `socket.timeout.ms`.
const SOCKET_TIMEOUT_MS: (u64, u64) = (10, 300_000);
const SETUP_TIMEOUT_MS: u64 = 1_000;

const _: () = assert!(
    postrider_core::limits::MAX_PAYLOAD_BYTES / 3 * 4
        + postrider_core::limits::MAX_HEADERS
            * (postrider_core::limits::MAX_HEADER_NAME_BYTES
                + postrider_core::limits::MAX_HEADER_VALUE_BYTES)
        < MAX_RECORD_BYTES,
    "the client must not refuse what a broker may take"
);

/// The validated addresses and credentials.
pub(crate) struct Login {
    config: KafkaConfig,
    is_local: bool,
    credentials: Reloading<Credentials>,
    pub(crate) tokens: Option<TokenKeeper>,
}

/// The settings with their current secrets. The library reads the certificate files itself.
pub(crate) struct Credentials(KafkaConfig);

impl Reload for Credentials {
    type Config = KafkaConfig;
    const ADAPTER: &'static str = "kafka";

    fn list_secrets(config: &mut KafkaConfig) -> Vec<&mut Secret> {
        config.password.iter_mut().chain(config.librdkafka.values_mut()).collect()
    }

    fn build(config: &KafkaConfig) -> Result<Self> {
        config.check()?;
        Ok(Self(config.clone()))
    }

    fn has_same_address(&self, other: &Self) -> bool {
        self.0.brokers == other.0.brokers
    }
}

impl Login {
    /// Checks addresses, login and the library's settings; connects to nothing.
    pub(crate) fn new(config: &KafkaConfig) -> Result<Self> {
        // librdkafka's threads use OpenSSL even without TLS, and may outlive `main`. Started here,
        // before any client, OpenSSL does not free its state under them when the process exits.
        openssl_sys::init();
        config.check()?;
        let mut is_local = true;
        for (index, broker) in config.brokers.split(',').enumerate() {
            let host = parse_host(broker.trim()).ok_or_else(|| {
                Error::for_setting("brokers", format!("entry {} is not a valid address", index + 1))
                    .with_remedy("use the form host:9092")
            })?;
            if config.encrypt == Some(false) {
                check_plain_text("brokers", host, config.tls.allow_plain, "set tls = true")
                    .map_err(|error| error.with_key("brokers"))?;
            }
            is_local &= is_loopback(host);
        }
        let credentials = Reloading::new(config.clone(), &config.tls)?;
        let first = config.brokers.split(',').find_map(|broker| parse_host(broker.trim()));
        let audience = Audience::Kafka { host: first.unwrap_or_default().to_owned() };
        let tokens = Credential::new(&config.login, audience)?.map(TokenKeeper::new);
        Ok(Self { config: config.clone(), is_local, credentials, tokens })
    }

    /// Returns the same `Arc` until a secret or a certificate file changes.
    pub(crate) fn load_credentials(&self) -> Arc<Credentials> {
        self.credentials.get()
    }

    /// Returns whether connections are encrypted.
    fn has_tls(&self) -> bool {
        self.config.encrypt.unwrap_or(!self.is_local)
    }

    /// Checks that the sink may connect to a broker that other brokers name.
    pub(crate) fn check_broker(&self, host: &str) -> Result<()> {
        if self.has_tls() {
            return Ok(());
        }
        check_plain_text(host, host, self.config.tls.allow_plain, "set tls = true").map_err(|why| {
            Error::transient("the cluster advertises a remote broker, but TLS is off")
                .with_source(why)
        })
    }

    /// Returns the time allowed for connecting, logging in and the first metadata request.
    pub(crate) fn connect_timeout(&self) -> Duration {
        self.config.connect_timeout
    }

    /// Returns the time allowed for a confirmation.
    pub(crate) fn timeout(&self) -> Duration {
        self.config.timeout
    }

    /// Returns `message.max.bytes`, if the user has set it in `librdkafka`.
    pub(crate) fn find_record_limit(&self) -> Option<usize> {
        self.config.librdkafka.get("message.max.bytes")?.expose().parse().ok()
    }

    /// Checks that the certificate files can be read, because the library does not say which one
    /// can't. A failure is transient: the file may be being replaced.
    pub(crate) fn read_files(&self) -> Result<()> {
        for (key, file) in [
            ("ca_file", &self.config.tls.ca_file),
            ("client_certificate_file", &self.config.tls.client_certificate_file),
            ("client_key_file", &self.config.tls.client_key_file),
        ] {
            if let Some(file) = file {
                std::fs::File::open(file).map_err(|cause| {
                    let text = format!("{key}: {} can't be read", file.display());
                    Error::transient(text).with_source(cause)
                })?;
            }
        }
        Ok(())
    }

    /// Returns the settings that all clients share. Certificate files are read when a client is
    /// created.
    fn client_config(&self) -> ClientConfig {
        let credentials = self.load_credentials();
        let config = &credentials.0;
        let mut client = ClientConfig::new();
        client.set_log_level(RDKafkaLogLevel::Warning);
        let (least, most) = SOCKET_TIMEOUT_MS;
        let setup = to_millis(config.connect_timeout).max(SETUP_TIMEOUT_MS);
        let bearer = self.tokens.as_ref().map(|_| "OAUTHBEARER");
        let mechanism = config.sasl.map(mechanism_name).or(bearer);
        let protocol = match (self.has_tls(), mechanism.is_some()) {
            (false, false) => "plaintext",
            (false, true) => "sasl_plaintext",
            (true, false) => "ssl",
            (true, true) => "sasl_ssl",
        };
        for (name, value) in [
            ("bootstrap.servers", config.brokers.as_str()),
            ("client.id", "postrider"),
            ("security.protocol", protocol),
            ("socket.timeout.ms", &to_millis(config.timeout).clamp(least, most).to_string()),
            ("socket.connection.setup.timeout.ms", &setup.to_string()),
            ("socket.nagle.disable", "true"),
            ("socket.keepalive.enable", "true"),
            ("reconnect.backoff.ms", RECONNECT_MS.0),
            ("reconnect.backoff.max.ms", RECONNECT_MS.1),
            ("receive.message.max.bytes", &MAX_RESPONSE_BYTES.to_string()),
            ("log.connection.close", "false"),
            ("enable.metrics.push", "false"),
        ] {
            client.set(name, value);
        }
        for (name, value) in [
            ("sasl.mechanism", mechanism),
            ("sasl.username", config.user.as_deref()),
            ("sasl.password", config.password.as_ref().map(|password| password.expose())),
        ] {
            if let Some(value) = value {
                client.set(name, value);
            }
        }
        set_pem_file(&mut client, "ssl.ca", config.tls.ca_file.as_deref());
        set_pem_file(&mut client, "ssl.certificate", config.tls.client_certificate_file.as_deref());
        set_pem_file(&mut client, "ssl.key", config.tls.client_key_file.as_deref());
        // The library adds these roots to `ssl.ca.location`, and itself reports an unusable
        // `ca_file`.
        if config.tls.system_roots
            && let Ok(roots) = tls::load_roots_pem(&config.tls)
        {
            client.set("ssl.ca.pem", roots);
        }
        client
    }

    /// Returns the settings of a client that queries topics.
    pub(crate) fn admin_config(&self) -> ClientConfig {
        let mut client = self.client_config();
        overrides::apply(&self.load_credentials().0.librdkafka, &mut client);
        client
    }

    /// Returns the settings of a transactional producer. Brokers accept only one producer per id.
    pub(crate) fn transactional_config(&self, id: &str) -> ClientConfig {
        let mut client = self.producer_config(TRANSACTION_LINGER_MS);
        let timeout =
            (2 * to_millis(self.config.timeout) + TRANSACTION_BEYOND_MS).min(MAX_TRANSACTION_MS);
        client.set("transactional.id", id);
        client.set("transaction.timeout.ms", timeout.to_string());
        client
    }

    /// Returns the settings of the sink's main producer.
    pub(crate) fn main_config(&self) -> ClientConfig {
        let mut client = self.producer_config("0");
        if self.config.transactions != Transactions::Off {
            // This client then only checks topics, and needs no producer id.
            client.set("enable.idempotence", "false");
        }
        client
    }

    fn producer_config(&self, linger_ms: &str) -> ClientConfig {
        let config = &self.config;
        let mut client = self.client_config();
        let timeout = to_millis(config.timeout).to_string();
        for (name, value) in [
            ("enable.idempotence", "true"),
            ("acks", "all"),
            ("max.in.flight.requests.per.connection", "5"),
            ("partitioner", "murmur2_random"),
            ("message.timeout.ms", timeout.as_str()),
            ("request.timeout.ms", timeout.as_str()),
            ("linger.ms", linger_ms),
            ("retry.backoff.ms", &RETRY_BACKOFF_MS.to_string()),
            ("message.max.bytes", &MAX_RECORD_BYTES.to_string()),
            ("queue.buffering.max.kbytes", &QUEUE_KIB.to_string()),
            ("allow.auto.create.topics", if config.create_topics { "true" } else { "false" }),
        ] {
            client.set(name, value);
        }
        overrides::apply(&self.load_credentials().0.librdkafka, &mut client);
        client
    }
}

/// Gives the client the path of a PEM file, or its cleaned text if OpenSSL could not read the file
/// as it was saved.
fn set_pem_file(client: &mut ClientConfig, setting: &str, file: Option<&Path>) {
    let Some(file) = file else { return };
    let saved = std::fs::read(file).unwrap_or_default();
    match read_pem_file(file).ok().filter(|clean| clean.trim_ascii_end() != saved.trim_ascii_end())
    {
        Some(clean) => client.set(format!("{setting}.pem"), String::from_utf8_lossy(&clean)),
        None => client.set(format!("{setting}.location"), file.to_string_lossy()),
    };
}

fn mechanism_name(sasl: Sasl) -> &'static str {
    match sasl {
        Sasl::Plain => "PLAIN",
        Sasl::ScramSha256 => "SCRAM-SHA-256",
        Sasl::ScramSha512 => "SCRAM-SHA-512",
    }
}

/// Returns the host of `host:port`, if it is such an address.
pub(crate) fn parse_host(broker: &str) -> Option<&str> {
    let (host, port) = broker.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    let legal = |c: char| c.is_alphanumeric() || "._-:%".contains(c);
    let is_host = !host.is_empty() && host.chars().all(legal);
    (is_host && port.parse::<u16>().is_ok_and(|port| port > 0)).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(config: &KafkaConfig) -> Login {
        Login::new(config).expect("valid")
    }

    fn protocol(config: &KafkaConfig) -> String {
        login(config).client_config().get("security.protocol").expect("set").to_owned()
    }

    #[test]
    fn distant_brokers_get_tls_by_default() {
        for local in ["127.0.0.1:9092", "localhost:9092, [::1]:9093", "127.0.0.2:1"] {
            assert_eq!(protocol(&KafkaConfig::new(local)), "plaintext", "{local}");
        }
        for distant in ["kafka.example:9093", "127.0.0.1:9092,kafka.example:9093"] {
            let config = KafkaConfig::new(distant);
            assert_eq!(protocol(&config), "ssl", "{distant}");
            let mut plain = config;
            plain.encrypt = Some(false);
            assert!(Login::new(&plain).is_err(), "{distant}");
            plain.tls.allow_plain = true;
            assert_eq!(protocol(&plain), "plaintext", "{distant}");
        }
        let user = KafkaConfig {
            sasl: Some(Sasl::ScramSha512),
            user: Some("app".into()),
            password: Some(Secret::new("p4ss")),
            ..KafkaConfig::new("kafka.example:9093")
        };
        assert_eq!(protocol(&user), "sasl_ssl");
        assert_eq!(login(&user).client_config().get("sasl.mechanism"), Some("SCRAM-SHA-512"));
    }

    /// Brokers advertise where clients should connect, and a local broker may name a remote one.
    #[test]
    fn a_broker_elsewhere_is_not_spoken_to_in_the_clear() {
        let local = login(&KafkaConfig::new("127.0.0.1:9092"));
        assert!(
            local.check_broker("localhost").is_ok() && local.check_broker("kafka.example").is_err()
        );
        let mut explicit = KafkaConfig::new("127.0.0.1:9092");
        explicit.tls.allow_plain = true;
        assert!(login(&explicit).check_broker("kafka.example").is_ok());
        assert!(
            login(&KafkaConfig::new("kafka.example:9093")).check_broker("kafka.example").is_ok()
        );
    }

    #[test]
    fn what_is_no_address_is_named_by_its_number() {
        for bad in [
            "",
            "kafka",
            "kafka:",
            "kafka:x",
            "kafka:0",
            ":9092",
            "a:1,",
            "kafka://a:1",
            "::1:9092",
        ] {
            let error = Login::new(&KafkaConfig::new(bad)).err().expect(bad).chain();
            assert!(error.starts_with("brokers: entry "), "{bad}: {error}");
        }
    }

    #[test]
    fn a_transaction_may_take_as_long_as_its_parts() {
        for (timeout_ms, expected) in [(1, "20002"), (10_000, "40000"), (600_000, "900000")] {
            let config =
                KafkaConfig::new("127.0.0.1:9092").timeout(Duration::from_millis(timeout_ms));
            let client = login(&config).transactional_config("orders");
            assert_eq!(client.get("transaction.timeout.ms"), Some(expected));
            client.create_native_config().expect("names and values that the library has");
        }
    }

    #[test]
    fn safe_settings_are_set_and_survive_what_the_user_adds() {
        let mut config = KafkaConfig::new("127.0.0.1:9092");
        config.librdkafka.insert("compression.type".into(), Secret::new("zstd"));
        config.librdkafka.insert("linger.ms".into(), Secret::new("20"));
        let login = login(&config);
        let producer = login.transactional_config("orders");
        for (name, value) in [
            ("enable.idempotence", "true"),
            ("acks", "all"),
            ("max.in.flight.requests.per.connection", "5"),
            ("partitioner", "murmur2_random"),
            ("allow.auto.create.topics", "false"),
            ("message.timeout.ms", "10000"),
            ("compression.type", "zstd"),
            ("linger.ms", "20"),
        ] {
            assert_eq!(producer.get(name), Some(value), "{name}");
        }
        let unfenced = Login::new(&config.transactions(false)).expect("valid").main_config();
        assert_eq!(unfenced.get("enable.idempotence"), Some("true"));
        producer.create_native_config().expect("names and values that the library has");
    }

    #[test]
    fn a_new_client_gets_the_rotated_password() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let password = Secret::new("old").with_file(file.path());
        let config = KafkaConfig {
            sasl: Some(Sasl::Plain),
            user: Some("u".into()),
            password: Some(password),
            ..KafkaConfig::new("localhost:9092")
        };
        let login = Login::new(&config).expect("valid");
        std::fs::write(file.path(), "new").expect("written");
        assert_eq!(login.main_config().get("sasl.password"), Some("new"));
    }
}
