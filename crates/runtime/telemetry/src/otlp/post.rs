//! Posts OTLP requests to the collector from a thread, and builds the parts that all requests
//! share.
//!
//! Invariant: a request is never repeated, and the body of an answer is never read.

use std::convert::Infallible;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use opentelemetry_otlp::{OTEL_EXPORTER_OTLP_HEADERS, OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use percent_encoding::percent_decode_str;
use postrider_core::Clock;
use postrider_relay::SystemClock;
use reqwest::blocking::Client;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use reqwest::redirect::Policy;

/// Dropped by a thread when it has sent its last request.
type CompletionSender = mpsc::Sender<Infallible>;

/// A thread that posts to one address.
pub(super) struct ExportThread(mpsc::Sender<CompletionSender>);

impl ExportThread {
    /// Posts what `collect` returns, at each interval. `signal` is `metrics` or `logs`.
    ///
    /// # Errors
    /// When a header of the environment is not usable, or the thread cannot be started.
    pub(super) fn start(
        signal: &'static str,
        url: &str,
        every: Duration,
        mut collect: Box<dyn FnMut() -> Option<Vec<u8>> + Send>,
    ) -> Result<Self> {
        let client = build_client(url)?;
        let headers = read_headers(signal)?;
        let url = url.to_owned();
        let (stop, stopped) = mpsc::channel();
        let mut is_failing = false;
        let mut post = move || {
            let Some(body) = collect() else { return };
            let result = send(client.post(&url).headers(headers.clone()).body(body));
            match &result {
                Err(error) if !is_failing => {
                    tracing::warn!(
                        event = "otlp_export_failed",
                        signal,
                        error = format!("{error:#}"),
                        "OTLP export failed; \
                         telemetry is lost until the collector accepts it again"
                    );
                }
                Ok(()) if is_failing => tracing::info!(
                    event = "otlp_export_recovered",
                    signal,
                    "OTLP export works again"
                ),
                Ok(()) | Err(_) => {}
            }
            is_failing = result.is_err();
        };
        let run = move || {
            loop {
                let running = stopped.recv_timeout(every);
                post();
                if !matches!(running, Err(RecvTimeoutError::Timeout)) {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name(format!("otlp-{signal}"));
        thread.spawn(run).context("start the OTLP exporter")?;
        Ok(Self(stop))
    }

    /// Asks the thread to post once more and to end.
    pub(super) fn stop(&self, running: CompletionSender) {
        let _ = self.0.send(running);
    }
}

fn send(request: reqwest::blocking::RequestBuilder) -> Result<()> {
    // The URL is removed from the error, because it may hold a secret.
    let status = request.send().map_err(reqwest::Error::without_url)?.status();
    ensure!(status.is_success(), "the collector answered {status}");
    Ok(())
}

/// Reads the headers from the same variables as OpenTelemetry's own exporters.
fn read_headers(signal: &str) -> Result<HeaderMap> {
    let own = format!("OTEL_EXPORTER_OTLP_{}_HEADERS", signal.to_ascii_uppercase());
    let variable = if std::env::var_os(&own).is_some() { &own } else { OTEL_EXPORTER_OTLP_HEADERS };
    let parse = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_decode_str(value.trim()).collect();
        Some((name.trim().parse::<HeaderName>().ok()?, HeaderValue::from_bytes(&value).ok()?))
    };
    let text = std::env::var(variable).unwrap_or_default();
    let pairs = text.split(',').filter(|pair| !pair.trim().is_empty());
    let headers: Option<HeaderMap> = pairs.map(parse).collect();
    let mut headers = headers
        .ok_or_else(|| anyhow!("{variable} is invalid; use the form name=value,name=value"))?;
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    Ok(headers)
}

/// Builds the HTTP client. The exporter's own client could send plain text to other hosts, through
/// a redirect or `HTTP_PROXY`.
pub(super) fn build_client(url: &str) -> Result<Client> {
    let mut builder =
        Client::builder().timeout(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT).redirect(Policy::none());
    if !url.starts_with("https://") {
        builder = builder.no_proxy();
    }
    // A blocking client cannot be built on a thread of the runtime.
    let built = std::thread::spawn(|| builder.build()).join();
    built.expect("building a client does not panic").context("create the OTLP client")
}

pub(super) fn build_attribute(key: &str, value: Value) -> KeyValue {
    let value = Some(AnyValue { value: Some(value) });
    KeyValue { key: key.to_owned(), value, ..KeyValue::default() }
}

pub(super) fn convert_resource(resource: &opentelemetry_sdk::Resource) -> Resource {
    let attributes = resource
        .iter()
        .map(|(key, value)| build_attribute(key.as_str(), Value::StringValue(value.to_string())));
    Resource { attributes: attributes.collect(), ..Resource::default() }
}

pub(super) fn build_scope() -> InstrumentationScope {
    InstrumentationScope { name: "postrider".to_owned(), ..InstrumentationScope::default() }
}

pub(super) fn read_unix_nanos() -> u64 {
    SystemClock.now().as_millis().saturating_mul(1_000_000)
}
