//! The emulator's configuration: queues, topics, subscriptions, and their settings.
//!
//! Invariant: in a checked configuration, every entity has a unique name that clients can address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer};

use crate::error::{Error, Result};

/// The largest message of the standard tier, in bytes.
pub const MESSAGE_BYTES_STANDARD: u64 = 256 * 1024;
/// The largest message that an entity may allow, in bytes.
pub const MESSAGE_BYTES_MAX: u64 = 100 * 1024 * 1024;
/// The default capacity of one entity, in bytes of messages.
pub(crate) const ENTITY_BYTES_DEFAULT: u64 = 256 * 1024 * 1024;
/// The longest name of an entity.
pub(crate) const NAME_CHARS_MAX: usize = 260;

/// One namespace and the address at which it listens.
#[derive(Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Where to listen; port 0 takes a free one.
    pub listen: SocketAddr,
    /// The name of the shared access key, which grants access to the whole namespace.
    pub shared_access_key_name: String,
    /// The shared access key.
    pub shared_access_key: String,
    /// The SQLite file that keeps the entities across restarts. Without it, everything is in
    /// memory. The file is created if it is missing, and only one emulator can use it at a time.
    pub data: Option<PathBuf>,
    /// The queues, by name.
    pub queues: BTreeMap<String, Entity>,
    /// The topics, by name.
    pub topics: BTreeMap<String, Topic>,
}

impl Default for Config {
    /// Returns a configuration with a free loopback port, a publicly known access key, and no
    /// entities.
    fn default() -> Self {
        Self {
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            shared_access_key_name: "RootManageSharedAccessKey".to_owned(),
            shared_access_key: "SAS_KEY_VALUE".to_owned(),
            data: None,
            queues: BTreeMap::new(),
            topics: BTreeMap::new(),
        }
    }
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Config")
            .field("listen", &self.listen)
            .field("data", &self.data)
            .field("queues", &self.queues)
            .field("topics", &self.topics)
            .finish_non_exhaustive()
    }
}

/// Settings of a queue or of a subscription.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Entity {
    /// Whether every message needs a session id, and every receiver must lock a session.
    pub requires_session: bool,
    /// How long duplicate detection remembers a message id. `None` turns duplicate detection off.
    #[serde(deserialize_with = "optional_duration")]
    pub duplicate_detection_window: Option<Duration>,
    /// Whether the entity acts as a partitioned one. Duplicate detection then also compares the
    /// partition key. With sessions or duplicate detection, a batch must have one such key.
    pub enable_partitioning: bool,
    /// The largest message, in bytes.
    pub max_message_bytes: u64,
    /// How long a message or a session is locked for its receiver.
    #[serde(deserialize_with = "duration")]
    pub lock_duration: Duration,
    /// A message goes to the dead-letter queue after this many unsuccessful deliveries.
    pub max_delivery_count: u32,
    /// The time to live of messages that set none, and the upper limit for those that set one.
    #[serde(deserialize_with = "optional_duration")]
    pub default_time_to_live: Option<Duration>,
    /// Whether an expired message goes to the dead-letter queue. Otherwise it is deleted.
    pub dead_letter_on_expiration: bool,
    /// The entity's capacity in bytes of messages, not counting its dead letters.
    pub max_entity_bytes: u64,
}

impl Default for Entity {
    /// The service's default queue settings, with a lock of 60 s.
    fn default() -> Self {
        Self {
            requires_session: false,
            duplicate_detection_window: None,
            enable_partitioning: false,
            max_message_bytes: MESSAGE_BYTES_STANDARD,
            lock_duration: Duration::from_secs(60),
            max_delivery_count: 10,
            default_time_to_live: None,
            dead_letter_on_expiration: false,
            max_entity_bytes: ENTITY_BYTES_DEFAULT,
        }
    }
}

/// Settings of a topic.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Topic {
    /// How long duplicate detection remembers a message id. `None` turns duplicate detection off.
    #[serde(deserialize_with = "optional_duration")]
    pub duplicate_detection_window: Option<Duration>,
    /// Whether the entity acts as a partitioned one. Duplicate detection then also compares the
    /// partition key. With sessions or duplicate detection, a batch must have one such key.
    pub enable_partitioning: bool,
    /// The largest message, in bytes.
    pub max_message_bytes: u64,
    /// The time to live of messages that set none, and the upper limit for those that set one.
    #[serde(deserialize_with = "optional_duration")]
    pub default_time_to_live: Option<Duration>,
    /// The subscriptions, by name. Each gets a copy of every message; there are no filters.
    pub subscriptions: BTreeMap<String, Entity>,
}

impl Default for Topic {
    fn default() -> Self {
        Self {
            duplicate_detection_window: None,
            enable_partitioning: false,
            max_message_bytes: MESSAGE_BYTES_STANDARD,
            default_time_to_live: None,
            subscriptions: BTreeMap::new(),
        }
    }
}

impl Topic {
    /// Adds a subscription.
    #[must_use]
    pub fn with_subscription(mut self, name: impl Into<String>, settings: Entity) -> Self {
        self.subscriptions.insert(name.into(), settings);
        self
    }

    /// Returns the settings of the topic's own entity, to which senders attach.
    pub(crate) fn to_entity(&self) -> Entity {
        Entity {
            duplicate_detection_window: self.duplicate_detection_window,
            enable_partitioning: self.enable_partitioning,
            max_message_bytes: self.max_message_bytes,
            default_time_to_live: self.default_time_to_live,
            ..Entity::default()
        }
    }
}

impl Config {
    /// Stores the entities in this file, so that they survive a restart.
    #[must_use]
    pub fn with_data(mut self, path: impl Into<PathBuf>) -> Self {
        self.data = Some(path.into());
        self
    }

    /// Adds a queue.
    #[must_use]
    pub fn with_queue(mut self, name: impl Into<String>, settings: Entity) -> Self {
        self.queues.insert(name.into(), settings);
        self
    }

    /// Adds a topic.
    #[must_use]
    pub fn with_topic(mut self, name: impl Into<String>, topic: Topic) -> Self {
        self.topics.insert(name.into(), topic);
        self
    }

    /// Parses a configuration from TOML and checks it.
    ///
    /// # Errors
    /// When a setting is unknown, has the wrong type or has an invalid value.
    pub fn from_toml(text: &str) -> Result<Self> {
        let config: Self = toml::from_str(text).map_err(|error| Error::Syntax(Box::new(error)))?;
        config.check()?;
        Ok(config)
    }

    /// Validates the configuration before anything starts.
    pub(crate) fn check(&self) -> Result<()> {
        let mut names = BTreeSet::new();
        for (name, settings) in &self.queues {
            check_name(name)?;
            check_entity(name, settings)?;
            if !names.insert(name.to_lowercase()) {
                return Err(config_error(name, "there are two entities of this name"));
            }
        }
        for (name, topic) in &self.topics {
            check_name(name)?;
            check_entity(name, &topic.to_entity())?;
            if !names.insert(name.to_lowercase()) {
                return Err(config_error(name, "there are two entities of this name"));
            }
            let mut subscriptions = BTreeSet::new();
            for (subscription, settings) in &topic.subscriptions {
                check_name(subscription)?;
                check_entity(subscription, settings)?;
                if subscription.contains('/') {
                    return Err(config_error(subscription, "a subscription's name has no slash"));
                }
                if !subscriptions.insert(subscription.to_lowercase()) {
                    return Err(config_error(subscription, "its topic has two of this name"));
                }
            }
        }
        if self.shared_access_key.is_empty() || self.shared_access_key.contains(';') {
            return Err(config_error("shared_access_key", "give it one or more characters, no ;"));
        }
        Ok(())
    }
}

fn check_name(name: &str) -> Result<()> {
    if name.is_empty() || name.chars().count() > NAME_CHARS_MAX {
        return Err(config_error(name, "a name has 1 to 260 characters"));
    }
    let parts: Vec<&str> = name.split('/').collect();
    let allowed = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_' | '~');
    if parts.iter().any(|part| part.is_empty() || !part.chars().all(allowed)) {
        return Err(config_error(name, "a name has letters, digits, . - _ ~ and single slashes"));
    }
    if parts.iter().any(|part| part.eq_ignore_ascii_case("subscriptions")) {
        return Err(config_error(name, "no part of a name is `subscriptions`"));
    }
    Ok(())
}

fn check_entity(name: &str, settings: &Entity) -> Result<()> {
    if !(1..=MESSAGE_BYTES_MAX).contains(&settings.max_message_bytes) {
        return Err(config_error(name, "max_message_bytes lies between 1 and 104857600"));
    }
    if settings.max_delivery_count == 0 {
        return Err(config_error(name, "max_delivery_count is at least 1"));
    }
    if settings.lock_duration.is_zero() {
        return Err(config_error(name, "lock_duration is more than nothing"));
    }
    Ok(())
}

fn config_error(name: &str, problem: &str) -> Error {
    Error::Config { name: name.to_owned(), problem: problem.to_owned() }
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    let parsed = text.parse::<jiff::SignedDuration>().map_err(serde::de::Error::custom)?;
    parsed.try_into().map_err(|_| serde::de::Error::custom("a duration is not negative"))
}

fn optional_duration<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    duration(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_and_the_rest_has_defaults() {
        let text = "[queues.orders]\nrequires_session = true\nlock_duration = \"5s\"\n\
            duplicate_detection_window = \"10m\"\n[topics.t.subscriptions.a]\n";
        let config = Config::from_toml(text).expect("it is right");
        let orders = &config.queues["orders"];
        assert!(orders.requires_session);
        assert_eq!(orders.lock_duration, Duration::from_secs(5));
        assert_eq!(orders.duplicate_detection_window, Some(Duration::from_secs(600)));
        assert_eq!(orders.max_message_bytes, 262_144);
        assert_eq!(config.topics["t"].subscriptions["a"].max_delivery_count, 10);
        assert_eq!(config.listen, "127.0.0.1:0".parse().expect("an address"));
    }

    #[test]
    fn what_cannot_be_is_refused_by_name() {
        for (text, part) in [
            ("[queues.orders]\nsession = true\n", "can't be read"),
            ("[queues.orders]\nlock_duration = \"-5s\"\n", "can't be read"),
            ("[queues.orders]\nlock_duration = \"0s\"\n", "orders: lock_duration"),
            ("[queues.orders]\nmax_delivery_count = 0\n", "orders: max_delivery_count"),
            ("[queues.orders]\nmax_message_bytes = 0\n", "orders: max_message_bytes"),
            ("[queues.orders]\n[queues.ORDERS]\n", "two entities"),
            ("[queues.orders]\n[topics.Orders]\n", "two entities"),
            ("[queues.\"a//b\"]\n", "single slashes"),
            ("[queues.\"a/Subscriptions/b\"]\n", "no part"),
            ("[topics.t.subscriptions.\"a/b\"]\n", "no slash"),
            ("shared_access_key = \"\"\n", "shared_access_key"),
        ] {
            let error = Config::from_toml(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn the_key_is_not_shown() {
        let shown = format!("{:?}", Config::default());
        assert!(!shown.contains("SAS_KEY_VALUE"), "{shown}");
    }
}
