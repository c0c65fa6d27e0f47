//! The NATS sink against real servers, of an old and a new version.
//!
//! Invariant: every test has a server of its own, and reads what arrived from its stream.

mod bounds;
mod chains;
mod deployments;
mod failures;
mod guide;
mod hostile;
mod proxy;
mod reserved;
mod safety;
mod suite;
mod templates;

use std::sync::Arc;
use std::time::Duration;

use async_nats::{ConnectOptions, jetstream};
use postrider_conformance::samples::{event_with_id, fresh_id, record};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Error, EventId, Outcome, PartitionId, Publish, Record, Secret, Sink};
use postrider_servers::fixtures::Message;
use postrider_servers::fixtures::nats::{self as fixture, STREAM, catch_all_stream};
use postrider_servers::nats::{Nats as Server, Version};
use postrider_sink_nats::{Nats, NatsConfig};

/// A server, started off the runtime's threads.
async fn start_server_with(version: Version, settings: &str) -> Server {
    let settings = settings.to_owned();
    let started = tokio::task::spawn_blocking(move || Server::start(version, &settings)).await;
    started.expect("no panic").expect("a server")
}

async fn connect_admin(url: &str) -> jetstream::Context {
    fixture::connect(url).await.expect("the server answers")
}

async fn create_stream(url: &str, login: ConnectOptions) -> jetstream::Context {
    fixture::create_stream(url, login).await.expect("a stream")
}

/// Returns a server with the stream of all that tests send.
async fn start(version: Version, settings: &str) -> (Server, jetstream::Context) {
    let server = start_server_with(version, settings).await;
    let context = create_stream(&server.url(), ConnectOptions::new()).await;
    (server, context)
}

fn config(url: impl Into<String>) -> NatsConfig {
    NatsConfig::new(vec![Secret::new(url)])
        .subject("events.{topic}")
        .timeout(Duration::from_secs(3))
}

fn sink(config: &NatsConfig) -> Arc<Nats> {
    Arc::new(Nats::new(config).expect("valid settings"))
}

/// All that the stream holds, in its order.
async fn read_stored(context: &jetstream::Context) -> Vec<ReceivedMessage> {
    let stored = fixture::read_stream(context, STREAM).await.expect("the stream");
    stored.into_iter().map(to_received).collect()
}

fn to_received(stored: postrider_servers::Result<Message>) -> ReceivedMessage {
    let Message { id, key, topic, event_type, content_type, headers, payload } =
        stored.expect("an event");
    let id = EventId::from_uuid(id);
    ReceivedMessage { id, key, topic, event_type, content_type, headers, payload }
}

fn one(key: &str, n: u64) -> Record {
    record(event_with_id(fresh_id(), key, n), n)
}

async fn publish(sink: &Nats, records: &[Record]) -> Vec<Outcome> {
    let partition = PartitionId::numbered(0, 1);
    let outcomes = sink.publish(Publish::new(&partition, records)).await;
    assert_eq!(outcomes.len(), records.len());
    outcomes
}

async fn confirm(sink: &Nats, record: &Record) {
    let outcomes = publish(sink, std::slice::from_ref(record)).await;
    assert!(matches!(outcomes[0], Outcome::Confirmed), "{outcomes:?}");
}

async fn fail(sink: &Nats, record: &Record) -> Error {
    match publish(sink, std::slice::from_ref(record)).await.remove(0) {
        Outcome::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}
