//! The settings of `kind = "webhook"` in a `[[sink]]` table.
//!
//! Invariant: every value that may be secret is a `Secret` from the moment it is parsed.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::{Error, Result, Secret};
use postrider_encoding::{Encoding, Names};
use postrider_settings::Settings;
use postrider_settings::units::TIMEOUTS;
use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};

/// Settings of the sink that sends each event as a signed HTTP request (Standard Webhooks).
///
/// The settings of a [`Webhook`](crate::Webhook) sink. It needs `signing_keys` or `unsigned`.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct WebhookConfig {
    /// Where to send: `https://…`, with placeholders such as `{topic}` after the host.
    #[setting(required)]
    pub url: Secret,
    /// Up to 16 keys (`whsec_…` or `whsk_…`); each adds a signature. Required unless `unsigned`.
    pub signing_keys: Vec<Secret>,
    /// Sends without signatures. The receiver then can't verify the sender.
    pub unsigned: bool,
    /// Up to 64 fixed headers, such as `{ authorization = "env:TOKEN" }`.
    pub headers: BTreeMap<String, Secret>,
    /// Further headers, as templates: `{ x-event-id = "{id}", x-tenant = "{header.tenant}" }`.
    #[setting(templates)]
    pub header_templates: BTreeMap<String, Secret>,
    /// With `as-given`, an event's headers are also sent under their own names.
    pub names: Option<Names>,
    /// A template of a JSON body around the payload: `'{{"id":"{id}","data":{payload}}}'`.
    pub body: Option<String>,
    /// How the sink gets a bearer token for the header `authorization`.
    #[setting(flatten)]
    pub login: AuthConfig,
    /// The format of the request.
    pub encoding: Encoding,
    /// The `source` attribute of CloudEvents; by default `/postrider`.
    pub source: Option<String>,
    /// Allows private, loopback and link-local addresses.
    pub allow_private: bool,
    /// The maximum number of concurrent requests to this host, over all sinks of the process.
    #[setting(default = "16", range = 1..=1_024)]
    pub concurrency: usize,
    /// Backs off as Standard Webhooks recommends: 410 stops delivery for an hour, and 502, 504 and
    /// any retried answer with `Retry-After` throttle. None of these then parks an event.
    pub standard_backoff: bool,
    /// How long a request may take, including connecting, before the event is sent again.
    #[setting(default = "10s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting may take.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
    /// TLS certificates, and whether unencrypted connections to other hosts are allowed.
    #[setting(flatten)]
    pub tls: TlsConfig,
    /// The proxy to send through. Variables such as `HTTPS_PROXY` are never read.
    pub proxy: Option<Secret>,
}

impl WebhookConfig {
    /// Refuses invalid values. The error names the setting and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        self.login.check()?;
        let has_own_login = self.headers.keys().any(|it| it.eq_ignore_ascii_case("authorization"));
        let (key, problem, remedy) = match (self.signing_keys.len(), self.unsigned) {
            (0, false) => (
                "signing_keys",
                "is missing, so receivers cannot verify the sender",
                "add a key (whsec_…), or set unsigned = true",
            ),
            (1.., true) => ("unsigned", "= true contradicts signing_keys", "remove one of them"),
            (17.., _) => ("signing_keys", "has more than 16 keys", ""),
            _ if self.headers.len() > 64 => ("headers", "has more than 64 entries", ""),
            _ if self.login.has_token() && has_own_login => {
                ("auth", "contradicts the header authorization", "remove one of them")
            }
            _ if self.login.auth == AuthMethod::AwsIam => {
                ("auth", "= \"aws-iam\" gives no bearer token", "use \"oauth\"")
            }
            _ if self.login.auth == AuthMethod::Entra && self.login.scope.is_none() => {
                ("scope", "is missing", "set it to the receiver's, such as \"api://ID/.default\"")
            }
            _ => return Ok(()),
        };
        Err(Error::permanent(format!("{key} {problem}")).with_remedy(remedy).with_key(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "url = 'https://u:hunter2@example.com/tok3n'\n";

    fn read(more: &str) -> Result<WebhookConfig, String> {
        postrider_settings::from_toml(&format!("{MINIMAL}{more}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn no_secret_shows_in_debug() {
        let config = read(
            "signing_keys = ['whsec_tok3n']\nproxy = 'http://hunter2@p'\n\
             headers = { authorization = 'Bearer hunter2' }",
        );
        let text = format!("{:?}", config.expect("valid"));
        assert!(!text.contains("hunter2") && !text.contains("tok3n"), "{text}");
        assert!(text.contains("authorization"), "{text}");
    }

    #[test]
    fn impossible_values_are_refused_by_key() {
        assert!(read("sgining_keys = []").is_err());
        assert!(read("encoding = 'cloudevents'").expect_err("unknown").contains("plain"));
        for (more, key) in [
            ("", "signing_keys"),
            ("signing_keys = ['a']\nunsigned = true", "unsigned"),
            ("unsigned = true\ntimeout = '0s'", "timeout"),
            ("unsigned = true\nconnect_timeout = '999999999ms'", "connect_timeout"),
            ("unsigned = true\nconcurrency = 0", "concurrency"),
        ] {
            let error = read(more).and_then(|config| config.check().map_err(|error| error.chain()));
            let error = error.expect_err(more);
            assert!(error.contains(key), "{more}: {error}");
        }
        assert!(read("unsigned = true").expect("well-formed").check().is_ok());
    }
}
