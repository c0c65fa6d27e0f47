//! A console under a path: that of another application's choice, or that of a member.
//!
//! Invariant: pages escape every quote in a text, so only their own links are changed here.

use std::sync::Arc;

use axum::body::to_bytes;
use axum::extract::{NestedPath, Request, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use postrider_host::config::Config;
use tokio::sync::watch;

pub(crate) const NO_TOKEN: &str =
    "an embedded console needs a token; set viewer_token or operator_token in [admin]";
/// The attributes of the pages that hold a path.
const LINKS: [&str; 4] = ["href", "src", "action", "data-url"];

/// Puts the console's path before the paths in an answer.
pub(crate) async fn answer(
    State(config): State<watch::Receiver<Arc<Config>>>,
    request: Request,
    next: Next,
) -> Response {
    // A reload may have removed the tokens.
    if !config.borrow().admin.has_tokens() {
        return (StatusCode::FORBIDDEN, NO_TOKEN).into_response();
    }
    let nested = request.extensions().get::<NestedPath>().cloned();
    let response = next.run(request).await;
    let Some(base) = nested.as_ref().map(|path| path.as_str().trim_end_matches('/')) else {
        return response;
    };
    add_base(response, base, &[]).await
}

/// Puts `base` before the paths in an answer, except for links that begin with one of `shared`.
pub(crate) async fn add_base(response: Response, base: &str, shared: &[&str]) -> Response {
    let (mut head, body) = response.into_parts();
    let mut change = |name: HeaderName, change: &dyn Fn(&str) -> String| {
        let new = change(head.headers.get(&name)?.to_str().ok()?).parse().ok()?;
        head.headers.insert(name, new)
    };
    // A nested router's root has no slash at its end.
    change(header::LOCATION, &|path| format!("{base}{}", if path == "/" { "" } else { path }));
    change(header::SET_COOKIE, &|cookie| cookie.replace("Path=/;", &format!("Path={base};")));
    let kind = head.headers.get(header::CONTENT_TYPE);
    if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
        return Response::from_parts(head, body);
    }
    head.headers.remove(header::CONTENT_LENGTH);
    let page = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let page = LINKS.iter().fold(String::from_utf8_lossy(&page).into_owned(), |page, name| {
        let start = format!(" {name}=\"{base}");
        let page = page
            .replace(&format!(" {name}=\"/"), &format!("{start}/"))
            .replace(&format!("{start}/?"), &format!("{start}?"))
            .replace(&format!("{start}/\""), &format!("{start}\""));
        shared.iter().fold(page, |page, path| {
            page.replace(&format!("{start}{path}"), &format!(" {name}=\"{path}"))
        })
    });
    Response::from_parts(head, page.into())
}
