//! Serves a console under a path prefix: an embedding application's path, a proxy's, or
//! `/members/NAME`.
//!
//! Invariant: pages escape every quote in their text, so replacing `href="/` and the like changes
//! only their links, and never the text of a payload.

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
/// The HTML attributes whose paths get the prefix.
const LINKS: [&str; 5] = ["href", "src", "action", "formaction", "data-url"];

/// The middleware of an embedded console: adds the path under which the console is nested to the
/// links in each response.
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
    let Some(prefix) = nested.as_ref().map(|path| path.as_str().trim_end_matches('/')) else {
        return response;
    };
    add_prefix(response, prefix, &[]).await
}

/// The middleware of the admin listener: adds the path that a proxy has removed from the request.
/// The header is ignored unless it is a plain path, so that no link can lead to another site.
pub(crate) async fn follow_proxy(request: Request, next: Next) -> Response {
    let header = request.headers().get("x-forwarded-prefix").and_then(|it| it.to_str().ok());
    let prefix = header.map(|text| text.trim_end_matches('/')).filter(|text| is_plain_path(text));
    let prefix = prefix.map(str::to_owned);
    let response = next.run(request).await;
    match prefix {
        // A proxy may match the path only with its slash.
        Some(prefix) => rewrite(response, &prefix, "/", &[]).await,
        None => response,
    }
}

fn is_plain_path(text: &str) -> bool {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "/-._~:%".contains(c);
    text.starts_with('/') && !text.contains("//") && text.chars().all(is_legal)
}

/// Puts `prefix` before the paths in a response's HTML, redirect and cookie. Links that begin with
/// one of `shared` stay as they are.
pub(crate) async fn add_prefix(response: Response, prefix: &str, shared: &[&str]) -> Response {
    // A nested router's root has no slash at its end.
    rewrite(response, prefix, "", shared).await
}

/// `root` is what follows the prefix in a link to the front page.
async fn rewrite(response: Response, prefix: &str, root: &str, shared: &[&str]) -> Response {
    let (mut head, body) = response.into_parts();
    let mut change = |name: HeaderName, change: &dyn Fn(&str) -> String| {
        let new = change(head.headers.get(&name)?.to_str().ok()?).parse().ok()?;
        head.headers.insert(name, new)
    };
    change(header::LOCATION, &|path| format!("{prefix}{}", if path == "/" { root } else { path }));
    change(header::SET_COOKIE, &|cookie| cookie.replace("Path=/;", &format!("Path={prefix};")));
    let kind = head.headers.get(header::CONTENT_TYPE);
    if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
        return Response::from_parts(head, body);
    }
    head.headers.remove(header::CONTENT_LENGTH);
    let page = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let page = LINKS.iter().fold(String::from_utf8_lossy(&page).into_owned(), |page, name| {
        let start = format!(" {name}=\"{prefix}");
        let page = page
            .replace(&format!(" {name}=\"/"), &format!("{start}/"))
            .replace(&format!("{start}/?"), &format!("{start}{root}?"))
            .replace(&format!("{start}/\""), &format!("{start}{root}\""));
        shared.iter().fold(page, |page, path| {
            page.replace(&format!("{start}{path}"), &format!(" {name}=\"{path}"))
        })
    });
    Response::from_parts(head, page.into())
}

#[cfg(test)]
mod tests {
    use axum::response::Html;

    use super::*;

    #[tokio::test]
    async fn a_button_with_an_action_of_its_own_gets_the_prefix() {
        let page = Html(r#"<form action="/a"><button formaction="/b">"#).into_response();
        let page = add_prefix(page, "/m", &[]).await.into_body();
        let page = axum::body::to_bytes(page, 1_024).await.unwrap();
        assert_eq!(page, r#"<form action="/m/a"><button formaction="/m/b">"#);
    }
}
