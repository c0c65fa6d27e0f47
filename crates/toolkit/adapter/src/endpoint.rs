//! The servers of a source or sink, for messages and for the checks of their certificates.

use std::net::IpAddr;

use http::uri::Authority;
use postrider_core::Secret;
use postrider_settings::Section;

/// A server that is reached over TLS.
pub struct TlsEndpoint {
    /// Its name or address.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// What comes before the handshake.
    pub greeting: TlsPreamble,
    /// Whether the settings allow a connection to this address of the host.
    pub is_permitted: fn(IpAddr) -> bool,
}

/// What a protocol sends before the TLS handshake.
#[derive(Clone, Copy)]
pub enum TlsPreamble {
    /// Nothing.
    None,
    /// The server sends one line.
    Line,
    /// The client asks for TLS, and the server answers with one byte.
    Postgres,
}

impl TlsEndpoint {
    /// Returns the servers in `url` or `servers` that have this scheme. `port` is its usual one.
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

/// Returns the host and port of an address, or less where they may be part of a secret.
pub(crate) fn describe_host(url: &str) -> Option<&str> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, tail) = rest.split_once(['/', '?', '#']).unwrap_or((rest, ""));
    let server = authority.rsplit('@').next()?;
    let (host, port) =
        server.rsplit_once(':').filter(|_| !server.ends_with(']')).unwrap_or((server, ""));
    // A late `@` may end a badly quoted password or token. Only on the web is it usual in a path.
    if tail.contains('@') {
        return (scheme.starts_with("http") && server == authority).then_some(host);
    }
    Some(if port.parse::<u16>().is_ok() { server } else { host }).filter(|_| !host.is_empty())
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
