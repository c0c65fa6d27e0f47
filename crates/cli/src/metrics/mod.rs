//! The metrics of this process.
//!
//! What lives here: keeping them, and Prometheus' two formats. What does not: most names and values
//! (the relay, `admin.rs`), and OTLP (`otlp/`).
//! Invariant: every format shows the same series. Memory does not grow with the recorded values.

mod distribution;
mod protobuf;
mod read_time;
mod recorder;
mod text;

use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};

pub(crate) use self::read_time::TimedSource;
pub(crate) use self::recorder::Metrics;
#[cfg(feature = "otlp")]
pub(crate) use self::recorder::{Series, Value};
pub(crate) use self::text::encode as encode_text;

/// Answers in protobuf if that is the client's first choice, else in text. Only protobuf can carry
/// native histograms.
pub(crate) fn answer_scrape(metrics: &Metrics, headers: &HeaderMap) -> Response {
    let series = metrics.list_series();
    let accept = headers.get(header::ACCEPT).map(|accept| accept.as_bytes()).unwrap_or_default();
    if accept.starts_with(b"application/vnd.google.protobuf") {
        ([(header::CONTENT_TYPE, protobuf::CONTENT_TYPE)], protobuf::encode(&series))
            .into_response()
    } else {
        ([(header::CONTENT_TYPE, text::CONTENT_TYPE)], text::encode(&series)).into_response()
    }
}
