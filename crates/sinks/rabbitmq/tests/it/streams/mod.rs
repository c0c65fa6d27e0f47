//! The stream sink against a real server.
//!
//! Invariant: every test has a stream of its own, and reads it over AMQP 0-9-1 with an independent
//! client.

mod bounds;
mod failures;
mod guide;
mod idle;
mod once;
mod proxy;
mod retention;
mod suite;
mod templates;
mod trouble;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{
    Clock, Error, EventId, Outcome, PartitionId, Publish, Record, Secret, Sink, Timestamp,
};
use postrider_servers::fixtures::rabbitmq::{AMQPValue, Client, ExchangeKind};
use postrider_servers::rabbitmq;
use postrider_servers::wait::Wait;
use postrider_sink_rabbitmq::{RabbitMqStream, RabbitMqStreamConfig};
use uuid::Uuid;

use crate::{connect, to_received};

/// A stream under a name of its own, and a look into it.
struct Broker {
    /// For the stream protocol.
    url: String,
    stream: String,
    amqp: String,
    client: Client,
}

impl Broker {
    /// On the server that tests share.
    async fn shared() -> Self {
        let urls = tokio::task::spawn_blocking(|| {
            Ok::<_, postrider_servers::Error>((rabbitmq::shared()?, rabbitmq::shared_stream()?))
        });
        let (amqp, url) = urls.await.expect("no panic").expect("a server");
        Self::create_on(amqp, url).await
    }

    async fn create_on(amqp: String, url: String) -> Self {
        let broker = Self::without_stream(amqp, url).await;
        broker.make().await;
        broker
    }

    async fn without_stream(amqp: String, url: String) -> Self {
        let client = connect(&amqp).await;
        Self { url, stream: format!("stream-{}", Uuid::new_v4()), amqp, client }
    }

    async fn make(&self) {
        self.client.declare_stream(&self.stream).await.expect("made");
    }

    fn config(&self) -> RabbitMqStreamConfig {
        let servers = vec![Secret::new(self.url.clone())];
        RabbitMqStreamConfig::new(servers, self.stream.as_str(), "test")
            .timeout(crate::DEADLINE)
            .connect_timeout(crate::DEADLINE)
    }

    /// Its address, without a login.
    fn address(&self) -> &str {
        self.url.rsplit_once('@').expect("a login").1
    }

    /// All that the stream holds, in its order.
    async fn read_stored(&self) -> Vec<ReceivedMessage> {
        self.read_stream(&self.stream).await
    }

    async fn read_ids(&self) -> Vec<EventId> {
        self.read_stored().await.iter().map(|one| one.id).collect()
    }

    async fn read_stream(&self, name: &str) -> Vec<ReceivedMessage> {
        // The server may have been started anew.
        let stored = connect(&self.amqp).await.read_stream(name).await.expect("the stream");
        stored.into_iter().map(to_received).collect()
    }
}

/// A super stream of so many, made as RabbitMQ's own tools make one; its name.
async fn make_super(Broker { client, stream, .. }: &Broker, streams: i64) -> String {
    let name = format!("super-{stream}");
    let arguments = [("x-super-stream", AMQPValue::Boolean(true))];
    client.declare_exchange(&name, ExchangeKind::Direct, &arguments).await.expect("made");
    for n in 0..streams {
        let stream = format!("{name}-{n}");
        client.declare_stream(&stream).await.expect("made");
        let order = [("x-stream-partition-order", AMQPValue::LongLongInt(n))];
        client.bind(&stream, &name, &n.to_string(), &order).await.expect("bound");
    }
    name
}

/// As processes have it: producers are ranked by it.
struct RealClock;

#[async_trait::async_trait]
impl Clock for RealClock {
    #[expect(clippy::disallowed_methods, reason = "sinks of one test are ranked by real time")]
    fn now(&self) -> Timestamp {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp::default().plus(since)
    }
    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }
    async fn sleep(&self, _: Duration) {}
}

fn sink(config: &RabbitMqStreamConfig) -> Arc<RabbitMqStream> {
    Arc::new(RabbitMqStream::new(config, Arc::new(RealClock)).expect("valid settings"))
}

async fn publish(sink: &RabbitMqStream, records: &[Record]) -> Vec<Outcome> {
    let partition = PartitionId::numbered(0, 1);
    let outcomes = sink.publish(Publish::new(&partition, records)).await;
    assert_eq!(outcomes.len(), records.len());
    outcomes
}

/// Publishes some, and expects that all are confirmed as new.
async fn confirm(sink: &RabbitMqStream, records: &[Record]) {
    let outcomes = publish(sink, records).await;
    let all = outcomes.iter().all(|one| matches!(one, Outcome::Confirmed));
    assert!(all, "{outcomes:?}");
}

/// Publishes some, and expects that all are known to be stored.
async fn expect_duplicates(sink: &RabbitMqStream, records: &[Record]) {
    let outcomes = publish(sink, records).await;
    let all = outcomes.iter().all(|one| matches!(one, Outcome::Duplicate));
    assert!(all, "{outcomes:?}");
}

async fn fail(sink: &RabbitMqStream, record: &Record) -> Error {
    match publish(sink, std::slice::from_ref(record)).await.remove(0) {
        Outcome::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}

/// Publishes until each is confirmed or known, as a relay does.
async fn publish_all(sink: &RabbitMqStream, records: &[Record]) {
    publish_through_outage(sink, records, || true).await;
}

/// The same, within a minute of the server's return.
async fn publish_through_outage(
    sink: &RabbitMqStream,
    records: &[Record],
    is_up: impl Fn() -> bool,
) {
    let begin_wait = || Wait::new("the stream has the events", Duration::from_secs(60));
    let mut wait = begin_wait();
    loop {
        let outcomes = publish(sink, records).await;
        if !is_up() {
            wait = begin_wait();
        }
        let done = |one: &Outcome| matches!(one, Outcome::Confirmed | Outcome::Duplicate);
        if outcomes.iter().all(done) {
            return;
        }
        assert!(wait.pause_async().await.is_ok(), "{outcomes:?}");
    }
}

fn ids_of(records: &[Record]) -> Vec<EventId> {
    records.iter().map(|record| record.event.id()).collect()
}
