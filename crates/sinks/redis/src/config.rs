//! The settings of `kind = "redis"` in a `[[sink]]` table.
//!
//! Invariant: every text that may be secret becomes a `Secret` while it is read.

use std::time::Duration;

use postrider_core::safety::check_accept;
use postrider_core::{Error, Result, Secret, Unroutable};
use postrider_encoding::{Encoding, MessageConfig};
use postrider_settings::Settings;
use postrider_settings::units::{DAY, TIMEOUTS};
use postrider_transport::{AuthConfig, TlsConfig};

use crate::codes;

/// Settings of the sink that appends each event to a Redis stream.
///
/// The settings of a [`Redis`](crate::Redis) sink.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct RedisConfig {
    /// The server: `rediss://host:6379/0` or `redis://host:6379/0`. It may be any node of a
    /// cluster, or a Sentinel if `sentinel_master` is set.
    #[setting(required)]
    pub url: Secret,
    /// More nodes of the cluster, or more Sentinels, in case the one in `url` is down. Each is a
    /// URL with the same scheme, and without a login.
    pub servers: Vec<Secret>,
    /// The name under which the Sentinels monitor the primary.
    pub sentinel_master: Option<String>,
    /// The user at the Sentinels. Needs `sentinel_password`.
    pub sentinel_user: Option<String>,
    /// The password at the Sentinels. The login in `url`, `user` and `password` is the primary's.
    pub sentinel_password: Option<Secret>,
    /// Confirms an event only when every replica that is online has it (`WAIT`), so that a planned
    /// failover loses nothing.
    #[setting(default = "true")]
    pub wait_for_replicas: bool,
    /// How many replicas must have an event before it is confirmed, even if fewer are online.
    #[setting(default = "0", range = 0..=100)]
    pub min_replicas: u32,
    /// How long events wait for a replica that has gone, in case it has become the primary. They
    /// wait at most 10 s with `sentinel_master`, and 20 s in a cluster. The default exceeds
    /// Sentinel's default `failover-timeout`.
    #[setting(default = "200s", range = 0..=DAY)]
    pub failover_timeout: Duration,
    /// The stream's key, with placeholders such as `{topic}`, `{type}` and `{key}`.
    #[setting(default = "{topic}")]
    pub stream: String,
    /// Whether the first event creates a missing stream.
    #[setting(default = "true")]
    pub create_streams: bool,
    /// With `create_streams = false`: what happens to an event whose stream is missing.
    pub unroutable: Unroutable,
    /// How long the server remembers an event's id and drops duplicates. `"0s"` turns this off.
    ///
    /// The default covers the relay's usual retries.
    #[setting(default = "10m", range = 0..=7 * DAY)]
    pub seen_for: Duration,
    /// The codes of the unsafe set-ups, such as `"redis.persistence"`, to which events are sent
    /// anyway. By default events wait.
    #[setting(shape = Texts, comma_separated)]
    pub accept: Vec<String>,
    /// The user; by default the one in the URL, an Entra token's object id, or `default`. Needs
    /// `password` or a token.
    pub user: Option<String>,
    /// The user's password; by default the one in the URL.
    pub password: Option<Secret>,
    /// How the login gets a token in place of a password.
    #[setting(flatten)]
    pub login: AuthConfig,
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
    /// The name of the field that holds the body.
    #[setting(default = "payload")]
    pub payload_field: String,
    /// How long to wait for an answer before the event is sent again. The sink adds one second for
    /// each 256 KiB in flight.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting may take.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
}

impl RedisConfig {
    /// Refuses impossible values, naming the key and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        check_accept(&self.accept, codes::REDIS)?;
        let unpaired =
            |key, text| Err(Error::permanent(text).with_remedy("set both").with_key(key));
        if self.user.is_some() && self.password.is_none() && !self.login.has_token() {
            return unpaired("user", "user is set without a password");
        }
        if self.sentinel_user.is_some() && self.sentinel_password.is_none() {
            return unpaired("sentinel_user", "sentinel_user: needs sentinel_password");
        }
        if self.sentinel_password.is_some() && self.sentinel_master.is_none() {
            return unpaired("sentinel_password", "sentinel_password: needs sentinel_master");
        }
        self.login.check()?;
        self.tls.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "url = 'redis://u:hunter2@127.0.0.1'\n";

    fn read(more: &str) -> Result<RedisConfig, String> {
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
        assert!(read("strem = 'a'").is_err());
        assert!(read("unroutable = 'drop'").expect_err("unknown").contains("park"));
        for (more, key) in [
            ("timeout = '0s'", "timeout"),
            ("connect_timeout = '600001ms'", "connect_timeout"),
            ("seen_for = '604800001ms'", "seen_for"),
            ("accept = ['redis.failover']", "accept"),
            ("user = 'a'", "password"),
            ("sentinel_user = 'a'", "sentinel_password"),
            ("sentinel_password = 'a'", "sentinel_master"),
            ("client_key_file = 'a'", "client_certificate_file"),
        ] {
            let error = read(more).and_then(|config| config.check().map_err(|error| error.chain()));
            let error = error.expect_err(more);
            assert!(error.contains(key), "{more}: {error}");
        }
        for more in ["user = 'a'\npassword = 'b'", "password = 'b'", "seen_for = '0s'"] {
            assert!(read(more).expect("well-formed").check().is_ok(), "{more}");
        }
    }
}
