//! The admin listener, with its routes for metrics and health.
//!
//! Invariant: these routes never wait for the relay, so they answer even while it is stalled.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use postrider_adapter::text::{escape, escape_json};
use postrider_core::{Error, Notice};
use postrider_host::config::{AdminConfig, Config, Listen, USUAL};
use postrider_host::fleet::FleetHandle;
use postrider_host::{Reason, RouteHandle, health, tls};
use postrider_http::{Handshake, ServerOptions, UnknownHost};
use postrider_serve::FeedServer;
use postrider_telemetry::metrics::Metrics;
use serde_json::json;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::access::{Role, find_role};

/// How long `/readyz` of `postrider serve` waits for the database.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// A bound admin listener.
pub struct Listener {
    socket: TcpListener,
    handshake: Option<Handshake>,
    options: ServerOptions,
    /// The listener's URL: its scheme and address, without a path.
    pub url: String,
}

/// Binds the configured address. If none is configured, binds the default address, or else any free
/// port. Returns `None` if the listener is off.
///
/// # Errors
/// When the address can't be bound, or the certificate can't be used.
pub async fn bind(config: &AdminConfig) -> Result<Option<Listener>> {
    let listener = match config.listen {
        Listen::Off => return Ok(None),
        Listen::At(address) => bind_at(address).await.with_context(|| {
            format!(
                "cannot listen on {address}; choose another address with --admin or the [admin] \
                 listen setting"
            )
        })?,
        Listen::Usual => match TcpListener::bind(USUAL).await {
            Ok(listener) => listener,
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                let any_port = SocketAddr::new(USUAL.ip(), 0);
                TcpListener::bind(any_port).await.context("listen on a free port of 127.0.0.1")?
            }
            Err(error) => return Err(error).with_context(|| format!("listen on {USUAL}")),
        },
    };
    let address = listener.local_addr().context("read the listener's address")?;
    if config.is_exposed() && !config.has_tokens() && !config.keys.public_metrics {
        tracing::warn!(
            event = "admin_token_missing",
            "the admin listener is open to other hosts and has no token, so it answers only \
             health checks; for metrics, set [admin] viewer_token or public_metrics"
        );
    }
    let handshake = tls::load_handshake(
        "admin",
        config.keys.certificate_file.clone(),
        config.keys.key_file.clone(),
    )?;
    let url = format!("{}://{address}", if config.has_tls() { "https" } else { "http" });
    tracing::info!(
        event = "admin_listening",
        "metrics and health at {url}/metrics, /healthz, /readyz"
    );
    Ok(Some(Listener { socket: listener, handshake, options: build_options(config), url }))
}

async fn bind_at(address: SocketAddr) -> std::io::Result<TcpListener> {
    let address = choose_address(address, TcpSocket::new_v6().is_ok());
    TcpListener::bind(address).await
}

/// `[::]` stands for all addresses, so on a host without IPv6 it becomes `0.0.0.0`.
fn choose_address(address: SocketAddr, has_ipv6: bool) -> SocketAddr {
    if !has_ipv6 && address.ip() == Ipv6Addr::UNSPECIFIED {
        return SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
    }
    address
}

/// The parameters of `/readyz` that name a member or a route.
const MEMBER_PARAMS: [&str; 2] = ["member", "route"];

struct Admin {
    /// The current configuration, which a reload replaces.
    config: watch::Receiver<Arc<Config>>,
    metrics: Metrics,
    readiness: Readiness,
}

/// The component whose readiness `/readyz` reports.
pub enum Readiness {
    /// A route.
    Relay(RouteHandle),
    /// Several routes, or a fleet. A failing member does not make the process unready.
    Fleet(FleetHandle),
    /// The feed's server, in a process without a relay.
    Feed(FeedServer),
}

impl Listener {
    /// Serves until `stop`.
    pub async fn serve(self, router: Router, stop: CancellationToken) {
        let Self { socket, handshake, options, .. } = self;
        postrider_http::serve_with_handshake(socket, handshake, router, options, stop).await;
    }
}

pub(crate) fn build_options(config: &AdminConfig) -> ServerOptions {
    let mut options = ServerOptions::default();
    options.hosts.clone_from(&config.keys.hosts);
    options.health_paths = &["/healthz", "/readyz"];
    options
}

/// Returns the routes for metrics and health.
pub fn build_router(
    config: watch::Receiver<Arc<Config>>,
    metrics: Metrics,
    readiness: Readiness,
) -> Router {
    Router::new()
        .route("/metrics", get(render))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(answer_readiness))
        .with_state(Arc::new(Admin { config, metrics, readiness }))
}

fn ask_for_token(text: &'static str) -> Response {
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
}

async fn render(State(admin): State<Arc<Admin>>, headers: HeaderMap) -> Response {
    let config = admin.config.borrow().clone();
    if !config.admin.keys.public_metrics && find_role(&config.admin, &headers) < Role::Viewer {
        let text = "send the value of [admin] viewer_token as a bearer token, or set \
             public_metrics = true";
        return ask_for_token(text);
    }
    let route = if matches!(admin.readiness, Readiness::Fleet(_)) { None } else { config.route() };
    postrider_telemetry::metrics::answer_scrape(&admin.metrics, route, &headers)
}

/// Returns why a member is failing on any relay, or `None` if there is no such member. The list is
/// empty for a member that is healthy or asleep, or that no relay has reported.
fn list_member_reasons(fleet: &FleetHandle, name: &str) -> Option<Vec<Reason>> {
    let member = fleet.view_member(name)?;
    if member.problem.is_none() {
        return Some(Vec::new());
    }
    let live = fleet.find_route(name).map(|route| route.list_reasons());
    let live = live.filter(|all| all.iter().any(|one| one.is_unready));
    Some(live.unwrap_or_else(|| Vec::from_iter(member.problem.map(Reason::from))))
}

/// Returns the member that a request asks about. An empty name is usually a script's unset
/// variable, and must not get the answer for the whole fleet.
fn find_member_name(params: &[(String, String)]) -> Option<&str> {
    let named = params.iter().filter(|(name, _)| MEMBER_PARAMS.contains(&name.as_str()));
    let first = named.min_by_key(|(name, value)| (value.is_empty(), name));
    first.map(|(_, value)| value.as_str())
}

/// Describes a misspelt `member` or `route`, which would get the answer for the whole fleet. Other
/// parameters change nothing, and monitors often add their own.
fn find_misspelling(params: &[(String, String)]) -> Option<String> {
    let mut unknown = params.iter().filter(|(name, _)| !MEMBER_PARAMS.contains(&name.as_str()));
    unknown.find_map(|(name, _)| {
        // Without the common start, `role` would count as a misspelt `route`.
        let alike =
            MEMBER_PARAMS.into_iter().filter(|own| name.to_lowercase().starts_with(&own[..3]));
        let hint = postrider_settings::suggest(name, alike);
        (!hint.is_empty()).then(|| format!("there is no parameter {name:?}{hint}\n"))
    })
}

/// Answers 200 if events can flow, and 503 otherwise. A request with at least the viewer role also
/// gets the reasons, one per line, each with its code. With `?format=json` the answer is JSON.
/// `?member=` asks about one member.
async fn answer_readiness(
    State(admin): State<Arc<Admin>>,
    unknown_host: Option<Extension<UnknownHost>>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let config = admin.config.borrow().clone();
    // Without tokens, local users get the viewer role. A foreign web page whose host name resolves
    // to loopback (DNS rebinding) looks like a local user. So a request with an unknown `Host`
    // header does not get the reasons why the relay is not ready.
    let may_be_other_site = unknown_host.is_some() && !config.admin.has_tokens();
    let is_viewer = !may_be_other_site && find_role(&config.admin, &headers) >= Role::Viewer;
    let is_fleet = matches!(admin.readiness, Readiness::Fleet(_));
    let query = uri.query().unwrap_or_default().as_bytes();
    let params = Vec::from_iter(url::form_urlencoded::parse(query).into_owned());
    if is_fleet && let Some(text) = find_misspelling(&params) {
        return (StatusCode::BAD_REQUEST, text).into_response();
    }
    let mut reasons = match &admin.readiness {
        Readiness::Fleet(fleet) => match find_member_name(&params) {
            None => fleet.list_reasons(),
            // Without a token, the answer would reveal which members exist.
            Some(_) if !is_viewer => {
                return ask_for_token("send the value of [admin] viewer_token as a bearer token");
            }
            Some(name) => match list_member_reasons(fleet, name) {
                Some(reasons) => reasons,
                None => {
                    return (StatusCode::NOT_FOUND, "no such route or member\n").into_response();
                }
            },
        },
        Readiness::Relay(route) => route.list_reasons(),
        Readiness::Feed(server) => {
            let checked = tokio::time::timeout(CHECK_TIMEOUT, server.check()).await;
            let late = Error::transient("the database did not answer in time");
            Vec::from_iter(checked.unwrap_or(Err(late)).err().map(|error| error.to_notice().into()))
        }
    };
    let problems = match &admin.readiness {
        _ if !is_viewer => Vec::new(),
        Readiness::Relay(route) => health::list_problems(route),
        _ => reasons.iter().map(|one| one.code.notice(one.text.clone())).collect(),
    };
    reasons.retain(|reason| reason.is_unready);
    let is_ready = reasons.is_empty();
    if !is_viewer {
        reasons.clear();
    }
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if params
        .iter()
        .any(|(name, value)| name == "format" && value.trim().eq_ignore_ascii_case("json"))
    {
        let body = format_readiness(is_ready, &reasons, &problems);
        let kind = [(header::CONTENT_TYPE, "application/json")];
        return (status, kind, format!("{}\n", escape_json(&body))).into_response();
    }
    let mut text = String::from(if is_ready { "ready\n" } else { "not ready\n" });
    text.extend(reasons.iter().map(|one| format!("{} [{}]\n", escape(&one.text), one.code.id)));
    (status, text).into_response()
}

/// `problems` also has those that leave the relay ready, such as parked dead letters.
fn format_readiness(is_ready: bool, reasons: &[Reason], problems: &[Notice]) -> String {
    let reasons = Vec::from_iter(reasons.iter().map(|Reason { code, effect, sink, text, .. }| {
        json!({ "code": code.id, "effect": effect.id, "sink": sink, "text": text })
    }));
    let problems = problems.iter().map(|one| json!({ "code": one.code_id(), "text": **one }));
    let problems = Vec::from_iter(problems);
    json!({ "ready": is_ready, "reasons": reasons, "problems": problems }).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wildcard_falls_back_to_ipv4() {
        for (given, has_ipv6, chosen) in [
            ("[::]:1", true, "[::]:1"),
            ("[::]:1", false, "0.0.0.0:1"),
            ("[::1]:1", false, "[::1]:1"),
        ] {
            assert_eq!(choose_address(given.parse().unwrap(), has_ipv6).to_string(), chosen);
        }
    }
}
