//! The web console and its JSON API, at the admin listener.
//!
//! Invariant: a page's HTML and its JSON come from the same function and the same struct.

mod access;
pub mod admin;
mod body;
mod call;
mod changes;
mod chart;
mod demo;
mod grouping;
mod handle;
mod html;
mod layout;
mod mount;
mod openapi;
mod pages;
mod params;
mod route;
mod schema;
mod search;
mod series;
mod serve;
mod settle;
mod site;
mod state;
mod sweep;

use std::sync::Arc;

use anyhow::{Result, ensure};
use axum::{Extension, Router};
use postrider_telemetry::metrics::Metrics;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::admin::{Listener, Readiness};
pub use self::demo::{Demo, DemoButton};
pub use self::handle::Handle;
use self::site::Site;

/// Serves the console, health checks and metrics of a route or fleet on its admin listener, until
/// `stop`.
pub fn spawn(
    tasks: &mut JoinSet<()>,
    listener: Listener,
    handle: impl Into<Handle>,
    metrics: Metrics,
    stop: CancellationToken,
) {
    let handle: Handle = handle.into();
    let admin = handle.config().borrow().admin.clone();
    if admin.has_tokens() || !admin.is_exposed() {
        tracing::info!(event = "console_listening", "console at {}/", listener.url);
    }
    let router = build_router(tasks, handle, metrics, None);
    tasks.spawn(listener.serve(router.layer(axum::middleware::from_fn(mount::follow_proxy)), stop));
}

/// Returns the console of a route or fleet, with `/readyz` and `/metrics`, for an application's
/// own server. It may be nested under any path. Call it within a Tokio runtime.
///
/// The tokens and `hosts` of `[admin]` apply. TLS is the application's task.
///
/// # Errors
/// When `[admin]` has no token. The console can't tell who can reach the application's server, so
/// it requires one.
pub fn router(handle: impl Into<Handle>, metrics: Metrics) -> Result<Router> {
    let handle: Handle = handle.into();
    let config = handle.config().clone();
    let admin = config.borrow().admin.clone();
    ensure!(admin.has_tokens(), "{}: {}", config.borrow().file.display(), mount::NO_TOKEN);
    let mut tasks = JoinSet::new();
    let router = build_router(&mut tasks, handle, metrics, None)
        .layer(axum::middleware::from_fn_with_state(config, mount::answer))
        // The router owns the background tasks, so dropping the router stops them.
        .layer(Extension(Arc::new(tasks)));
    Ok(postrider_http::guard(router, admin::build_options(&admin)))
}

/// Returns the routes for an admin listener. Only `postrider demo` passes a value for `demo`.
pub fn build_router(
    tasks: &mut JoinSet<()>,
    handle: impl Into<Handle>,
    metrics: Metrics,
    demo: Option<Arc<Demo>>,
) -> Router {
    let handle: Handle = handle.into();
    let site = Arc::new(Site::new(handle.clone(), demo));
    tasks.spawn(Arc::clone(&site).follow_progress(metrics.clone()));
    // Use wildcard routes, because axum does not tell a fallback the path under which it is nested.
    let all = axum::routing::any(serve::answer);
    let pages = Router::new().route("/", all.clone()).route("/{*path}", all).with_state(site);
    let config = handle.config().clone();
    let readiness = match handle {
        Handle::Route(route) => Readiness::Relay(route),
        Handle::Fleet(fleet) => Readiness::Fleet(fleet),
    };
    admin::build_router(config, metrics, readiness).merge(pages)
}
