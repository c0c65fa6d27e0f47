//! The servers of a source or sink, for messages and for the checks of their certificates.

use std::net::IpAddr;

use http::uri::Authority;
use postrider_core::Secret;
use postrider_settings::Section;

/// A server that is reached over TLS.
pub struct TlsEndpoint {
    /// The server's host name or IP address.
    pub host: String,
    /// The server's port.
    pub port: u16,
    /// What the protocol sends before the TLS handshake.
    pub greeting: TlsPreamble,
    /// Returns whether the settings allow a connection to an IP address that `host` resolves to.
    pub is_permitted: fn(IpAddr) -> bool,
}

/// What a protocol sends before the TLS handshake.
#[derive(Clone, Copy)]
pub enum TlsPreamble {
    /// The handshake starts at once.
    None,
    /// The server sends one line.
    Line,
    /// The client asks for TLS, and the server answers with one byte.
    Postgres,
}

impl TlsEndpoint {
    /// Returns the servers in the settings `url` and `servers` whose URLs have this scheme. `port`
    /// is the scheme's default port.
    pub fn list(section: &Section, scheme: &str, port: u16, greeting: TlsPreamble) -> Vec<Self> {
        let urls = list_urls(section);
        let own = urls
            .iter()
            .filter_map(|url| parse_server(url.expose()))
            .filter(|(given, _)| given == scheme);
        let convert = |(_, server): (_, Authority)| {
            let host = server.host().trim_matches(['[', ']']).to_owned();
            Self { host, port: server.port_u16().unwrap_or(port), greeting, is_permitted: |_| true }
        };
        own.map(convert).collect()
    }
}

/// Returns the addresses in `url` or `servers`.
pub(crate) fn list_urls(section: &Section) -> Vec<Secret> {
    let mut urls = section.find::<Vec<Secret>>("servers").unwrap_or_default();
    urls.extend(section.find::<Secret>("url"));
    urls
}

fn parse_server(url: &str) -> Option<(String, Authority)> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let server = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?;
    Some((scheme.to_owned(), server.parse().ok()?))
}

/// Returns the host and port of a URL. Leaves out the port, or both, if they may be part of a
/// secret.
pub(crate) fn describe_host(url: &str) -> Option<&str> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, tail) = rest.split_once(['/', '?', '#']).unwrap_or((rest, ""));
    let server = authority.rsplit('@').next()?;
    let split = if server.ends_with(']') { None } else { server.rsplit_once(':') };
    let (host, port) = split.unwrap_or((server, ""));
    // An `@` after the authority may end a password or token that has an unescaped `/`. Only HTTP
    // URLs commonly have an `@` in their path or query.
    if tail.contains('@') {
        return (scheme.starts_with("http") && server == authority).then_some(host);
    }
    (!host.is_empty()).then_some(if port.parse::<u16>().is_ok() { server } else { host })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_has_neither_login_nor_path() {
        let parse = |url| parse_server(url).map(|(scheme, server)| format!("{scheme} {server}"));
        assert_eq!(parse("https://a.example/{topic}?to=b@c").as_deref(), Some("https a.example"));
        assert_eq!(parse("amqps://u:hunter2@[::1]:7/vhost").as_deref(), Some("amqps [::1]:7"));
        assert_eq!(parse("a.example:9092").as_deref(), Some(" a.example:9092"));
    }

    #[test]
    fn a_host_shows_no_part_of_a_secret() {
        for (url, host) in [
            ("amqps://u:hunter2@[::1]:7/vhost", Some("[::1]:7")),
            ("hunter2@[::1]", Some("[::1]")),
            ("https://a.example/hunter2?to=b@c", Some("a.example")),
            ("https://u:123/hunter2@a.example", Some("u")),
            ("https://u:p@hunter2/x@a.example", None),
            ("nats://hunter2/x@a.example", None),
            ("redis://u:hunter2", Some("u")),
        ] {
            assert_eq!(describe_host(url), host, "{url}");
        }
    }
}
