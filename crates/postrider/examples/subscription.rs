//! A subscription: events passed to a closure, without a broker.
//!
//! Invariant: a batch that the closure rejected is delivered again.

use std::sync::Arc;

use postrider::relay::{CancellationToken, SubscriptionOptions, feed_of, this_process};
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider::{ConsumerName, Subscription};
use postrider_app::{DomainEvent, Outbox};

type AnyError = Box<dyn std::error::Error + Send + Sync>;

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "readings", name = "SensorRead", version = 1)]
struct SensorRead {
    #[event(key)]
    room: &'static str,
    celsius: i32,
}

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let store = SqliteStore::open(SqliteConfig::new("readings.db")).await?;
    let mut events = Vec::new();
    for celsius in 19..=21 {
        events.push(SensorRead { room: "kitchen", celsius }.to_event()?);
    }
    store.transaction(move |tx| Outbox::new().append_blocking(tx, &events)).await?;

    let options = SubscriptionOptions::new(ConsumerName::new("display")?, this_process());
    let subscription = Subscription::new(feed_of(store.clone()), Arc::new(store), options);
    let stop = CancellationToken::new();
    let enough = stop.clone();
    let handler = move |delivery: postrider::relay::Delivery| {
        let enough = enough.clone();
        async move {
            for record in &delivery.records {
                let text = String::from_utf8_lossy(record.event.payload()).into_owned();
                println!("{} {text}", record.event.key());
                if text.contains(r#""celsius":21"#) {
                    enough.cancel();
                }
            }
            Ok(())
        }
    };
    Ok(subscription.run(handler, stop).await?)
}
