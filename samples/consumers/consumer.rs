//! Consumes events from the broker that $TRANSPORT names. README.md explains it.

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
    std::env::var(name).expect("the variable is set").leak()
}

async fn ship(tx: &mut PgConnection, event: &Received) -> Result<(), BoxError> {
    let insert = sqlx::query("INSERT INTO shipments (details) VALUES ($1)");
    insert.bind(str::from_utf8(&event.payload)?).execute(tx).await?;
    Ok(())
}

/// Returns `None` when the event is handled, or else the reason to set the message aside. The
/// caller renews the lock. Dropping the future, as `main` does on a signal, rolls the try back.
async fn handle(
    inbox: &Inbox<PgPool>,
    place: &str,
    decoded: postrider_app::Result<Received>,
) -> Option<String> {
    let tries = AtomicU32::new(0);
    let counted = async |tx: &mut PgConnection, event: &Received| {
        tries.fetch_add(1, Relaxed);
        let shipped = AssertUnwindSafe(ship(tx, event)).catch_unwind().await;
        shipped.unwrap_or_else(|_| Err("the handler panicked".into()))
    };
    let reason = match decoded {
        Err(error) => format!("the message at {place}: {}", error.chain()),
        Ok(event) => loop {
            let Err(error) = inbox.handle_once(&event, counted).await else { return None };
            let reason =
                format!("event {} of key {} at {place}: {}", event.id, event.key, error.chain());
            if tries.load(Relaxed) >= 10 {
                break reason;
            }
            eprintln!("will retry {reason}");
            tokio::time::sleep(Duration::from_secs(30.min(1 << tries.load(Relaxed)))).await;
        },
    };
    eprintln!("gave up on {reason}");
    Some(reason)
}

async fn read_kafka(inbox: &Inbox<PgPool>) -> Result<(), BoxError> {
    use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
    use rdkafka::error::KafkaError;
    use rdkafka::message::{Headers, Message};
    use rdkafka::producer::{FutureProducer, FutureRecord};
    use rdkafka::{ClientConfig, Offset, TopicPartitionList, util::Timeout};
    let mut config = ClientConfig::new();
    let producer: FutureProducer = config.set("bootstrap.servers", "localhost:9092").create()?;
    config
        .set("group.id", "shipping")
        .set("group.instance.id", "one")
        .set("auto.offset.reset", "earliest");
    config.set("enable.auto.commit", "false").set("max.poll.interval.ms", "1800000");
    let consumer: StreamConsumer = config.create()?;
    consumer.subscribe(&["orders"])?;
    loop {
        let record = match consumer.recv().await {
            Err(KafkaError::MessageConsumption(code)) => {
                eprintln!("the client recovers from: {code}");
                continue;
            }
            received => received?.detach(),
        };
        let (key, value) = (record.key().unwrap_or_default(), record.payload().unwrap_or_default());
        let headers = record.headers().cloned().unwrap_or_default();
        let decoded = decode::from_kafka(
            key,
            headers.iter().map(|h| (h.key, h.value.unwrap_or_default())),
            value,
        );
        let place = format!("{}[{}]@{}", record.topic(), record.partition(), record.offset());
        if handle(inbox, &place, decoded).await.is_some() {
            let copy = FutureRecord::to("orders-dead").key(key).payload(value).headers(headers);
            producer.send(copy, Timeout::Never).await.map_err(|(error, _)| error)?;
        }
        let mut next = TopicPartitionList::new();
        next.add_partition_offset(
            record.topic(),
            record.partition(),
            Offset::Offset(record.offset() + 1),
        )?;
        if let Err(error) = consumer.commit(&next, CommitMode::Sync) {
            eprintln!("cannot commit: {error}");
        }
    }
}

async fn read_nats(inbox: &Inbox<PgPool>) -> Result<(), BoxError> {
    use async_nats::jetstream::{AckKind, consumer::pull};
    let jetstream =
        async_nats::jetstream::new(async_nats::connect(std::env::var("NATS_URL")?).await?);
    let config = pull::Config {
        durable_name: Some("shipping".into()),
        max_ack_pending: 1,
        ..Default::default()
    };
    let consumer = jetstream.get_stream("EVENTS").await?.create_consumer(config).await?;
    loop {
        let mut batch =
            consumer.batch().max_messages(1).expires(Duration::from_secs(5)).messages().await?;
        let Some(m) = batch.try_next().await? else { continue };
        let headers =
            m.headers.iter().flat_map(|all| all.iter()).map(|(name, values)| (name, &values[0]));
        let decoded = decode::from_nats(headers, &m.payload);
        let place = format!("sequence {}", m.info()?.stream_sequence);
        let mut handling = pin!(handle(inbox, &place, decoded));
        let reason = loop {
            match tokio::time::timeout(Duration::from_secs(1), &mut handling).await {
                Ok(reason) => break reason,
                Err(_) => m.ack_with(AckKind::Progress).await?,
            }
        };
        m.ack_with(if reason.is_some() { AckKind::Term } else { AckKind::Ack }).await?;
    }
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
