//! The writers of a soak, and the webhook that receives their events.
//!
//! Invariant: each key belongs to one writer, so that writer knows the key's order.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_conformance::oracle::{AppendedEvent, Verdict};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{ContentType, EventId, EventType, Key, NewEvent, Secret, Topic, lock};
use postrider_servers::receiver::Receiver;
use postrider_sink_webhook::verify::Verifier;
use uuid::Uuid;

use super::database::Database;
use crate::request::{RELAY_HEADER, verify};
use crate::sinks::webhook::SIGNING_KEY;

const EVENTS_PER_KEY: u32 = 5;
/// One event in so many is followed by one that is rolled back.
const EVENTS_PER_ROLLBACK: u32 = 20;
/// One event in so many is followed by one that the receiver refuses. That has a key of its own.
const EVENTS_PER_POISON: u32 = 5_000;
const POISON: &str = "Poison";
const PAYLOAD_BYTES: usize = 200;

/// What one writer has committed.
#[derive(Default)]
pub(super) struct Written {
    pub(super) events: Vec<AppendedEvent>,
    pub(super) poisons: u64,
}

/// Returns an event with a chosen id. Its payload is the time since `began`, in microseconds.
fn build_event(key: String, event_type: &str, began: Instant) -> Result<NewEvent> {
    let payload = format!("{:0PAYLOAD_BYTES$}", began.elapsed().as_micros());
    let event = NewEvent::builder(Key::new(key)?, Topic::new("soak")?, EventType::new(event_type)?)
        .id(EventId::from_uuid(Uuid::now_v7()))
        .payload(ContentType::new("text/plain")?, payload);
    Ok(event.build()?)
}

/// Commits one event in each `interval`, on ever new keys.
pub(super) fn write(
    database: &Database,
    name: u32,
    began: Instant,
    interval: Duration,
    until: Instant,
) -> Result<Written> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("start a runtime")?.block_on(async {
        let mut session = database.connect().await?;
        let mut written = Written::default();
        let mut ticks = tokio::time::interval(interval);
        let mut number = 0;
        while Instant::now() < until {
            ticks.tick().await;
            let key = format!("{name}-{}", number / EVENTS_PER_KEY);
            let event = build_event(key.clone(), "Placed", began)?;
            let id = || EventId::from_uuid(Uuid::now_v7());
            let message = ReceivedMessage::from_event(&event.clone().identified(id));
            session.append(event, true).await.context("append")?;
            written.events.push(AppendedEvent { message });
            if number % EVENTS_PER_ROLLBACK == 0 {
                session.append(build_event(key, "Undone", began)?, false).await?;
            }
            if number % EVENTS_PER_POISON == 0 {
                let key = format!("poison-{name}-{number}");
                session.append(build_event(key, POISON, began)?, true).await?;
                written.poisons += 1;
            }
            number += 1;
        }
        Ok(written)
    })
}

#[derive(Default)]
struct Arrivals {
    messages: Vec<ReceivedMessage>,
    latencies: Vec<Duration>,
}

/// A webhook that accepts all but the poison events.
pub(super) struct Inbox {
    server: Receiver,
    arrivals: Arc<Mutex<Arrivals>>,
}

impl Inbox {
    pub(super) fn start(began: Instant) -> Result<Self> {
        let verifier = Verifier::new(&[Secret::new(SIGNING_KEY)])?;
        let arrivals = Arc::new(Mutex::new(Arrivals::default()));
        let shared = Arc::clone(&arrivals);
        let server = Receiver::start(move |request, connection| {
            let status = match verify(&request, &verifier) {
                Err(_) => 401,
                Ok((message, _)) if message.event_type == POISON => 422,
                Ok((message, _)) => {
                    // The oracle reports a payload that is no number as altered.
                    let sent = String::from_utf8_lossy(&message.payload).parse().unwrap_or(0);
                    let latency = began.elapsed().saturating_sub(Duration::from_micros(sent));
                    let mut arrivals = lock(&shared);
                    arrivals.latencies.push(latency);
                    arrivals.messages.push(message);
                    204
                }
            };
            connection.answer(status, "", b"")
        })?;
        Ok(Self { server, arrivals })
    }

    /// Returns the keys of `[[sink]]`.
    pub(super) fn format_settings(&self) -> String {
        format!(
            "kind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\n\
             signing_keys = ['{SIGNING_KEY}']\nheaders = {{ {RELAY_HEADER} = '0' }}",
            self.server.address()
        )
    }

    /// Returns the 99th percentile since the last call, or 0 if nothing has arrived.
    pub(super) fn take_p99_ms(&self) -> f64 {
        let mut latencies = std::mem::take(&mut lock(&self.arrivals).latencies);
        latencies.sort_unstable();
        latencies.get(latencies.len() * 99 / 100).map_or(0.0, |p99| p99.as_secs_f64() * 1_000.0)
    }

    pub(super) fn compare(&self, appended: &[AppendedEvent]) -> Verdict {
        Verdict::compare(appended, &lock(&self.arrivals).messages)
    }
}
