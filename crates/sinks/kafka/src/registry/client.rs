//! Sends requests to the schema registry.
//!
//! Invariant: every error is `Throttled`, so the relay parks no event for a fault of the registry.

use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result, Secret};
use postrider_transport::tls::{self, Verify};
use postrider_transport::{
    Audience, AuthConfig, AuthMethod, Credential, Reload, Reloading, check_plain_text,
    find_trust_error, list_causes,
};
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use reqwest::{Response, Url};
use serde_json::Value;

use crate::codes;
use crate::config::KafkaConfig;

/// The longest answer. Confluent limits a schema to 1 MB, and JSON's escapes make it longer.
const MAX_ANSWER_BYTES: usize = 4 << 20;
/// How many characters of the registry's explanation an error repeats.
const MAX_QUOTED_CHARS: usize = 600;

pub(super) struct Client {
    endpoint: Reloading<Endpoint>,
    tokens: Option<Credential>,
    timeout: Duration,
}

/// What is rebuilt when a secret or a certificate changes.
struct Endpoint {
    url: Url,
    http: reqwest::Client,
    login: Option<(String, Secret)>,
}

impl Reload for Endpoint {
    type Config = KafkaConfig;
    const ADAPTER: &'static str = "schema registry";

    fn list_secrets(KafkaConfig { registry, .. }: &mut KafkaConfig) -> Vec<&mut Secret> {
        registry.registry_headers.values_mut().chain(&mut registry.registry_password).collect()
    }

    fn build(KafkaConfig { registry, tls, connect_timeout, .. }: &KafkaConfig) -> Result<Self> {
        let text = registry.registry_url.as_deref().filter(|text| !text.contains([',', '@']));
        let url = text.and_then(|text| Url::parse(text).ok());
        let url = url.filter(|url| ["http", "https"].contains(&url.scheme())).ok_or_else(|| {
            Error::for_setting("registry_url", "is not valid")
                .with_remedy("give one URL such as https://host:8081, without a user or password")
        })?;
        let is_plain = url.scheme() == "http";
        if is_plain {
            let host = url.host_str().unwrap_or_default();
            check_plain_text("registry_url", host, tls.allow_plain, "use https://")
                .map_err(|error| error.with_key("registry_url"))?;
        }
        let mut headers = HeaderMap::new();
        for (name, value) in &registry.registry_headers {
            let pair =
                HeaderName::try_from(name).ok().zip(HeaderValue::from_str(value.expose()).ok());
            let illegal = || Error::for_setting("registry_headers", "has an illegal character");
            let (name, mut value) = pair.ok_or_else(illegal)?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        // Plain HTTP needs no CA certificates, and must work on a system that has none.
        let tls = tls::load(tls, if is_plain { Verify::Nothing } else { Verify::Full });
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls.map_err(|error| error.with_key("registry_ca_file"))?)
            .default_headers(headers)
            .timeout(*connect_timeout)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .build();
        let login = registry.registry_user.clone().zip(registry.registry_password.clone());
        Ok(Self { url, http: http.map_err(network_error)?, login })
    }

    fn has_same_address(&self, _: &Self) -> bool {
        true
    }
}

impl Client {
    pub(super) fn new(config: &KafkaConfig) -> Result<Self> {
        let registry = &config.registry;
        let mut login = AuthConfig::new();
        if let Some(url) = &registry.registry_token_url {
            login = login.auth(AuthMethod::OAuth).token_url(url);
            login.client_id.clone_from(&registry.registry_user);
            login.client_secret.clone_from(&registry.registry_password);
            login.scope.clone_from(&registry.registry_scope);
            login.token_ca_file.clone_from(&registry.registry_ca_file);
        }
        let mut tls = config.tls.clone();
        tls.ca_file.clone_from(&registry.registry_ca_file);
        let tokens = Credential::new(&login, Audience::SchemaRegistry);
        Ok(Self {
            endpoint: Reloading::new(config.clone().tls(tls.clone()), &tls)?,
            tokens: tokens.map_err(|error| error.with_key("registry_token_url"))?,
            timeout: config.connect_timeout,
        })
    }

    /// Sends a GET, or a POST of `body`, to `/subjects/` and the further segments of `path`.
    /// Returns `None` for the status 404.
    pub(super) async fn call(&self, path: &[&str], body: Option<&Value>) -> Result<Option<Value>> {
        read_answer(self.send(path, body).await?, path.first().unwrap_or(&"")).await
    }

    /// Asks for a subject that need not exist. A login may lack the right to read that subject.
    pub(super) async fn check(&self) -> Result<()> {
        let subject = "postrider-check";
        let response = self.send(&[subject, "versions", "latest"], None).await?;
        if response.status() == 403 {
            Ok(())
        } else {
            read_answer(response, subject).await.map(drop)
        }
    }

    async fn send(&self, path: &[&str], body: Option<&Value>) -> Result<Response> {
        let endpoint = self.endpoint.get_recent();
        let mut url = endpoint.url.clone();
        url.path_segments_mut()
            .expect("HTTP has paths")
            .pop_if_empty()
            .push("subjects")
            .extend(path);
        let request = match body {
            Some(body) => (endpoint.http.post(url).body(body.to_string()))
                .header(CONTENT_TYPE, "application/vnd.schemaregistry.v1+json"),
            None => endpoint.http.get(url),
        };
        let token = match &self.tokens {
            Some(tokens) => Some(tokens.token_within(self.timeout).await.map_err(|cause| {
                outage_error("log in to the schema registry".into()).with_source(cause)
            })?),
            None => None,
        };
        let request = match (&token, &endpoint.login) {
            (Some(token), _) => request.bearer_auth(token.secret().expose()),
            (None, Some((user, password))) => request.basic_auth(user, Some(password.expose())),
            (None, None) => request,
        };
        let response = request.send().await.map_err(network_error)?;
        if let Some((tokens, token)) = self.tokens.as_ref().zip(token)
            && response.status() == 401
        {
            tokens.reject(&token);
        }
        Ok(response)
    }
}

async fn read_answer(mut response: Response, subject: &str) -> Result<Option<Value>> {
    let mut body = Vec::new();
    while let Some(part) = response.chunk().await.map_err(network_error)? {
        if body.len() + part.len() > MAX_ANSWER_BYTES {
            return Err(outage_error("the schema registry's answer is longer than 4 MiB".into()));
        }
        body.extend_from_slice(&part);
    }
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    let status = response.status().as_u16();
    let text = format!("the schema registry answered {status} for the subject {subject}");
    Err(match status {
        200..=299 if json.is_object() => return Ok(Some(json)),
        // Only a registry's own 404 has a code. Any other comes from a wrong address or a proxy.
        404 if json["error_code"].is_number() => return Ok(None),
        200..=399 | 404 => outage_error(text).with_remedy("check registry_url"),
        401 | 403 => Error::throttled(text).with_code(codes::REGISTRY_LOGIN),
        400 | 409 | 422 => {
            let reason = json["message"].as_str().unwrap_or_default().chars();
            let reason = reason.map(|c| if c.is_control() { ' ' } else { c });
            schema_error(format!("{text}: {}", String::from_iter(reason.take(MAX_QUOTED_CHARS))))
        }
        _ => {
            let header = response.headers().get(RETRY_AFTER);
            let seconds = header.and_then(|value| value.to_str().ok()?.parse().ok());
            let kind = ErrorKind::Throttled { retry_after: seconds.map(Duration::from_secs) };
            Error::new(kind, text).with_code(codes::REGISTRY_UNAVAILABLE)
        }
    })
}

pub(super) fn outage_error(text: String) -> Error {
    Error::throttled(text).with_code(codes::REGISTRY_UNAVAILABLE)
}

pub(super) fn schema_error(text: String) -> Error {
    Error::throttled(text).with_code(codes::REGISTRY_SCHEMA)
}

fn network_error(error: reqwest::Error) -> Error {
    let action = "connect to the schema registry";
    if let Some(untrusted) = find_trust_error(action, "registry_ca_file", &error) {
        let notice = untrusted.to_notice();
        return outage_error(notice.problem().to_owned())
            .with_remedy(notice.remedy().unwrap_or_default());
    }
    let cause = list_causes(&error.without_url()).last().map(ToString::to_string);
    outage_error(format!("the schema registry does not answer: {}", cause.unwrap_or_default()))
}
