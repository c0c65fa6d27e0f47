//! Records this process's metrics, and serves them in Prometheus' two formats.
//!
//! Invariant: every format shows the same series. Memory does not grow with the recorded values.
//!
//! # Metrics
//!
//! - `postrider_build_info{version}`: always 1
//! - `postrider_build_commit_info{commit}`: always 1; `commit` is empty if it is not known

pub(crate) mod help;
mod members;
mod protobuf;

mod text;

use anyhow::{Result, anyhow};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};

pub use members::export_members;
pub use postrider_recorder::Metrics;

pub use postrider_recorder::{Series, Value};

/// Makes this process record metrics. Call once, before the relay is made.
///
/// # Errors
/// When a recorder is installed already.
pub fn install() -> Result<Metrics> {
    let all = Metrics::default();
    metrics::set_global_recorder(all.clone())
        .map_err(|error| anyhow!("record metrics: {error}"))?;
    metrics::gauge!("postrider_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    let commit = postrider_host::build::commit();
    metrics::gauge!("postrider_build_commit_info", "commit" => commit).set(1.0);
    crate::stderr::count_dropped(0);
    Ok(all)
}

/// Answers in protobuf if that is the client's first choice, else in text. Only protobuf can carry
/// native histograms. With `route`, the series of other routes are left out.
pub fn answer_scrape(metrics: &Metrics, route: Option<&str>, headers: &HeaderMap) -> Response {
    let mut series = metrics.list_series();
    let is_foreign =
        |(key, name): &(String, String)| key == "route" && route.is_some_and(|own| own != name);
    series.retain(|one| !one.labels.iter().any(is_foreign));
    let accept = headers.get(header::ACCEPT).map(|accept| accept.as_bytes()).unwrap_or_default();
    if accept.starts_with(b"application/vnd.google.protobuf") {
        ([(header::CONTENT_TYPE, protobuf::CONTENT_TYPE)], protobuf::encode(&series))
            .into_response()
    } else {
        ([(header::CONTENT_TYPE, text::CONTENT_TYPE)], text::encode(&series)).into_response()
    }
}
