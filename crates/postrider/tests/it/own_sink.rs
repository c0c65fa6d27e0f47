//! The sink and the harness of samples/rust-sink/README.md, compiled and run.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use postrider::adapter::{Capabilities, Chain, Outcome, Publish, Sink};
use postrider::relay::embedded;
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider::{Error, Event, Result};
use postrider_app::{DomainEvent, Outbox};

#[derive(Debug, Default)]
struct ListSink {
    broker: Arc<Mutex<Vec<Event>>>,
    is_closed: AtomicBool,
}

impl ListSink {
    /// Sends one event, and returns when the broker has stored it.
    async fn send(&self, event: &Event) -> Result<()> {
        if self.is_closed.load(Ordering::SeqCst) {
            return Err(Error::transient("send to my broker: the sink is closed"));
        }
        println!("{} {} {}", event.id(), event.key(), String::from_utf8_lossy(event.payload()));
        self.broker.lock().unwrap().push(event.clone());
        Ok(())
    }
}

#[async_trait]
impl Sink for ListSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_event_bytes: None,
            max_batch_records: 100,
            max_batch_bytes: 1 << 20,
            max_in_flight: 1,
            chain: Chain::One,
            dedup_window: None,
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let deadline = Instant::now() + batch.sending_time();
        let mut outcomes = Vec::new();
        for record in batch.records() {
            if Instant::now() > deadline {
                outcomes.push(Outcome::HeldBack);
                continue;
            }
            outcomes.push(match self.send(&record.event).await {
                Ok(()) => Outcome::Confirmed,
                Err(error) => Outcome::Failed(error),
            });
        }
        outcomes
    }

    /// Tests the connection, without sending an event.
    async fn check(&self) -> Result<()> {
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        self.is_closed.store(true, Ordering::SeqCst);
        Ok(())
    }
}

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderPlaced", version = 1)]
struct OrderPlaced {
    #[event(key)]
    order: u64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let store = SqliteStore::open(SqliteConfig::new(folder.path().join("shop.db"))).await?;
    let events = vec![OrderPlaced { order: 42 }.to_event()?];
    store.transaction(move |tx| Outbox::new().append_blocking(tx, &events)).await?;

    let sink = ListSink::default();
    let broker = Arc::clone(&sink.broker);
    // A real program stops at `tokio::signal::ctrl_c()`.
    let first_event = async move {
        while broker.lock().unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    embedded(store).sink("my-sink", sink)?.run_until(first_event).await?;
    Ok(())
}

#[test]
fn the_example_delivers_its_event() {
    main().unwrap();
}

#[test]
fn the_page_shows_this_code() {
    let page = include_str!("../../../../samples/rust-sink/README.md");
    // The sink, then its harness.
    for number in [1, 2] {
        let block = page.split("```rust\n").nth(number).and_then(|rest| rest.split("```").next());
        assert!(include_str!("own_sink.rs").contains(block.unwrap()), "{block:?}");
    }
}

#[cfg(test)]
mod tests {
    use postrider::EventId;
    use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};

    use super::*;

    struct Harness(Arc<ListSink>);

    #[async_trait]
    impl SinkHarness for Harness {
        async fn fresh() -> Self {
            Self(Arc::new(ListSink::default()))
        }
        fn sink(&self) -> Arc<dyn Sink> {
            self.0.clone()
        }
        async fn delivered(&self) -> Vec<ReceivedMessage> {
            self.0.broker.lock().unwrap().iter().map(ReceivedMessage::from_event).collect()
        }

        // This broker can't fail.
        fn can(&self, _: ReceiverFault) -> bool {
            false
        }
        async fn fail_next(&self, _: u32, _: ReceiverFault) {}
        async fn fail_event(&self, _: EventId, _: ReceiverFault) {}

        // It can't hang either.
        fn can_hold(&self) -> bool {
            false
        }
        async fn hold(&self) {}
        async fn release(&self) {}
        async fn is_waiting(&self) -> bool {
            false
        }

        fn secrets(&self) -> Vec<String> {
            Vec::new()
        }
        fn printed(&self) -> String {
            format!("{:?}", self.0)
        }
    }

    postrider_conformance::sink_suite!(Harness);
}
