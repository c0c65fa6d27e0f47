//! A relay inside the application, with two sinks, its status, and a stop that drains.
//!
//! Invariant: each sink has a checkpoint of its own, so both get every event.

use std::sync::Arc;
use std::time::Duration;

use postrider::relay::{
    CancellationToken, Relay, RelayOptions, SinkOptions, SystemClock, feed_of, this_process,
};
use postrider::sinks::jsonl::{JsonLines, JsonlConfig};
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider::{ConsumerName, GroupName};
use postrider_app::{DomainEvent, NewEvent, Outbox};

type AnyError = Box<dyn std::error::Error + Send + Sync>;

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderAdvanced", version = 1)]
struct OrderAdvanced {
    #[event(key)]
    order: u32,
    step: u32,
}

const ORDERS: u32 = 5;
const STEPS: u32 = 4;

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let store = SqliteStore::open(SqliteConfig::new("orders.db")).await?;
    let events: Result<Vec<NewEvent>, _> = (1..=STEPS)
        .flat_map(|step| (1..=ORDERS).map(move |order| OrderAdvanced { order, step }))
        .map(|moved| moved.to_event())
        .collect();
    let events = events?;
    store.transaction(move |tx| Outbox::new().append_blocking(tx, &events)).await?;

    let options = RelayOptions::new(GroupName::new("orders")?, this_process());
    let clock = Arc::new(SystemClock);
    let first = JsonLines::new(&JsonlConfig::new("first.jsonl"), clock.clone())?;
    let second = JsonLines::new(&JsonlConfig::new("second.jsonl"), clock)?;
    let relay = Relay::builder(feed_of(store.clone()), Arc::new(store), options)
        .sink(SinkOptions::new(ConsumerName::new("first")?), Arc::new(first))
        .sink(SinkOptions::new(ConsumerName::new("second")?), Arc::new(second))
        .build()?;

    let status = relay.status();
    let stop = CancellationToken::new();
    let watch = async {
        let all = u64::from(ORDERS * STEPS);
        while !status.snapshot().sinks.iter().all(|sink| sink.published == all) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stop.cancel();
    };
    let (ended, ()) = tokio::join!(relay.run(stop.clone()), watch);
    ended?;
    for sink in status.snapshot().sinks {
        println!("{}: {} published, {} parked", sink.name, sink.published, sink.parked);
    }
    Ok(())
}
