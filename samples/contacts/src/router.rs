//! The service as an HTTP application.
//!
//! Invariant: every route passes through the same layers.

use axum::Router;
use axum::extract::FromRef;
use axum::middleware::from_fn;
use postrider::http::ServerOptions;
use tokio::net::TcpListener;

use crate::config::Preconditions;
use crate::problem::{Problem, answer_with_problems};
use crate::service::Service;
use crate::trace::continue_trace;
use crate::{api, page};

/// The most open connections: half of the usual limit of file descriptors.
const MAX_CONNECTIONS: usize = 512;
/// Above the limit of every route, so that a route can name its own limit in its refusal.
const MAX_BODY_BYTES: usize = 320 * 1024;

impl Service {
    /// Everything the service answers: the API, the receiver and the pages.
    ///
    /// Only [`serve`](Self::serve) adds the checks of `Host` and `Origin` and the security headers.
    pub fn router(&self) -> Router {
        api::routes()
            .merge(page::routes())
            .fallback(|| async { Problem::not_found("there is nothing at this path") })
            .method_not_allowed_fallback(|| async { Problem::method_not_allowed() })
            .layer(from_fn(answer_with_problems))
            .layer(from_fn(continue_trace))
            .with_state(self.clone())
    }

    /// Serves until `stop` completes; then drains: requests under way are answered, and event
    /// streams end.
    pub async fn serve(&self, listener: TcpListener, stop: impl Future<Output = ()>) {
        if listener.local_addr().is_ok_and(|address| !address.ip().is_loopback()) {
            tracing::warn!("the service has no login and no TLS, and other hosts can reach it");
        }
        let mut options = ServerOptions::default();
        options.hosts = self.hosts().to_vec();
        options.health_paths = &["/healthz", "/readyz"];
        options.max_connections = MAX_CONNECTIONS;
        options.max_body_bytes = MAX_BODY_BYTES;
        let draining = self.draining();
        let wait = async {
            stop.await;
            draining.cancel();
        };
        let serving = postrider::http::serve(listener, self.router(), options, draining.clone());
        tokio::join!(wait, serving);
    }
}

impl FromRef<Service> for Preconditions {
    fn from_ref(service: &Service) -> Self {
        service.preconditions()
    }
}
