//! The Redis sink against real servers.
//!
//! Invariant: every test has a server of its own, and reads what arrived from its stream.

mod bounds;
mod cluster;
mod failover;
mod failures;
mod guide;
mod hostile;
mod limits;
mod proxy;
mod safety;
mod sentinel;
mod suite;
mod templates;

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{event_with_id, fresh_id, record};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Error, EventId, Outcome, PartitionId, Publish, Record, Secret, Sink};
use postrider_servers::fixtures::{Message, redis as fixture};
use postrider_servers::redis::Redis as Server;
use postrider_servers::wait::Wait;
use postrider_sink_redis::{Redis, RedisConfig};
use redis::aio::MultiplexedConnection;

/// The stream of all that tests send: their topic.
const STREAM: &str = "orders";

/// A server, started off the runtime's threads.
async fn start_server(settings: &str) -> Server {
    let settings = settings.to_owned();
    let started = tokio::task::spawn_blocking(move || Server::start(&settings)).await;
    started.expect("no panic").expect("a server")
}

async fn connect_admin(url: &str) -> MultiplexedConnection {
    fixture::connect(url).await.expect("the server answers")
}

async fn query<T: redis::FromRedisValue>(admin: &MultiplexedConnection, command: &str) -> T {
    fixture::query(admin, command).await.expect("permitted")
}

/// Runs a command whose answer does not matter.
async fn run(admin: &MultiplexedConnection, command: &str) {
    query::<redis::Value>(admin, command).await;
}

fn config(url: impl Into<String>) -> RedisConfig {
    RedisConfig::new(Secret::new(url)).timeout(Duration::from_secs(3))
}

fn sink(config: &RedisConfig) -> Arc<Redis> {
    Arc::new(Redis::new(config).expect("valid settings"))
}

/// All that the stream holds, in its order.
async fn read_stored(admin: &MultiplexedConnection) -> Vec<ReceivedMessage> {
    let stored = fixture::read_stream(admin, STREAM).await.expect("a stream, or none");
    stored.into_iter().map(to_received).collect()
}

fn to_received(stored: postrider_servers::Result<Message>) -> ReceivedMessage {
    let Message { id, key, topic, event_type, content_type, headers, payload } =
        stored.expect("an event");
    let id = EventId::from_uuid(id);
    ReceivedMessage { id, key, topic, event_type, content_type, headers, payload }
}

async fn read_stored_ids(admin: &MultiplexedConnection) -> Vec<EventId> {
    read_stored(admin).await.iter().map(|one| one.id).collect()
}

fn ids(records: &[Record]) -> Vec<EventId> {
    records.iter().map(|one| one.event.id()).collect()
}

fn one(key: &str, n: u64) -> Record {
    record(event_with_id(fresh_id(), key, n), n)
}

async fn publish(sink: &Redis, records: &[Record]) -> Vec<Outcome> {
    let partition = PartitionId::numbered(0, 1);
    let outcomes = sink.publish(Publish::new(&partition, records)).await;
    assert_eq!(outcomes.len(), records.len());
    outcomes
}

async fn confirm(sink: &Redis, record: &Record) {
    let outcomes = publish(sink, std::slice::from_ref(record)).await;
    assert!(matches!(outcomes[0], Outcome::Confirmed), "{outcomes:?}");
}

/// The first outcome is a failure and nothing else was sent.
async fn fail(sink: &Redis, record: &Record) -> Error {
    match publish(sink, std::slice::from_ref(record)).await.remove(0) {
        Outcome::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}

/// For tests that expect no time-out.
fn patient_config(url: impl Into<String>) -> RedisConfig {
    config(url).timeout(Duration::from_secs(30)).connect_timeout(Duration::from_secs(30))
}

/// Sends the events until the server has all of them.
async fn deliver(sink: &Redis, records: &[Record]) {
    let wait = Wait::new("the server has the events", Duration::from_secs(60));
    loop {
        let outcomes = publish(sink, records).await;
        if outcomes.iter().all(|one| matches!(one, Outcome::Confirmed | Outcome::Duplicate)) {
            return;
        }
        assert!(wait.pause_async().await.is_ok(), "{outcomes:?}");
    }
}
