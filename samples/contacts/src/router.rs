//! The service as an HTTP application.
//!
//! What lives here: joining the routes and layers. What does not: the handlers (`api`, `page.rs`).
//! Invariant: every route passes through the same layers.

use axum::Router;
use axum::extract::FromRef;
use axum::middleware::from_fn;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::config::Preconditions;
use crate::problem::{Problem, answer_with_problems};
use crate::service::Service;
use crate::trace::continue_trace;
use crate::{api, page, server};

impl Service {
    /// Everything the service answers: the API, the receiver and the pages.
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
        let stopped = CancellationToken::new();
        let wait = async {
            stop.await;
            stopped.cancel();
        };
        tokio::join!(wait, self.serve_boxed(listener, stopped.clone()));
    }

    /// Not generic and boxed, so that the server is compiled here and not in each caller.
    #[inline(never)]
    fn serve_boxed(&self, listener: TcpListener, stop: CancellationToken) -> BoxFuture<'_, ()> {
        let draining = self.draining().clone();
        Box::pin(server::serve(listener, self.router(), draining, stop.cancelled_owned()))
    }
}

impl FromRef<Service> for Preconditions {
    fn from_ref(service: &Service) -> Self {
        service.preconditions()
    }
}
