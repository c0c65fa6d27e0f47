//! The application around the pages' consumers. Each block goes below its name.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures_util::{FutureExt, TryStreamExt};
use postrider_app::{BoxError, Inbox, Received, decode};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgConnection, PgPool};
use tokio::signal::unix::{SignalKind, signal};

fn read_variable(name: &str) -> &'static str {
    std::env::var(name).expect("the kit sets each variable").leak()
}

async fn ship(tx: &mut PgConnection, event: &Received) -> Result<(), BoxError> {
    let insert = sqlx::query("INSERT INTO shipments (details) VALUES ($1)");
    insert.bind(str::from_utf8(&event.payload)?).execute(tx).await?;
    Ok(())
}

// block: handle

async fn read_kafka(inbox: &Inbox<PgPool>) -> Result<(), BoxError> {
    use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
    use rdkafka::error::KafkaError;
    use rdkafka::message::{Headers, Message};
    use rdkafka::producer::{FutureProducer, FutureRecord};
    use rdkafka::{ClientConfig, Offset, TopicPartitionList, util::Timeout};
    // block: kafka
}

async fn read_nats(inbox: &Inbox<PgPool>) -> Result<(), BoxError> {
    use async_nats::jetstream::{AckKind, consumer::pull};
    // block: nats
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // With the default time-out, each try during an outage would take 30 seconds.
    let options = PgPoolOptions::new().acquire_timeout(Duration::from_secs(1));
    let inbox = Inbox::new(options.connect_lazy_with(PgConnectOptions::new()), "shipping");
    let (transport, mut stop) = (read_variable("TRANSPORT"), signal(SignalKind::terminate())?);
    tokio::select! {
        ended = read_kafka(&inbox), if transport == "kafka" => ended,
        ended = read_nats(&inbox), if transport == "nats" => ended,
        _ = stop.recv() => Ok(()),
    }
}
