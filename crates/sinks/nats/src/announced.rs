//! Keeps the servers that a cluster announces, as far as the sink may use them.
//!
//! Invariant: an announcement never weakens the settings. It cannot turn TLS off or get round the
//! rule for plain text. If it arrived before TLS, it cannot choose the name that a certificate
//! needs.

use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use postrider_transport::is_loopback;
use url::Url;

use crate::config::{MAX_SERVERS, NatsConfig};
use crate::login::Address;

/// The servers in the latest announcement. The list outlives the connection that brought it.
pub(crate) struct AnnouncedServers {
    is_ignored: bool,
    allow_plain: bool,
    addresses: Mutex<Vec<Address>>,
}

/// When an announcement arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Before the TLS handshake, so anybody on the network may have written the announcement.
    BeforeTls,
    /// After the TLS handshake or without TLS, so it is as trustworthy as the connection itself.
    Established,
}

impl AnnouncedServers {
    pub(crate) fn new(config: &NatsConfig) -> Self {
        Self {
            is_ignored: config.ignore_announced,
            allow_plain: config.tls.allow_plain,
            addresses: Mutex::default(),
        }
    }

    pub(crate) fn list(&self) -> Vec<Address> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the list with the usable ones of the `connect_urls` that `sender` sent.
    pub(crate) fn replace(&self, urls: &[String], sender: &Address, phase: Phase) {
        if self.is_ignored {
            return;
        }
        let usable = urls.iter().filter_map(|url| self.parse_address(url, sender, phase));
        let usable = usable.take(MAX_SERVERS).collect();
        *self.addresses.lock().unwrap_or_else(PoisonError::into_inner) = usable;
    }

    fn parse_address(&self, text: &str, sender: &Address, phase: Phase) -> Option<Address> {
        let url = Url::parse(&format!("nats://{text}")).ok().filter(|url| url.port().is_some())?;
        let mut address = Address { needs_tls: sender.needs_tls, ..Address::from(&url) };
        let is_ip = |host: &str| host.parse::<IpAddr>().is_ok();
        // Expect the sender's name in the certificate if the announcement is unprotected or is an
        // IP address. Servers announce IP addresses by default, and certificates rarely list them.
        if phase == Phase::BeforeTls || is_ip(&address.host) && !is_ip(&sender.tls_name) {
            address.tls_name.clone_from(&sender.tls_name);
        }
        let is_local = is_loopback(&address.host);
        // A remote server's loopback address would lead to this machine instead.
        let is_misleading = is_local && !is_loopback(&sender.host);
        (!is_misleading && (address.needs_tls || is_local || self.allow_plain)).then_some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::Phase::{BeforeTls, Established};
    use super::*;

    #[test]
    fn an_announcement_never_weakens_the_settings() {
        for (sender, allow_plain, phase, announced, name) in [
            ("tls://a.example", false, Established, "192.0.2.2:1", Some("a.example")),
            ("tls://a.example", false, Established, "[2001:db8::2]:1", Some("a.example")),
            ("tls://a.example", false, Established, "b.example:1", Some("b.example")),
            ("tls://a.example", false, BeforeTls, "b.example:1", Some("a.example")),
            ("tls://192.0.2.1", false, Established, "192.0.2.2:1", Some("192.0.2.2")),
            ("tls://192.0.2.1", false, BeforeTls, "192.0.2.2:1", Some("192.0.2.1")),
            ("tls://a.example", true, Established, "nats://b.example:1", None),
            ("tls://a.example", true, Established, "", None),
            ("nats://127.0.0.1", false, Established, "127.0.0.1:1", Some("127.0.0.1")),
            ("nats://127.0.0.1", false, Established, "b.example:1", None),
            ("nats://127.0.0.1", true, Established, "b.example:1", Some("b.example")),
            ("nats://a.example", true, Established, "127.0.0.1:1", None),
        ] {
            let mut config = NatsConfig::new(Vec::new());
            config.tls.allow_plain = allow_plain;
            let sender = Address::from(&Url::parse(sender).unwrap());
            let servers = AnnouncedServers::new(&config);
            servers.replace(&[announced.to_owned()], &sender, phase);
            let found = servers.list().pop().map(|one| (one.tls_name, one.needs_tls));
            let expected = name.map(|name| (name.to_owned(), sender.needs_tls));
            assert_eq!(found, expected, "{announced} from {sender:?}");
        }
    }
}
