//! The web pages: files built into the binary.
//!
//! Invariant: no page loads anything from another host, and no script stands inside a page.

use axum::Router;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use crate::service::Service;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

/// The pages and their files.
pub(crate) fn routes() -> Router<Service> {
    Router::new()
        .route("/", get(show_index))
        .route("/docs", get(|| async { file(HTML, include_str!("web/docs.html")) }))
        .route(
            "/assets/contacts.css",
            get(|| async { file(CSS, include_str!("web/contacts.css")) }),
        )
        .route(
            "/assets/contacts.js",
            get(|| async { file(SCRIPT, include_str!("web/contacts.js")) }),
        )
        .route("/assets/docs.js", get(|| async { file(SCRIPT, include_str!("web/docs.js")) }))
        .route("/favicon.svg", get(|| async { file(SVG, include_str!("web/favicon.svg")) }))
}

async fn show_index(State(service): State<Service>) -> Response {
    let url = service.console_url().get().map(|url| url.replace('"', "%22"));
    let link = url.map(|url| format!("<a href=\"{url}\">Console</a>")).unwrap_or_default();
    file(HTML, include_str!("web/index.html").replace("<!-- console -->", &link))
}

fn file(media_type: &'static str, text: impl IntoResponse) -> Response {
    ([(header::CONTENT_TYPE, media_type)], text).into_response()
}
