//! The RabbitMQ sink against a real server.
//!
//! Invariant: every test has an exchange and a queue of its own, and reads what arrived from the
//! queue. Only a test that disturbs the server has a server of its own.

mod bounds;
mod failures;
mod guide;
mod hostile;
mod proxy;
mod routing;
mod safety;
mod streams;
mod suite;
mod templates;
mod tls;
mod trouble;

use std::sync::Arc;

use postrider_conformance::samples::{event_with_id, fresh_id, record};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Error, EventId, Outcome, PartitionId, Publish, Record, Secret, Sink};
use postrider_servers::fixtures::Message;
use postrider_servers::fixtures::rabbitmq::{Arguments, Client, ExchangeKind};
use postrider_servers::rabbitmq::{self, RabbitMq as Server, Tls};
use postrider_servers::wait::DEADLINE;
use postrider_sink_rabbitmq::{RabbitMq, RabbitMqConfig};
use uuid::Uuid;

/// An exchange with a queue, under names of their own, and a look into the queue.
struct Broker {
    url: String,
    exchange: String,
    queue: String,
    client: Client,
}

impl Broker {
    /// On the server that tests share.
    async fn shared() -> Self {
        let url = tokio::task::spawn_blocking(rabbitmq::shared).await.expect("no panic");
        Self::create_on(url.expect("a server"), &[]).await
    }

    /// With a direct exchange and an empty queue, to which nothing is routed yet.
    async fn create_on(url: String, arguments: Arguments<'_>) -> Self {
        let client = connect(&url).await;
        let name = Uuid::new_v4();
        let exchange = format!("events-{name}");
        let queue = format!("queue-{name}");
        client.declare_exchange(&exchange, ExchangeKind::Direct, &[]).await.expect("made");
        client.declare_queue(&queue, arguments).await.expect("made");
        Self { url, exchange, queue, client }
    }

    /// Routes a key to the queue.
    async fn bind(&self, routing_key: &str) {
        self.client.bind(&self.queue, &self.exchange, routing_key, &[]).await.expect("bound");
    }

    /// Its address, without a login.
    fn address(&self) -> &str {
        self.url.rsplit_once('@').expect("a login").1
    }

    /// A broker whose queue takes the samples' topic.
    async fn create_bound() -> Self {
        let broker = Self::shared().await;
        broker.bind("orders").await;
        broker
    }

    fn config(&self) -> RabbitMqConfig {
        config(&self.url, &self.exchange)
    }

    async fn purge(&self) {
        let queue = self.queue.as_str().into();
        self.client.channel.queue_purge(queue, Default::default()).await.expect("purged");
    }

    /// All that the queue holds, in its order; it stays there.
    async fn read_stored(&self) -> Vec<ReceivedMessage> {
        read_queue(&self.client, &self.queue).await
    }

    async fn read_ids(&self) -> Vec<EventId> {
        self.read_stored().await.iter().map(|one| one.id).collect()
    }
}

async fn connect(url: &str) -> Client {
    Client::connect(url).await.expect("the server answers")
}

async fn read_queue(client: &Client, queue: &str) -> Vec<ReceivedMessage> {
    client.read_queue(queue).await.expect("the queue").into_iter().map(to_received).collect()
}

fn to_received(stored: postrider_servers::Result<Message>) -> ReceivedMessage {
    let Message { id, key, topic, event_type, content_type, headers, payload } =
        stored.expect("an event");
    let id = EventId::from_uuid(id);
    ReceivedMessage { id, key, topic, event_type, content_type, headers, payload }
}

/// Changes a server off the runtime's threads.
async fn run_blocking<T: Send + 'static>(
    mut server: Server,
    work: impl FnOnce(&mut Server) -> postrider_servers::Result<T> + Send + 'static,
) -> Server {
    let done = tokio::task::spawn_blocking(move || work(&mut server).map(|_| server)).await;
    done.expect("no panic").expect("the server does it")
}

/// A server of its own, started off the runtime's threads.
async fn start_server(settings: &'static str, tls: Tls) -> Server {
    let started = tokio::task::spawn_blocking(move || Server::start_with(settings, tls)).await;
    started.expect("no panic").expect("a server")
}

/// A busy machine can exceed the default time-outs. A test of a time-out sets its own.
fn config(url: &str, exchange: &str) -> RabbitMqConfig {
    RabbitMqConfig::new(vec![Secret::new(url)], exchange)
        .timeout(DEADLINE)
        .connect_timeout(DEADLINE)
}

fn sink(config: &RabbitMqConfig) -> Arc<RabbitMq> {
    Arc::new(RabbitMq::new(config).expect("valid settings"))
}

fn one(key: &str, n: u64) -> Record {
    record(event_with_id(fresh_id(), key, n), n)
}

async fn publish(sink: &RabbitMq, records: &[Record]) -> Vec<Outcome> {
    let partition = PartitionId::numbered(0, 1);
    let outcomes = sink.publish(Publish::new(&partition, records)).await;
    assert_eq!(outcomes.len(), records.len());
    outcomes
}

async fn confirm(sink: &RabbitMq, record: &Record) {
    let outcomes = publish(sink, std::slice::from_ref(record)).await;
    assert!(matches!(outcomes[0], Outcome::Confirmed), "{outcomes:?}");
}

async fn fail(sink: &RabbitMq, record: &Record) -> Error {
    match publish(sink, std::slice::from_ref(record)).await.remove(0) {
        Outcome::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}
