//! The settings of `kind = "servicebus"` in a `[[sink]]` table.
//!
//! Invariant: the connection string is a `Secret` from the moment it is parsed.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::{Error, Headers, Result, Secret};
use postrider_encoding::{Encoding, MessageConfig};
use postrider_settings::units::{DAY, SECOND, TIMEOUTS};
use postrider_settings::{EntraConfig, Settings, choices};
use postrider_transport::TlsConfig;

/// The service's limit on the length of a queue's or topic's name.
const MAX_ENTITY_BYTES: usize = 260;

/// What becomes of an event whose key is longer than a session id may be (128 characters).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LongKeys {
    /// The event is parked, with the reason.
    #[default]
    Refuse,
    /// The session id is `sha256:` and the key's hash. The key itself travels as a property.
    Hash,
}

choices!(LongKeys { Refuse = "refuse", Hash = "hash" });

/// How the sink authenticates to the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Auth {
    /// The key or the signature in the connection string.
    #[default]
    ConnectionString,
    /// Tokens of Microsoft Entra ID. Needs the feature `entra`.
    Entra,
}

choices!(Auth { ConnectionString = "connection-string", Entra = "entra" });

/// How the sink connects to the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Transport {
    /// TLS to port 5671.
    #[default]
    Tcp,
    /// A WebSocket over TLS to port 443.
    WebSocket,
}

choices!(Transport { Tcp = "tcp", WebSocket = "websocket" });

/// Settings of the sink that sends each event to Azure Service Bus, with one session per key.
///
/// The settings of a [`ServiceBus`](crate::ServiceBus) sink. It needs `connection_string`, or
/// `namespace` and `entra`.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct ServiceBusConfig {
    /// The connection string from the Azure portal:
    /// `Endpoint=sb://…;SharedAccessKeyName=…;SharedAccessKey=…`. Required unless `auth = "entra"`.
    ///
    /// With Entra ID or your own `TokenSource`, set only `Endpoint`.
    pub connection_string: Secret,
    /// How the sink authenticates: with the key of the connection string, or with Microsoft Entra
    /// ID (needs the cargo feature `entra`).
    pub auth: Auth,
    /// With `auth = "entra"`: the namespace's host, such as `shop.servicebus.windows.net`.
    pub namespace: Option<String>,
    /// The identity for `auth = "entra"`.
    #[setting(flatten)]
    pub entra: EntraConfig,
    /// With `auth = "entra"`: where to sign in; by default `AZURE_AUTHORITY_HOST`, or the public
    /// cloud.
    pub authority: Option<String>,
    /// The queue or topic; by default the `EntityPath` of the connection string.
    pub entity: Option<String>,
    /// How the sink connects: `tcp` uses port 5671, `websocket` uses port 443.
    pub transport: Transport,
    /// With `transport = "websocket"`: the HTTP proxy, such as `https://user:password@proxy:3128`.
    /// Variables such as `HTTPS_PROXY` are never read.
    pub proxy: Option<Secret>,
    /// The format of the message.
    pub encoding: Encoding,
    /// The `source` attribute of CloudEvents; by default `/postrider`.
    pub source: Option<String>,
    /// The headers, names and body that the consumers expect.
    #[setting(flatten)]
    pub message: MessageConfig,
    /// The message's properties, as templates: `subject`, `content_type`, `correlation_id`, `to`,
    /// `reply_to` and `reply_to_session_id`.
    #[setting(templates)]
    pub properties: BTreeMap<String, Secret>,
    /// Names the attributes of CloudEvents `cloudEvents_…`, which JMS clients can read, instead of
    /// `cloudEvents:…`.
    pub cloudevents_underscore: bool,
    /// What happens to a key of more than 128 characters: `refuse` parks the event, `hash` uses a
    /// hash as the session id.
    pub long_keys: LongKeys,
    /// The event header that holds the scheduled enqueue time, in RFC 3339. Later events of the
    /// same key overtake a scheduled event.
    pub scheduled_time_header: Option<String>,
    /// The event header that holds the time to live, such as `90s`. When a message expires, Service
    /// Bus expires all messages of its session.
    pub time_to_live_header: Option<String>,
    /// The duplicate detection window that is configured on the queue or topic. The sink uses it
    /// only to warn about possible duplicates.
    #[setting(range = 20 * SECOND..=7 * DAY)]
    pub dedup_window: Option<Duration>,
    /// The maximum number of unconfirmed sends, over all keys.
    ///
    /// The default is enough even with high latency.
    #[setting(default = "256", range = 1..=2_048)]
    pub in_flight: usize,
    /// How long to wait for a confirmation before the event is sent again.
    #[setting(default = "15s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting may take, until the link is open.
    #[setting(default = "10s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
    /// The lifetime of the tokens that the sink creates from the key. The sink renews them before
    /// they expire.
    ///
    /// The default matches the official clients.
    #[setting(default = "20m", range = SECOND..=DAY)]
    pub token_ttl: Duration,
    /// TLS certificates, and whether unencrypted connections to other hosts are allowed.
    #[setting(flatten)]
    pub tls: TlsConfig,
}

impl ServiceBusConfig {
    /// Refuses invalid values. The error names the setting and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        if self.proxy.is_some() && self.transport != Transport::WebSocket {
            return Err(Error::permanent("proxy needs transport = \"websocket\"")
                .with_remedy("add that setting")
                .with_key("proxy"));
        }
        for (key, name) in [
            ("scheduled_time_header", &self.scheduled_time_header),
            ("time_to_live_header", &self.time_to_live_header),
        ] {
            if let Some(Err(cause)) = name.as_ref().map(|name| Headers::new().insert(name, "")) {
                return Err(Error::for_setting(key, cause));
            }
        }
        match self.auth {
            Auth::ConnectionString => self.check_without_entra(),
            Auth::Entra => self.check_entra(),
        }
    }

    fn check_without_entra(&self) -> Result<()> {
        for (key, given) in
            [("namespace", self.namespace.is_some()), ("authority", self.authority.is_some())]
        {
            if given {
                return Err(Error::permanent(format!("{key} is only used with auth = \"entra\""))
                    .with_key(key));
            }
        }
        self.entra.check(false)?;
        if self.connection_string.expose().is_empty() {
            Err(Error::for_setting("connection_string", "is missing")
                .with_remedy("set it, or set `namespace` and auth = \"entra\""))
        } else {
            Ok(())
        }
    }

    fn check_entra(&self) -> Result<()> {
        if self.namespace.is_some() != self.connection_string.expose().is_empty() {
            let problem = "with auth = \"entra\", set either `namespace` or a connection_string \
                 that has only the Endpoint";
            return Err(Error::for_setting("namespace", problem));
        }
        self.entra.check(true)
    }

    /// Returns the connection string, or one that is built from `namespace`.
    pub(crate) fn address(&self) -> Secret {
        match &self.namespace {
            Some(host) => Secret::new(format!("Endpoint=sb://{host}")),
            None => self.connection_string.clone(),
        }
    }

    /// Returns the queue or topic to send to, from the `entity` setting or the connection string's
    /// `EntityPath`.
    pub(crate) fn resolve_entity(&self, path: Option<&str>) -> Result<String> {
        let entity = match (self.entity.as_deref(), path) {
            (Some(entity), Some(path)) if !entity.eq_ignore_ascii_case(path) => {
                return Err(Error::permanent(
                    "entity contradicts the EntityPath of connection_string",
                )
                .with_remedy("remove one of them")
                .with_key("entity"));
            }
            (Some(entity), _) | (None, Some(entity)) => entity.trim_matches('/'),
            (None, None) => {
                return Err(Error::permanent(
                    "entity is missing, and connection_string has no EntityPath",
                )
                .with_remedy("set `entity` to the name of the queue or topic")
                .with_key("entity"));
            }
        };
        let legal = |c: char| !c.is_control() && !c.is_whitespace() && !"?#@*\\".contains(c);
        if entity.is_empty() || entity.len() > MAX_ENTITY_BYTES || !entity.chars().all(legal) {
            return Err(Error::permanent("entity is not a valid queue or topic name")
                .with_remedy(format!("use 1 to {MAX_ENTITY_BYTES} characters without spaces"))
                .with_key("entity"));
        }
        Ok(entity.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "connection_string = 'Endpoint=sb://h;SharedAccessKey=hunter2'\n";

    fn read(more: &str) -> Result<ServiceBusConfig, String> {
        postrider_settings::from_toml(&format!("{MINIMAL}{more}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn no_secret_shows_in_debug() {
        let text = format!("{:?}", read("entity = 'orders'").expect("valid"));
        assert!(!text.contains("hunter2") && text.contains("orders"), "{text}");
    }

    #[test]
    fn impossible_values_are_refused_by_key() {
        assert!(read("enttiy = 'q'").is_err());
        assert!(read("encoding = 'cloudevents'").expect_err("unknown").contains("plain"));
        assert!(read("long_keys = 'cut'").expect_err("unknown").contains("refuse"));
        for (more, key) in [
            ("timeout = '0s'", "timeout"),
            ("connect_timeout = '999999999ms'", "connect_timeout"),
            ("in_flight = 0", "in_flight"),
            ("proxy = 'https://proxy'", "proxy needs transport"),
            ("scheduled_time_header = 'deliver at'", "scheduled_time_header"),
            ("time_to_live_header = ''", "time_to_live_header"),
            ("token_ttl = '999ms'", "token_ttl"),
            ("dedup_window = '604800001ms'", "dedup_window"),
        ] {
            let error = read(more).and_then(|config| config.check().map_err(|error| error.chain()));
            let error = error.expect_err(more);
            assert!(error.contains(key), "{more}: {error}");
        }
        assert!(read("long_keys = 'hash'").expect("well-formed").check().is_ok());
    }

    #[test]
    fn entra_needs_a_credential_and_no_key() {
        let given = |text: &str| {
            let config: ServiceBusConfig =
                postrider_settings::from_toml(text).expect("well-formed");
            assert!(!format!("{config:?}").contains("hunter2"), "{config:?}");
            config.check().map_err(|error| error.to_string())
        };
        let namespace = "auth = 'entra'\nnamespace = 'shop.servicebus.windows.net'\n";
        let secret = "credential = 'client-secret'\nclient_secret = 'hunter2'\n";
        for (text, missing) in [
            (namespace.to_owned(), "credential: is missing"),
            ("auth = 'entra'\ncredential = 'azure-cli'".into(), "namespace: with auth"),
            (format!("{namespace}{MINIMAL}"), "namespace: with auth"),
            (format!("{namespace}{secret}client_id = 'a'"), "tenant_id: is missing"),
            (format!("{namespace}{secret}tenant_id = 'a'"), "client_id: is missing"),
            (
                format!("{namespace}credential = 'azure-cli'\nclient_secret = 'hunter2'"),
                "client_secret: is only used",
            ),
            (format!("{MINIMAL}tenant_id = 'a'"), "tenant_id is only used with"),
            ("entity = 'q'".into(), "connection_string: is missing"),
        ] {
            let error = given(&text).expect_err(missing);
            assert!(error.contains(missing), "{text}: {error}");
        }
        let whole = format!("{namespace}{secret}tenant_id = 'a'\nclient_id = 'b'");
        assert_eq!(given(&whole), Ok(()));
        for name in ["managed-identity", "workload-identity", "azure-cli"] {
            assert_eq!(given(&format!("{namespace}credential = '{name}'")), Ok(()), "{name}");
        }
        let config: ServiceBusConfig = postrider_settings::from_toml(&whole).expect("well-formed");
        assert_eq!(config.address().expose(), "Endpoint=sb://shop.servicebus.windows.net");
    }

    #[test]
    fn the_entity_is_named_once() {
        let named = read("entity = '/orders/'").expect("valid");
        assert_eq!(named.resolve_entity(None).expect("named"), "orders");
        let unnamed = read("").expect("valid");
        assert_eq!(unnamed.resolve_entity(Some("events")).expect("in the path"), "events");
        for (config, path, expected) in [
            (&unnamed, None, "entity is missing"),
            (&named, Some("events"), "contradicts"),
            (&read("entity = 'a b'").expect("valid"), None, "not a valid queue or topic name"),
            (&read("entity = '/'").expect("valid"), None, "not a valid queue or topic name"),
        ] {
            let error = config.resolve_entity(path).expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
