//! Turns the settings into the servers' addresses, credentials and certificates.
//!
//! Invariant: a certificate is always verified, and a remote server without TLS needs
//! `allow_plain`.

use std::sync::Arc;

use lapin::auth::AuthProvider;
use lapin::types::{LongString, ShortString};
use lapin::uri::{AMQPScheme, AMQPUri};
use postrider_core::{Error, Result, Secret};
use postrider_transport::tls::{self, ClientConfig, ServerName, Verify};
use postrider_transport::{Reload, check_plain_text, normalize_host};

use crate::codes;
use crate::config::{AccessConfig, Scheme};

/// The validated addresses and credentials.
pub(crate) struct Login {
    pub(crate) addresses: Vec<Address>,
    /// The TLS settings, if any of the addresses uses TLS.
    tls: Option<Arc<ClientConfig>>,
    allow_plain: bool,
}

/// One entry of `servers`, parsed.
#[derive(Clone)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) is_encrypted: bool,
    pub(crate) vhost: String,
    pub(crate) auth: AuthMethod,
}

/// How the sink authenticates.
#[derive(Clone)]
pub(crate) enum AuthMethod {
    Password {
        user: String,
        password: String,
    },
    /// SASL EXTERNAL: the sink logs in as the user that the client certificate names.
    External,
}

impl AuthProvider for AuthMethod {
    fn mechanism(&self) -> ShortString {
        match self {
            Self::Password { .. } => "PLAIN".into(),
            Self::External => "EXTERNAL".into(),
        }
    }

    fn auth_starter(&self) -> Result<LongString, String> {
        Ok(match self {
            Self::Password { user, password } => format!("\0{user}\0{password}").into(),
            Self::External => LongString::default(),
        })
    }
}

impl Reload for Login {
    type Config = AccessConfig;
    const ADAPTER: &'static str = "rabbitmq";

    fn list_secrets(config: &mut AccessConfig) -> Vec<&mut Secret> {
        config.servers.iter_mut().chain(&mut config.password).collect()
    }

    fn build(config: &AccessConfig) -> Result<Self> {
        let numbered = config.servers.iter().zip(1..);
        let addresses: Vec<Address> = numbered
            .map(|(server, number)| parse_server(server.expose(), number, config))
            .collect::<Result<_>>()?;
        let encrypted = addresses.iter().any(|address| address.is_encrypted);
        let tls =
            encrypted.then(|| tls::load(&config.tls, Verify::Full)).transpose()?.map(Arc::new);
        Ok(Self { addresses, tls, allow_plain: config.tls.allow_plain })
    }

    fn has_same_address(&self, other: &Self) -> bool {
        let mut pairs = self.addresses.iter().zip(&other.addresses);
        pairs.all(|(a, b)| a.host == b.host && a.port == b.port && a.vhost == b.vhost)
    }
}

impl Login {
    /// Returns the address of a node that a server advertised, with the login and virtual host of
    /// the first configured server. Returns `None` if the password would go there in plain text and
    /// that is not allowed.
    pub(crate) fn node_address(&self, host: &str, port: u16) -> Option<Address> {
        let first = self.addresses.first()?;
        if first.is_encrypted {
            ServerName::try_from(host).ok()?;
        } else {
            check_plain_text("servers", host, self.allow_plain, "use TLS").ok()?;
        }
        Some(Address { host: host.to_owned(), port, ..first.clone() })
    }

    /// Returns the TLS settings if the address uses TLS.
    pub(crate) fn tls_config(&self, address: &Address) -> Option<Arc<ClientConfig>> {
        let settings = || self.tls.clone().expect("loaded for every list that uses TLS");
        address.is_encrypted.then(settings)
    }
}

/// Parses one entry of `servers`.
fn parse_server(text: &str, number: usize, config: &AccessConfig) -> Result<Address> {
    let refused = |why: &str| Error::for_setting("servers", format!("entry {number} {why}"));
    let (invalid, examples, tls_scheme) = match config.scheme {
        Scheme::Amqp => (
            "is not a valid address",
            "use amqps://host:5671/vhost or amqp://host:5672/vhost",
            "amqps://",
        ),
        Scheme::Stream => (
            "is not a valid stream address",
            "use rabbitmq-stream+tls://host:5551/vhost or rabbitmq-stream://host:5552/vhost",
            "rabbitmq-stream+tls://",
        ),
    };
    let invalid_error = || refused(invalid).with_remedy(examples);
    if text.contains('?') {
        return Err(refused("has query parameters, which are not supported")
            .with_remedy("use the sink's settings instead"));
    }
    let url = match config.scheme {
        Scheme::Amqp => text.parse().ok(),
        Scheme::Stream => parse_stream_url(text),
    };
    let url: AMQPUri = url.ok_or_else(invalid_error)?;
    // The library's URL parser turns every IPv6 host into localhost.
    let host = parse_ipv6_host(text).map_or(url.authority.host, str::to_owned);
    let encrypted = url.scheme == AMQPScheme::AMQPS;
    if !encrypted {
        let subject = format!("servers: entry {number}");
        check_plain_text(&subject, &host, config.tls.allow_plain, &format!("use {tls_scheme}"))
            .map_err(|error| error.with_key("servers"))?;
    }
    if config.external && !encrypted {
        return Err(refused("does not use TLS, but `external = true` requires it")
            .with_remedy(format!("use {tls_scheme}")));
    }
    if url.vhost.is_empty() {
        return Err(refused("has an empty virtual host")
            .with_remedy("remove the final / to use the default virtual host")
            .with_code(codes::CONFIG_VALID));
    }
    if url.vhost.len() > 255 {
        return Err(refused("has a virtual host of more than 255 bytes"));
    }
    let auth = match (config.external, &config.user, &config.password) {
        (true, ..) => AuthMethod::External,
        (false, Some(user), Some(password)) => {
            AuthMethod::Password { user: user.to_owned(), password: password.expose().to_owned() }
        }
        (false, ..) => {
            let user = url.authority.userinfo;
            AuthMethod::Password { user: user.username, password: user.password }
        }
    };
    if encrypted && ServerName::try_from(host.as_str()).is_err() {
        return Err(invalid_error());
    }
    Ok(Address { host, port: url.authority.port, is_encrypted: encrypted, vhost: url.vhost, auth })
}

/// A server: host, port and virtual host.
pub(crate) type ServerLocation = (String, u16, String);

/// Parses which server a stream URL names. All names of this machine count as the same host.
pub(crate) fn parse_stream_location(text: &str) -> Option<ServerLocation> {
    let url = parse_stream_url(text)?;
    let host = parse_ipv6_host(text).map_or(url.authority.host, str::to_owned);
    Some((normalize_host(&host), url.authority.port, url.vhost))
}

/// Returns the host of a URL if it is an IPv6 address.
fn parse_ipv6_host(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once("://")?;
    let authority = rest.split('/').next()?;
    let host = authority.rsplit('@').next()?;
    Some(host.strip_prefix('[')?.split_once(']')?.0)
}

/// Parses a stream URL. It has the form of an AMQP URL, with a different default port.
fn parse_stream_url(text: &str) -> Option<AMQPUri> {
    let (scheme, rest, port) = match text.strip_prefix("rabbitmq-stream+tls://") {
        Some(rest) => ("amqps", rest, 5_551),
        None => ("amqp", text.strip_prefix("rabbitmq-stream://")?, 5_552),
    };
    let mut url: AMQPUri = format!("{scheme}://{rest}").parse().ok()?;
    let authority = rest.split('/').next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    let behind = host.rsplit(']').next().unwrap_or_default();
    if host.is_empty() || host.starts_with(':') {
        return None;
    }
    if !behind.contains(':') {
        url.authority.port = port;
    }
    Some(url)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RabbitMqConfig;
    use postrider_transport::Reloading;

    fn build_login(config: &RabbitMqConfig) -> Result<Login> {
        config.check()?;
        Login::build(&config.to_access())
    }

    fn login(server: &str) -> Result<Login> {
        build_login(&RabbitMqConfig::new(vec![Secret::new(server)], "e"))
    }

    fn error(server: &str) -> Option<String> {
        login(server).err().map(|error| error.chain())
    }

    #[test]
    fn distant_servers_need_tls() {
        for fine in ["amqp://127.0.0.1", "amqp://localhost:5673/%2F", "amqp://[::1]/a"] {
            assert_eq!(error(fine), None, "{fine}");
        }
        let text = error("amqp://u:hunter2@a.example").expect("refused");
        assert!(text.contains("allow_plain") && !text.contains("hunter2"), "{text}");
        let text = error("amqp://u:hunter2@[2001:db8::1]:5672/v").expect("refused");
        assert!(text.contains("allow_plain"), "{text}");
        for other in ["http://127.0.0.1", "127.0.0.1", "amqp://127.0.0.1?heartbeat=1"] {
            assert!(error(other).expect("refused").contains("entry 1"), "{other}");
        }
    }

    /// The rule against plain-text passwords also holds for a node that a server advertises.
    #[test]
    fn nodes_that_a_server_names_need_tls_as_well() {
        let distant = |server: &str| login(server).expect("valid").node_address("b.example", 5_552);
        assert!(distant("amqp://127.0.0.1").is_none());
        let encrypted = distant("amqps://u:p@127.0.0.1/v").expect("allowed");
        assert!(encrypted.is_encrypted && encrypted.vhost == "v");
        let here = login("amqp://127.0.0.1").expect("valid").node_address("localhost", 5_552);
        assert_eq!(here.expect("allowed").port, 5_552);
    }

    #[test]
    fn urls_of_streams_have_their_own_schemes_and_ports() {
        let read = |text: &str| {
            let url = parse_stream_url(text)?;
            let host = parse_ipv6_host(text).map_or(url.authority.host, str::to_owned);
            Some((url.scheme, host, url.authority.port, url.vhost))
        };
        for (text, scheme, host, port, vhost) in [
            ("rabbitmq-stream://a", AMQPScheme::AMQP, "a", 5_552, "/"),
            ("rabbitmq-stream://u:p@a:5672/v", AMQPScheme::AMQP, "a", 5_672, "v"),
            ("rabbitmq-stream+tls://u:p@a", AMQPScheme::AMQPS, "a", 5_551, "/"),
            ("rabbitmq-stream://[::1]/v", AMQPScheme::AMQP, "::1", 5_552, "v"),
        ] {
            assert_eq!(read(text), Some((scheme, host.into(), port, vhost.into())), "{text}");
        }
        assert!(read("amqp://a").is_none() && read("rabbitmq-stream://").is_none());
    }

    #[test]
    fn the_keys_come_before_the_url_and_the_url_before_guest() {
        let auth = |config: &RabbitMqConfig| {
            let login = build_login(config).expect("valid");
            login.addresses[0].auth.auth_starter().expect("made").to_string()
        };
        let mut config = RabbitMqConfig::new(vec![Secret::new("amqp://127.0.0.1")], "e");
        assert_eq!(auth(&config), "\0guest\0guest");
        config.servers = vec![Secret::new("amqp://me:p%40ss@127.0.0.1/orders%2Fnew")];
        assert_eq!(auth(&config), "\0me\0p@ss");
        assert_eq!(build_login(&config).expect("valid").addresses[0].vhost, "orders/new");
        (config.user, config.password) = (Some("you".into()), Some(Secret::new("word")));
        assert_eq!(auth(&config), "\0you\0word");
    }

    #[test]
    fn files_that_are_no_certificates_are_named_by_their_key() {
        let folder = tempfile::tempdir().expect("a folder");
        let empty = folder.path().join("empty.pem");
        std::fs::write(&empty, "").expect("written");
        let mut config = RabbitMqConfig::new(vec![Secret::new("amqps://a.example")], "e");
        config.tls.ca_file = Some(empty.clone());
        let refused = |config: &RabbitMqConfig| build_login(config).err().expect("refused").chain();
        assert!(refused(&config).starts_with("ca_file: "));
        config.tls.ca_file = Some(folder.path().join("none.pem"));
        assert!(refused(&config).starts_with("ca_file: "));
        config.tls.ca_file = None;
        config.tls.client_certificate_file = Some(empty.clone());
        config.tls.client_key_file = Some(empty);
        assert!(refused(&config).contains("client_certificate_file: "));
        config.external = true;
        config.servers = vec![Secret::new("amqp://127.0.0.1")];
        assert!(refused(&config).contains("amqps://"));
    }

    #[test]
    fn an_empty_virtual_host_is_refused() {
        let config = RabbitMqConfig::new(Vec::<Secret>::new(), "e");
        for (scheme, url) in [
            (Scheme::Amqp, "amqp://localhost:5672"),
            (Scheme::Stream, "rabbitmq-stream://localhost"),
        ] {
            let access = AccessConfig { scheme, ..config.to_access() };
            let error = parse_server(&format!("{url}/"), 1, &access).err().expect("refused");
            assert!(error.chain().contains("remove the final /"), "{error}");
            assert_eq!(parse_server(url, 1, &access).expect("valid").vhost, "/");
        }
    }

    #[test]
    fn a_rotated_password_is_used_for_the_same_virtual_host_only() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let url = Secret::new("amqp://u:old@localhost/a").with_file(file.path());
        let config = RabbitMqConfig::new(vec![url], "e");
        let login = Reloading::<Login>::new(config.to_access(), &config.tls).expect("valid");
        for url in ["amqp://u:new@localhost/a", "amqp://u:other@localhost/b"] {
            std::fs::write(file.path(), url).expect("written");
            let sent = login.get().addresses[0].auth.auth_starter().expect("made");
            assert_eq!(sent.to_string(), "\0u\0new", "{url}");
        }
    }
}
