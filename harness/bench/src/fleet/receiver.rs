//! A plain webhook receiver that notes when each event arrives, and can fail one member.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use futures_util::StreamExt;
use postrider_sink_webhook::WEBHOOK_ID_HEADER;
use tokio::sync::watch;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::postgres::paced::Latencies;

/// Longer than the slow poll, so that a lost wake-up shows as a figure.
const PATIENCE: Duration = Duration::from_secs(180);

/// An event's id, and when its commit was confirmed.
pub(super) type Appended = (Uuid, Instant);

/// How the requests of the member with this number fail.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Failure {
    Hangs(u32),
    Refuses(u32),
}

#[derive(Default)]
struct Shared {
    arrivals: Mutex<HashMap<Uuid, Instant>>,
    failure: watch::Sender<Option<Failure>>,
}

impl Shared {
    fn lock_arrivals(&self) -> MutexGuard<'_, HashMap<Uuid, Instant>> {
        self.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Receiver {
    pub address: SocketAddr,
    shared: Arc<Shared>,
    _server: JoinSet<std::io::Result<()>>,
}

impl Receiver {
    pub(super) async fn start() -> Result<Self> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let shared = Arc::<Shared>::default();
        let router = axum::Router::new().fallback(answer).with_state(Arc::clone(&shared));
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, router).into_future());
        Ok(Self { address, shared, _server: server })
    }

    pub(super) fn set_failure(&self, failure: Option<Failure>) {
        self.shared.failure.send_replace(failure);
    }

    /// Waits until all of these events have arrived.
    pub(super) async fn collect_latencies(&self, events: &[Appended]) -> Result<Latencies> {
        let begun = Instant::now();
        let mut waits = Vec::new();
        while let Some((id, committed)) = events.get(waits.len()) {
            let arrival = self.shared.lock_arrivals().get(id).copied();
            waits.extend(arrival.map(|at| at.saturating_duration_since(*committed)));
            if arrival.is_none() {
                ensure!(begun.elapsed() < PATIENCE, "event {id} did not arrive in {PATIENCE:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        Ok(Latencies::new(waits))
    }
}

async fn answer(State(shared): State<Arc<Shared>>, request: Request) -> StatusCode {
    let (head, body) = request.into_parts();
    let mut chunks = body.into_data_stream();
    while let Some(Ok(_)) = chunks.next().await {}
    let member = head.uri.path().strip_prefix("/m").and_then(|number| number.parse::<u32>().ok());
    let id = head.headers.get(WEBHOOK_ID_HEADER).map(|id| Uuid::try_parse_ascii(id.as_bytes()));
    let Some((member, Ok(id))) = member.zip(id) else { return StatusCode::BAD_REQUEST };
    let mut failure = shared.failure.subscribe();
    let _ = failure.wait_for(|now| *now != Some(Failure::Hangs(member))).await;
    if *failure.borrow() == Some(Failure::Refuses(member)) {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    shared.lock_arrivals().entry(id).or_insert_with(Instant::now);
    StatusCode::NO_CONTENT
}
