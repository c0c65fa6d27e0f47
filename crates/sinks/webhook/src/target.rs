//! Checks the `url` setting, and fills in its placeholders for each event.
//!
//! Invariant: an event can influence the path and the query, but never the scheme, host or port.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::uri::InvalidUri;
use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use postrider_core::{Error, Event, Result};
use postrider_encoding::{Escape, Template};
use postrider_transport::check_plain_text;
use url::{Position, Url};

use crate::address::is_public;
use crate::codes;
use crate::config::WebhookConfig;

/// The checked `url` setting, which may have placeholders such as `{topic}`.
#[derive(Clone)]
pub(crate) struct Target {
    template: Template,
    /// The URL itself, or the part of the template before its first placeholder.
    pub(crate) base: Url,
    /// The URI of all requests, if the URL has no placeholder.
    constant: Option<Uri>,
}

impl Target {
    /// Parses and checks the `url` setting. Errors never show the URL, because it may hold a
    /// secret.
    pub(crate) fn new(config: &WebhookConfig) -> Result<Self> {
        let template = Template::parse(config.url.expose()).map_err(|error| {
            error.to_notice().prefixed("url: ").to_error(error.kind()).with_key("url")
        })?;
        let prefix = template.constant().unwrap_or(template.literal_prefix());
        if template.constant().is_none() && !has_whole_authority(prefix) {
            return Err(Error::permanent("url has a placeholder in its scheme, host or port")
                .with_remedy("placeholders are allowed only in the path and the query")
                .with_key("url"));
        }
        let base = Url::parse(prefix).map_err(|cause| {
            Error::permanent("url is not a valid URL")
                .with_remedy("use a URL such as https://example.com/hook")
                .with_key("url")
                .with_source(cause)
        })?;
        let constant = template.constant().and_then(|_| to_uri(&base).ok());
        let target = Self { template, base, constant };
        check_scheme("url", &target.base, config.tls.allow_plain)?;
        // With a proxy, the proxy connects to the receiver and applies its own rules for addresses.
        // A host name is checked each time it is resolved.
        let address = split_address(&target.base).0.parse::<IpAddr>().ok();
        let private = address.filter(|address| !is_public(*address));
        if let (Some(address), false, None) = (private, config.allow_private, &config.proxy) {
            return Err(Error::permanent(format!("url points to {address}, a private address"))
                .with_remedy("set allow_private = true to allow it")
                .with_key("url"));
        }
        Ok(target)
    }

    pub(crate) fn is_constant(&self) -> bool {
        self.constant.is_some()
    }

    /// Returns the URL for one event, without its user name and password.
    pub(crate) fn render_uri(&self, event: &Event) -> Result<Cow<'_, Uri>> {
        if let Some(uri) = &self.constant {
            return Ok(Cow::Borrowed(uri));
        }
        to_uri(&self.render_url(event)?).map(Cow::Owned).map_err(|cause| {
            Error::permanent("cannot build the HTTP request")
                .with_remedy("check the setting `url`")
                .with_source(cause)
        })
    }

    fn render_url(&self, event: &Event) -> Result<Url> {
        if self.template.constant().is_some() {
            return Ok(self.base.clone());
        }
        let text = self.template.render(event, Escape::Url)?;
        let path = text.split(['?', '#']).next().unwrap_or_default();
        if path.split('/').any(|segment| segment == "." || segment == "..") {
            return Err(Error::permanent(
                "filling in the placeholders would put \".\" or \"..\" into the url's path, which \
                 is not allowed",
            ));
        }
        let url = Url::parse(&text).map_err(|cause| {
            Error::permanent("the url is not valid after its placeholders are filled in")
                .with_source(cause)
        })?;
        if url.origin() != self.base.origin() {
            return Err(Error::permanent("a placeholder would change the url's host")
                .with_remedy("use placeholders only in the path or the query"));
        }
        Ok(url)
    }
}

/// Returns a URL's host without brackets, and its port or else the default port of its scheme.
pub(crate) fn split_address(url: &Url) -> (&str, u16) {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    (host, url.port_or_known_default().unwrap_or_default())
}

impl fmt::Debug for Target {
    /// Shows only scheme, host and port, because path, query and user may hold secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, port) = split_address(&self.base);
        write!(f, "{}://{host}:{port}", self.base.scheme())
    }
}

/// Parses and checks the `proxy` setting. A value without a scheme means `http://`.
pub(crate) fn parse_proxy(text: &str, allow_plain: bool) -> Result<Url> {
    let refuse = || {
        Error::permanent("proxy is not a valid URL")
            .with_remedy("use a URL such as https://proxy:3128")
            .with_key("proxy")
    };
    let scheme = if text.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{scheme}{text}")).map_err(|_| refuse())?;
    check_scheme("proxy", &url, allow_plain)?;
    Ok(url)
}

/// Converts a URL to a request's URI, without the user name, the password and the fragment.
pub(crate) fn to_uri(url: &Url) -> Result<Uri, InvalidUri> {
    [url.scheme(), "://", &url[Position::BeforeHost..Position::AfterQuery]].concat().try_into()
}

/// Returns the URL's user name and password as a header value for Basic authentication, if it has
/// any.
pub(crate) fn encode_login(url: &Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let login = STANDARD.encode(percent_decode_str(&login).collect::<Vec<u8>>());
    let mut value = HeaderValue::try_from(format!("Basic {login}")).expect("base 64 is ASCII");
    value.set_sensitive(true);
    Some(value)
}

fn check_scheme(key: &'static str, url: &Url, allow_plain: bool) -> Result<()> {
    let host = url.host_str().unwrap_or_default();
    match url.scheme() {
        "https" => Ok(()),
        "http" => {
            check_plain_text(key, host, allow_plain, "use https://").map_err(|it| it.with_key(key))
        }
        scheme => Err(Error::permanent(format!("{key} has the scheme {scheme}"))
            .with_remedy("use https")
            .with_key(key)
            .with_code(codes::CONFIG_VALID)),
    }
}

fn has_whole_authority(prefix: &str) -> bool {
    prefix.split_once("://").is_some_and(|(_, rest)| rest.contains(['/', '?']))
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::{EventId, EventType, Key, NewEvent, Secret, Topic};
    use proptest::prelude::*;

    fn target(url: &str, change: impl FnOnce(&mut WebhookConfig)) -> Result<Target> {
        let mut config = WebhookConfig::new(Secret::new(url));
        change(&mut config);
        Target::new(&config)
    }

    fn event(key: &str) -> Event {
        NewEvent::builder(
            Key::new(key).expect("valid"),
            Topic::new("orders").expect("valid"),
            EventType::new("Placed").expect("valid"),
        )
        .build()
        .expect("valid")
        .identified(|| EventId::from_uuid(uuid::Uuid::nil()))
    }

    #[test]
    fn private_addresses_in_the_url_are_refused_unless_allowed() {
        for url in [
            "https://127.0.0.1/",
            "https://[::1]/",
            "https://0x7f.1/",
            "https://2130706433/",
            "https://[::ffff:10.0.0.1]/",
            "https://169.254.169.254/latest",
            "https://10.0.0.1:8443/{key}",
        ] {
            let error = target(url, |_| {}).expect_err(url).to_string();
            assert!(error.contains("allow_private"), "{url}: {error}");
            target(url, |config| config.allow_private = true).expect(url);
        }
        target("https://1.1.1.1/", |_| {}).expect("public");
    }

    #[test]
    fn plain_http_needs_loopback_or_permission() {
        let allow = |config: &mut WebhookConfig| config.allow_private = true;
        target("http://127.0.0.1:1/", allow).expect("loopback");
        target("http://[::1]:1/", allow).expect("loopback");
        assert!(target("http://10.0.0.1/", allow).is_err());
        assert!(target("http://example.com/", |_| {}).is_err());
        target("http://example.com/", |config| config.tls.allow_plain = true).expect("permitted");
        assert!(target("ftp://example.com/", |_| {}).is_err());
    }

    #[test]
    fn errors_and_debug_never_repeat_the_url() {
        for url in ["hunter2", "https://hunter2@{key}/", "ftp://h/hunter2", "https:// hunter2/"] {
            let error = target(url, |_| {}).expect_err(url);
            assert!(!error.chain().contains("hunter2"), "{error:?}");
        }
        let shown = target("https://u:hunter2@example.com/hunter2?hunter2", |_| {}).expect("valid");
        assert_eq!(format!("{shown:?}"), "https://example.com:443");
    }

    #[test]
    fn placeholders_stand_after_the_host_only() {
        for url in ["https://{key}/", "https://example.com{key}", "{key}", "https://{topic}.com/"] {
            let error = target(url, |_| {}).expect_err(url).to_string();
            assert!(error.contains("only in the path and the query"), "{url}: {error}");
        }
        let hook = target("https://example.com/{topic}/{key}?t={type}", |_| {}).expect("valid");
        let url = hook.render_url(&event("a/b?c#d é")).expect("rendered");
        assert_eq!(url.as_str(), "https://example.com/orders/a%2Fb%3Fc%23d%20%C3%A9?t=Placed");
        for key in [".", ".."] {
            assert!(hook.render_url(&event(key)).is_err(), "{key}");
        }
        let dotted = target("https://example.com/.{key}", |_| {}).expect("valid");
        assert!(dotted.render_url(&event(".")).is_err());
    }

    proptest! {
        #[test]
        fn no_key_leads_to_another_host_or_folder(key in "[^\\p{Cc}]{1,30}") {
            let hook = target("https://example.com/hooks/{key}", |_| {}).expect("valid");
            if let Ok(url) = hook.render_url(&event(&key)) {
                prop_assert_eq!(url.host_str(), Some("example.com"));
                prop_assert!(url.path().starts_with("/hooks/"));
                prop_assert_eq!(url.path().matches('/').count(), 2);
            }
        }
    }
}
