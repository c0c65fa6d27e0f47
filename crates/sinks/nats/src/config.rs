//! The settings of `kind = "nats"` in a `[[sink]]` table.
//!
//! Invariant: every text that may be secret becomes a `Secret` while it is read.

use std::time::Duration;

use postrider_core::safety::check_accept;
use postrider_core::{Error, Result, RetryPolicy, Secret, Unroutable};
use postrider_encoding::{Encoding, MessageConfig};
use postrider_settings::Settings;
use postrider_settings::units::TIMEOUTS;
use postrider_transport::TlsConfig;

use crate::codes;

/// The most servers in the list. A cluster announces its other servers itself.
pub(crate) const MAX_SERVERS: usize = 64;

/// Settings of the sink that publishes each event as a message of NATS JetStream.
///
/// The settings of a [`Nats`](crate::Nats) sink.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct NatsConfig {
    /// The servers to contact first: `nats://host:4222` or `tls://host:4222`.
    #[setting(required)]
    pub servers: Vec<Secret>,
    /// Connects only to `servers`, never to the other servers that a cluster announces.
    pub ignore_announced: bool,
    /// Starts TLS without waiting for the server's greeting, for servers with `handshake_first`.
    pub tls_first: bool,
    /// The message's subject, with placeholders such as `{topic}`, `{type}` and `{key}`.
    #[setting(default = "{topic}")]
    pub subject: String,
    /// The stream that must store the events; by default any stream that matches their subjects.
    pub stream: Option<String>,
    /// Sends several events of a key together, if `stream` is set and can keep their order.
    #[setting(default = "true")]
    pub pipelining: bool,
    /// The JetStream domain of the streams; by default that of the connected server.
    pub domain: Option<String>,
    /// The user. Needs `password`.
    pub user: Option<String>,
    /// The user's password.
    pub password: Option<Secret>,
    /// A token, instead of a user.
    pub token: Option<Secret>,
    /// The seed of an NKEY (`SU…`), instead of a user.
    pub nkey: Option<Secret>,
    /// The contents of a credentials file (`"file:app.creds"`), instead of a user.
    pub credentials: Option<Secret>,
    /// TLS certificates, and whether unencrypted connections to other hosts are allowed.
    #[setting(flatten)]
    pub tls: TlsConfig,
    /// What happens to an event whose subject matches no stream.
    pub unroutable: Unroutable,
    /// The codes of the unsafe set-ups, such as `"nats.discard"`, to which events are sent anyway.
    /// By default events wait.
    #[setting(shape = Texts, comma_separated)]
    pub accept: Vec<String>,
    /// The format of the message.
    pub encoding: Encoding,
    /// The `source` attribute of CloudEvents; by default `/postrider`.
    pub source: Option<String>,
    /// The headers, names and body that the consumers expect.
    #[setting(flatten)]
    pub message: MessageConfig,
    /// How long to wait for an acknowledgement before the event is sent again.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting may take.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
    /// The relay's retry policy. The sink warns if retries can last longer than the stream's
    /// `duplicate_window`.
    #[setting(skip)]
    pub retry: RetryPolicy,
}

impl NatsConfig {
    /// Refuses impossible values, naming the key and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        check_accept(&self.accept, codes::NATS)?;
        if self.servers.is_empty() || self.servers.len() > MAX_SERVERS {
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
        let ways = [
            ("user", self.user.is_some()),
            ("token", self.token.is_some()),
            ("nkey", self.nkey.is_some()),
            ("credentials", self.credentials.is_some()),
        ];
        let given: Vec<&str> = ways.iter().filter(|auth| auth.1).map(|auth| auth.0).collect();
        if let [first, second, ..] = given.as_slice() {
            return Err(Error::for_setting(second, format!("{first} is also set"))
                .with_remedy("keep only one of them"));
        }
        for (key, name) in [("stream", &self.stream), ("domain", &self.domain)] {
            if !name.as_deref().is_none_or(is_stream_name) {
                return Err(Error::permanent(format!("{key} is not a valid {key} name"))
                    .with_remedy("it must not contain spaces or any of . * > / \\")
                    .with_key(key));
            }
        }
        Ok(())
    }
}

/// Returns whether a stream can have this name (NATS: ADR-6).
pub(crate) fn is_stream_name(name: &str) -> bool {
    let illegal = |c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c);
    (1..=255).contains(&name.len()) && !name.contains(illegal)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "servers = ['nats://u:hunter2@127.0.0.1']\n";

    fn read(more: &str) -> Result<NatsConfig, String> {
        postrider_settings::from_toml(&format!("{MINIMAL}{more}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn no_secret_shows_in_debug() {
        for key in ["password", "token", "nkey", "credentials"] {
            let text = format!("{:?}", read(&format!("{key} = 'tok3n'")).expect("valid"));
            assert!(!text.contains("hunter2") && !text.contains("tok3n"), "{text}");
        }
    }

    #[test]
    fn impossible_values_are_refused_by_key() {
        assert!(read("subjct = 'a'").is_err());
        assert!(read("unroutable = 'drop'").expect_err("unknown").contains("park"));
        for (more, key) in [
            ("timeout = '0s'", "timeout"),
            ("connect_timeout = '600001ms'", "connect_timeout"),
            ("accept = ['nats.full']", "accept"),
            ("user = 'a'", "password"),
            ("client_key_file = 'a'", "client_certificate_file"),
            ("token = 'a'\nnkey = 'b'", "nkey"),
            ("stream = 'a.b'", "stream"),
            ("domain = 'a b'", "domain"),
            ("stream = ''", "stream"),
        ] {
            let error = read(more).and_then(|config| config.check().map_err(|error| error.chain()));
            let error = error.expect_err(more);
            assert!(error.contains(key), "{more}: {error}");
        }
        assert!(NatsConfig::new(Vec::new()).check().is_err());
        assert!(read("user = 'a'\npassword = 'b'").expect("well-formed").check().is_ok());
    }
}
