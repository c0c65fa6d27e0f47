//! Sends the HTTP requests of one token fetch, and classifies their failures.
//!
//! The SDKs of Azure and AWS send their requests through this module too, because their own errors
//! hide the status or hold whole responses.
//!
//! Invariant: no redirect is followed, no body is read beyond 1 MiB, and plain HTTP (a cloud's
//! local identity endpoint) never goes through a proxy.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Request, Response};
use postrider_core::{Error, ErrorKind, Result, Secret, codes};
use serde_json::Value;

use super::audience::Audience;
use super::config::AuthConfig;
use super::error::{outage_error, quote_safely, refusal_error};
use crate::config::TlsConfig;
use crate::error::{find_trust_error, list_causes};
use crate::plain_text::is_loopback;
use crate::tls::{self, Verify};

/// The longest body of a response. A body with a token has a few KiB.
const MAX_BODY_BYTES: usize = 1 << 20;
/// The timeout of one request: a third of the timeout of a fetch, which may need several requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait after status 429 or 503. Azure's clients back off as long when a service is busy.
const BUSY_WAIT: Duration = Duration::from_secs(10);
/// The error names with which OAuth services and AWS STS report a temporary failure, although the
/// status is 400.
const TEMPORARY: [&str; 4] =
    ["temporarily_unavailable", "server_error", "Throttling", "IDPCommunicationError"];

/// Sends the HTTP requests of one token fetch, and remembers why the last request failed.
#[derive(Debug, Clone)]
pub(super) struct Exchange {
    pub(super) timeout: Duration,
    tls: TlsConfig,
    can_use_proxy: bool,
    /// The setting or variable with which the user names a CA file, for error messages.
    ca_key: &'static str,
    /// The client secret. It is removed from error messages, because a token service may repeat it
    /// in a refusal.
    secret: Option<Secret>,
    /// The values of further form fields, which are removed too.
    parameters: Vec<Secret>,
    failure: Arc<Mutex<Option<Error>>>,
}

impl Exchange {
    pub(super) fn new(config: &AuthConfig, audience: &Audience) -> Self {
        let own = TlsConfig { ca_file: config.token_ca_file.clone(), ..TlsConfig::new() };
        let (tls, can_use_proxy, ca_key) = match audience {
            Audience::ServiceBus(tls) => (tls.clone(), false, "ca_file"),
            Audience::Cosmos | Audience::SqlServer => (own, true, "SSL_CERT_FILE"),
            Audience::SchemaRegistry => (own, true, "registry_ca_file"),
            _ => (own, true, "token_ca_file"),
        };
        let secret = config.client_secret.clone();
        let failure = Arc::default();
        let parameters = config.token_parameters.values().cloned().collect();
        Self { timeout: REQUEST_TIMEOUT, tls, can_use_proxy, ca_key, secret, parameters, failure }
    }

    /// Returns why the last request failed, if it did.
    pub(super) fn take_failure(&self) -> Option<Error> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Sends the request and returns the response, whatever its status. Records any failure,
    /// including an error status, for `take_failure`.
    pub(super) async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let result = self.transfer(&host, request).await;
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(self.status_error(&host, response)),
            Err(error) => Some(error.clone()),
        };
        result
    }

    async fn transfer(&self, host: &str, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>> {
        let failed = |cause: reqwest::Error| self.network_error(host, &cause.without_url());
        let request = reqwest::Request::try_from(request).map_err(failed)?;
        let is_plain = request.url().scheme() == "http";
        // Plain HTTP needs no CA certificates, and must work on a system that has none.
        let tls = tls::load(&self.tls, if is_plain { Verify::Nothing } else { Verify::Full });
        let tls = tls.map_err(|cause| {
            let text = format!("cannot load the certificates for {host} (see {})", self.ca_key);
            refusal_error(text).with_source(cause)
        })?;
        let mut client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .timeout(self.timeout)
            .redirect(reqwest::redirect::Policy::none());
        if is_plain || is_loopback(host) || !self.can_use_proxy {
            client = client.no_proxy();
        }
        let mut answer = client.build().map_err(failed)?.execute(request).await.map_err(failed)?;
        let mut response = Response::new(Vec::new());
        *response.status_mut() = answer.status();
        *response.headers_mut() = answer.headers().clone();
        while let Some(part) = answer.chunk().await.map_err(failed)? {
            if response.body().len() + part.len() > MAX_BODY_BYTES {
                return Err(outage_error(format!("the response of {host} is longer than 1 MiB"))
                    .with_remedy("check the token service's address"));
            }
            response.body_mut().extend_from_slice(&part);
        }
        Ok(response)
    }

    fn network_error(&self, host: &str, error: &reqwest::Error) -> Error {
        let action = format!("the request to {host} failed");
        if let Some(untrusted) = find_trust_error(&action, self.ca_key, error) {
            return outage_error(untrusted.chain());
        }
        let cause = list_causes(error).last().map(ToString::to_string).unwrap_or_default();
        outage_error(format!("{action}: {cause}"))
    }

    fn status_error(&self, host: &str, response: &Response<Vec<u8>>) -> Error {
        let status = response.status().as_u16();
        let reasons = list_reasons(response.body());
        let secret = self.secret.as_ref().map_or("", Secret::expose);
        let mut text = format!("{host} answered {status}");
        for reason in &reasons {
            let values = self.parameters.iter().map(Secret::expose).filter(|it| !it.is_empty());
            let reason = values.fold(reason.clone(), |text, it| text.replace(it, "[redacted]"));
            text += &format!(": {}", quote_safely(&reason, secret));
        }
        match status {
            429 | 503 => Error::new(ErrorKind::Throttled { retry_after: Some(BUSY_WAIT) }, text)
                .with_code(codes::TOKEN_UNAVAILABLE),
            408 | 500.. => outage_error(text),
            _ if reasons.iter().any(|one| TEMPORARY.contains(&one.as_str())) => outage_error(text),
            _ => refusal_error(text),
        }
    }
}

/// Returns the fields that explain a failure, from JSON or from the XML of STS.
fn list_reasons(body: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(body);
    let json: Value = serde_json::from_str(&text).unwrap_or_default();
    let find = |name: &str| {
        let in_xml = || text.split_once(&format!("<{name}>"))?.1.split('<').next();
        json[name].as_str().or_else(in_xml).map(str::to_owned)
    };
    let names = ["error", "error_description", "Code", "code", "Message", "message"];
    names.into_iter().filter_map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_does_not_repeat_a_further_field() {
        let mut config = AuthConfig::new();
        config.token_parameters.insert("assertion".into(), "hunter2".into());
        let body = r#"{"error_description":"got assertion=hunter2"}"#;
        let response = Response::builder().status(400).body(body.into()).expect("valid");
        let error = Exchange::new(&config, &Audience::Http).status_error("h", &response).chain();
        assert!(error.contains("got assertion=[redacted]"), "{error}");
    }

    #[test]
    fn an_outage_is_known_by_its_status_or_its_name() {
        let exchange = Exchange::new(&AuthConfig::new(), &Audience::Cosmos);
        for (status, body, code) in [
            (400, r#"{"error":"invalid_scope"}"#, codes::TOKEN_REFUSED),
            (302, "", codes::TOKEN_REFUSED),
            (404, "[]", codes::TOKEN_REFUSED),
            (400, r#"{"error":"temporarily_unavailable"}"#, codes::TOKEN_UNAVAILABLE),
            (400, "<Error><Code>Throttling</Code></Error>", codes::TOKEN_UNAVAILABLE),
            (429, "", codes::TOKEN_UNAVAILABLE),
            (502, "<html>", codes::TOKEN_UNAVAILABLE),
        ] {
            let response = Response::builder().status(status).body(body.into()).expect("valid");
            assert_eq!(exchange.status_error("h", &response).code(), Some(code), "{status} {body}");
        }
    }
}
