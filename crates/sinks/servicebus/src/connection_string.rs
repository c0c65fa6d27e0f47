//! Parses connection strings, as the Azure portal and the emulator print them.
//!
//! Invariant: an error names the faulty part but never shows its value, which may be the secret.

use std::collections::HashMap;
use std::fmt;

use postrider_core::{Error, Result, Secret};
use postrider_transport::{check_plain_text, is_loopback};

use crate::codes;
use crate::config::Transport;

/// The standard ports for AMQP over TLS, for HTTPS and for plain AMQP.
const TLS_PORT: u16 = 5_671;
const WEBSOCKET_PORT: u16 = 443;
const PLAIN_PORT: u16 = 5_672;
/// The key that Microsoft publishes for its emulator. No real namespace accepts it.
const EMULATOR_KEY: &str = "SAS_KEY_VALUE";

/// A parsed connection string: the namespace's address and the credential.
#[derive(Clone)]
pub(crate) struct ConnectionString {
    /// The namespace's host, without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Whether `UseDevelopmentEmulator` is true. The sink then uses no TLS, and a token's audience
    /// includes the port.
    pub(crate) emulator: bool,
    /// The queue or topic in `EntityPath`.
    pub(crate) entity: Option<String>,
    /// `None` if tokens come from Entra ID or from the program's own `TokenSource`.
    pub(crate) credential: Option<Credential>,
}

/// The credential in a connection string.
#[derive(Clone)]
pub(crate) enum Credential {
    /// The name and the key of a shared access policy of the entity or the namespace.
    Key { name: String, key: Secret },
    /// A ready-made shared access signature. The sink can't renew it.
    Signature(Secret),
}

impl ConnectionString {
    /// Checks a connection to an emulator on another host, which has no TLS. It needs
    /// `allow_plain`, and the access key must be the emulator's published one, so that no real
    /// credential leaks.
    pub(crate) fn check_emulator(&self, allow_plain: bool) -> Result<()> {
        if !self.emulator || is_loopback(&self.host) {
            return Ok(());
        }
        let remedy = "remove UseDevelopmentEmulator";
        match &self.credential {
            Some(Credential::Key { key, .. }) if key.expose() == EMULATOR_KEY => {
                check_plain_text("connection_string", &self.host, allow_plain, remedy)
                    .map_err(|error| error.with_key("connection_string"))
            }
            _ => Err(parse_error("the sink would send real tokens to a remote host without TLS")
                .with_remedy(format!(
                    "{remedy}, or use the emulator's SharedAccessKey={EMULATOR_KEY}"
                ))
                .with_code(codes::CONFIG_PLAIN_TEXT)),
        }
    }

    /// Parses a connection string. `transport` decides the default port.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent), naming the faulty part.
    pub(crate) fn parse(text: &Secret, transport: Transport) -> Result<Self> {
        let mut parts = HashMap::new();
        let mut emulator = false;
        for part in text.expose().split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').ok_or_else(|| {
                parse_error("a part is not of the form Name=Value")
                    .with_remedy("copy the whole string again")
            })?;
            if name.trim().eq_ignore_ascii_case("UseDevelopmentEmulator") {
                let invalid = |_| parse_error("UseDevelopmentEmulator must be true or false");
                emulator = value.trim().to_ascii_lowercase().parse::<bool>().map_err(invalid)?;
            }
            parts.insert(name.trim().to_ascii_lowercase(), value.trim());
        }
        // Parts with other names are for other clients, and are ignored.
        let find = |name: &str| parts.get(name).copied().filter(|value| !value.is_empty());
        let endpoint = find("endpoint").ok_or_else(|| {
            parse_error("Endpoint is missing").with_remedy(
                "the string must start with Endpoint=sb://NAMESPACE.servicebus.windows.net",
            )
        })?;
        let (host, port) = parse_endpoint(endpoint)?;
        let default = match transport {
            _ if emulator => PLAIN_PORT,
            Transport::Tcp => TLS_PORT,
            Transport::WebSocket => WEBSOCKET_PORT,
        };
        Ok(Self {
            host,
            port: port.unwrap_or(default),
            emulator,
            entity: find("entitypath").map(str::to_owned),
            credential: build_credential(find)?,
        })
    }

    /// Returns the audience of tokens for an entity.
    pub(crate) fn audience(&self, entity: &str) -> String {
        if self.emulator {
            format!("sb://{}/{entity}", self.to_authority())
        } else {
            format!("sb://{}/{entity}", self.host.to_ascii_lowercase())
        }
    }

    /// Returns the host and the port as a URL has them.
    pub(crate) fn to_authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl fmt::Debug for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_authority())
    }
}

/// Builds the credential from the parts that `find` returns for their lower-case names.
fn build_credential<'a>(find: impl Fn(&str) -> Option<&'a str>) -> Result<Option<Credential>> {
    match (find("sharedaccesskeyname"), find("sharedaccesskey"), find("sharedaccesssignature")) {
        (None, None, None) => Ok(None),
        (Some(name), Some(key), None) => {
            Ok(Some(Credential::Key { name: name.to_owned(), key: Secret::new(key) }))
        }
        (None, None, Some(signature)) if signature.starts_with("SharedAccessSignature ") => {
            Ok(Some(Credential::Signature(Secret::new(signature))))
        }
        (None, None, Some(_)) => Err(parse_error(
            "the value of SharedAccessSignature must have the form \
             \"SharedAccessSignature sr=…&sig=…&se=…\"",
        )),
        (Some(_), None, None) => {
            Err(parse_error("SharedAccessKey is missing")
                .with_remedy("SharedAccessKeyName needs it"))
        }
        (None, Some(_), None) => {
            Err(parse_error("SharedAccessKeyName is missing")
                .with_remedy("SharedAccessKey needs it"))
        }
        (_, _, Some(_)) => {
            Err(parse_error("SharedAccessSignature and SharedAccessKey are both set")
                .with_remedy("remove one of them"))
        }
    }
}

/// Parses `sb://host[:port][/]` into host and port.
fn parse_endpoint(endpoint: &str) -> Result<(String, Option<u16>)> {
    let bad_scheme = |what| parse_error(what).with_remedy("it must start with sb://");
    let (scheme, rest) =
        endpoint.split_once("://").ok_or_else(|| bad_scheme("Endpoint has no scheme"))?;
    if !["sb", "amqp", "amqps"].iter().any(|known| scheme.eq_ignore_ascii_case(known)) {
        return Err(bad_scheme("Endpoint has the wrong scheme"));
    }
    let rest = rest.trim_end_matches('/');
    if rest.is_empty() || rest.contains(['/', '@', '?', '#']) {
        return Err(parse_error(
            "Endpoint must be a host, such as sb://NAMESPACE.servicebus.windows.net",
        ));
    }
    let (host, port) = match rest.strip_prefix('[') {
        Some(rest) => {
            let (host, after) = rest
                .split_once(']')
                .ok_or_else(|| parse_error("Endpoint has a [ without a closing ]"))?;
            (host, after.strip_prefix(':'))
        }
        None => rest.split_once(':').map_or((rest, None), |(host, port)| (host, Some(port))),
    };
    let port = port
        .map(|port| port.parse().ok().filter(|port| *port != 0))
        .map(|port| port.ok_or_else(|| parse_error("Endpoint has an invalid port")))
        .transpose()?;
    if host.is_empty() {
        return Err(parse_error("Endpoint has no host"));
    }
    Ok((host.to_owned(), port))
}

fn parse_error(what: &str) -> Error {
    Error::for_setting("connection_string", what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ConnectionString> {
        ConnectionString::parse(&Secret::new(text), Transport::Tcp)
    }

    #[test]
    fn a_websocket_goes_to_port_443() {
        let parsed = ConnectionString::parse(&Secret::new("Endpoint=sb://h"), Transport::WebSocket);
        assert_eq!(parsed.expect("valid").to_authority(), "h:443");
    }

    #[test]
    fn a_namespace_is_reached_by_tls_and_an_emulator_in_the_clear() {
        let azure = parse(
            "Endpoint=sb://Shop.servicebus.windows.net/;SharedAccessKeyName=send;\
             SharedAccessKey=aGVsbG8=;EntityPath=orders",
        )
        .expect("valid");
        assert_eq!((azure.host.as_str(), azure.port), ("Shop.servicebus.windows.net", 5_671));
        assert!(!azure.emulator);
        assert_eq!(azure.entity.as_deref(), Some("orders"));
        assert_eq!(azure.audience("orders"), "sb://shop.servicebus.windows.net/orders");
        let Some(Credential::Key { name, key }) = &azure.credential else { panic!("a key") };
        assert_eq!((name.as_str(), key.expose()), ("send", "aGVsbG8="));
        let local = parse(
            "Endpoint=sb://127.0.0.1:9000;SharedAccessKeyName=x;SharedAccessKey=y;\
             UseDevelopmentEmulator=true;",
        )
        .expect("valid");
        assert_eq!((local.port, local.emulator, &local.entity), (9_000, true, &None));
        assert_eq!(local.audience("q"), "sb://127.0.0.1:9000/q");
        let default = parse("Endpoint=sb://[::1];UseDevelopmentEmulator=True").expect("valid");
        assert_eq!((default.port, default.audience("q")), (5_672, "sb://[::1]:5672/q".into()));
        assert!(default.credential.is_none());
        let private = parse("endpoint=amqps://sb.internal:1234/").expect("valid");
        assert_eq!((private.port, private.emulator), (1_234, false));
    }

    #[test]
    fn a_signed_token_stands_for_a_key() {
        let text = "Endpoint=sb://h;SharedAccessSignature=SharedAccessSignature sr=a&sig=b%3d&se=1";
        let parsed = parse(text).expect("valid");
        let Some(Credential::Signature(token)) = &parsed.credential else { panic!("a token") };
        assert_eq!(token.expose(), "SharedAccessSignature sr=a&sig=b%3d&se=1");
    }

    #[test]
    fn what_is_missing_is_named_and_no_value_repeated() {
        for (text, expected) in [
            ("", "Endpoint is missing"),
            ("SharedAccessKeyName=hunter2;SharedAccessKey=hunter2", "Endpoint is missing"),
            ("hunter2", "Name=Value"),
            ("Endpoint=hunter2", "no scheme"),
            ("Endpoint=https://hunter2", "wrong scheme"),
            ("Endpoint=sb://", "must be a host"),
            ("Endpoint=sb://u:hunter2@h", "must be a host"),
            ("Endpoint=sb://h/hunter2", "must be a host"),
            ("Endpoint=sb://:1", "no host"),
            ("Endpoint=sb://h:hunter2", "port"),
            ("Endpoint=sb://h:0", "port"),
            ("Endpoint=sb://[::1", "without a closing ]"),
            ("Endpoint=sb://h;SharedAccessKeyName=hunter2", "SharedAccessKey is missing"),
            ("Endpoint=sb://h;SharedAccessKey=hunter2", "SharedAccessKeyName is missing"),
            ("Endpoint=sb://h;SharedAccessSignature=hunter2", "must have the form"),
            (
                "Endpoint=sb://h;SharedAccessKeyName=a;SharedAccessKey=hunter2;\
                 SharedAccessSignature=SharedAccessSignature sr=hunter2",
                "remove one",
            ),
            ("Endpoint=sb://h;UseDevelopmentEmulator=hunter2", "must be true or false"),
        ] {
            let error = parse(text).expect_err(text).chain();
            assert!(error.contains(expected), "{text}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
        let shown = parse("Endpoint=sb://h;SharedAccessKeyName=hunter2;SharedAccessKey=hunter2");
        assert_eq!(format!("{:?}", shown.expect("valid")), "h:5671");
    }
}
