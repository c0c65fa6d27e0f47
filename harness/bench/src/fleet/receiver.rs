//! A plain webhook receiver that notes when each event arrives, and can fail one member.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_servers::receiver::{self, Connection, Request};
use postrider_servers::wait::Wait;
use postrider_sink_webhook::WEBHOOK_ID_HEADER;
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
    failure: Mutex<Option<Failure>>,
    failure_changed: Condvar,
}

impl Shared {
    fn lock_arrivals(&self) -> MutexGuard<'_, HashMap<Uuid, Instant>> {
        self.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Receiver {
    pub address: SocketAddr,
    shared: Arc<Shared>,
    _server: receiver::Receiver,
}

impl Receiver {
    pub(super) fn start() -> Result<Self> {
        let shared = Arc::<Shared>::default();
        let served = Arc::clone(&shared);
        let server = receiver::Receiver::start(move |request, to| answer(&served, &request, to))?;
        Ok(Self { address: server.address(), shared, _server: server })
    }

    pub(super) fn set_failure(&self, failure: Option<Failure>) {
        *self.shared.failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
        self.shared.failure_changed.notify_all();
    }

    /// Waits until all of these events have arrived.
    pub(super) async fn collect_latencies(&self, events: &[Appended]) -> Result<Latencies> {
        let wait = Wait::new("all events arrive", PATIENCE).every(Duration::from_millis(10));
        let mut waits = Vec::new();
        while let Some((id, committed)) = events.get(waits.len()) {
            let arrival = self.shared.lock_arrivals().get(id).copied();
            waits.extend(arrival.map(|at| at.saturating_duration_since(*committed)));
            if arrival.is_none() {
                wait.pause_async().await.with_context(|| format!("event {id} is missing"))?;
            }
        }
        Ok(Latencies::new(waits))
    }
}

fn answer(shared: &Shared, request: &Request, connection: &Connection) -> std::io::Result<()> {
    let member = request.target.strip_prefix("/m").and_then(|number| number.parse::<u32>().ok());
    let id = Uuid::try_parse(request.header(WEBHOOK_ID_HEADER)).ok();
    let Some((member, id)) = member.zip(id) else { return connection.answer(400, "", b"") };
    let mut failure = shared.failure.lock().unwrap_or_else(PoisonError::into_inner);
    while *failure == Some(Failure::Hangs(member)) {
        failure = shared.failure_changed.wait(failure).unwrap_or_else(PoisonError::into_inner);
        // A request that the relay has given up meanwhile has not arrived.
        if connection.is_closed()? {
            return Ok(());
        }
    }
    let is_refused = *failure == Some(Failure::Refuses(member));
    drop(failure);
    if is_refused {
        return connection.answer(503, "", b"");
    }
    shared.lock_arrivals().entry(id).or_insert_with(Instant::now);
    connection.answer(204, "", b"")
}
