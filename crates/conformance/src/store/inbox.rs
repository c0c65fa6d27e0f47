//! What an inbox promises: exactly one effect, however often a message is delivered.

use std::time::Duration;

use postrider_core::{ConsumerName, EventId, Handled, InboxOptions, NewEvent, Timestamp};

use super::documents::read_event_numbers;
use super::{SHORT_TTL, StoreHarness, append, partition, read_all};
use crate::samples::{consumer, event, fresh_id};

/// The error type of a handler, which is the application's own.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// One delivery of a message to an inbox, and what its handler does.
#[derive(Debug)]
#[non_exhaustive]
pub struct Delivery {
    /// The consumer that receives the message.
    pub consumer: ConsumerName,
    /// The message's id.
    pub id: EventId,
    /// The event that the handler appends in the inbox's transaction.
    pub effect: NewEvent,
    /// What the handler returns after that.
    pub outcome: Result<u64, HandlerError>,
}

fn build_delivery(name: &str, id: EventId) -> Delivery {
    Delivery { consumer: consumer(name), id, effect: event("a", 1), outcome: Ok(7) }
}

async fn deliver<H: StoreHarness>(harness: &H, name: &str, id: EventId) -> Handled<u64> {
    harness.handle_delivery(build_delivery(name, id)).await.expect("handled")
}

/// A failed handler leaves nothing, and the caller gets its error. Each consumer has its own ids.
pub async fn a_handler_runs_once_per_consumer_and_a_failed_one_may_run_again<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let id = fresh_id();
    let failing = Delivery { outcome: Err("its own".into()), ..build_delivery("billing", id) };
    let error = harness.handle_delivery(failing).await.expect_err("the handler fails");
    assert_eq!(error.to_string(), "its own");
    assert!(read_event_numbers(&harness).await.is_empty());
    for expected in [Handled::Now(7), Handled::Before, Handled::Before] {
        assert_eq!(deliver(&harness, "billing", id).await, expected);
    }
    assert_eq!(read_event_numbers(&harness).await, [1]);
    assert_eq!(deliver(&harness, "mail", id).await, Handled::Now(7));
}

/// Concurrent deliveries of one message have one effect.
pub async fn of_several_deliveries_at_once_one_is_handled<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    for _ in 0..10 {
        let id = fresh_id();
        let again = || deliver(&harness, "billing", id);
        let all: [Handled<u64>; 3] = tokio::join!(again(), again(), again()).into();
        assert_eq!(all.iter().filter(|how| **how == Handled::Now(7)).count(), 1);
    }
    assert_eq!(read_event_numbers(&harness).await.len(), 10);
}

/// An id that a transaction notes is remembered only if that transaction commits.
pub async fn the_note_shares_the_fate_of_the_callers_transaction<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let id = fresh_id();
    for (is_kept, is_first) in [(false, true), (true, true), (true, false)] {
        let mut transaction = harness.begin().await;
        let noted = harness.note_delivery(&mut transaction, build_delivery("billing", id)).await;
        assert_eq!(noted.expect("noted"), is_first);
        if is_kept {
            harness.commit(transaction).await.expect("the commit succeeds");
        } else {
            harness.rollback(transaction).await;
        }
    }
}

/// Ids expire by the broker's horizon, not by the clock alone.
pub async fn an_id_outlives_every_redelivery<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let me = consumer("billing");
    let hour = Duration::from_secs(3_600);
    let unsafe_options = InboxOptions { dedup_window: hour, broker_horizon: 2 * hour };
    let error = harness.prune_inbox(unsafe_options, &me, None).await.expect_err("too short");
    assert_eq!(error.key(), Some("dedup_window"), "{error}");
    let prune = |name, window: Duration, oldest: Option<Timestamp>| {
        let options = InboxOptions { dedup_window: window, broker_horizon: window };
        let harness = &harness;
        async move { harness.prune_inbox(options, &consumer(name), oldest).await.expect("pruned") }
    };
    // This event shows the database's time before the delivery.
    append(&harness, &[event("a", 0)]).await;
    let before = read_all(&*harness.store(), &partition(0, 1)).await[0].appended_at;
    let sent = Timestamp::from_millis(before.as_millis() - 1_000);
    let id = fresh_id();
    assert_eq!(deliver(&harness, "billing", id).await, Handled::Now(7));
    // A store may round the window up to a whole second.
    harness.advance_time(Duration::from_millis(1_100)).await;
    assert_eq!(prune("billing", hour, None).await, 0, "it is too young");
    assert_eq!(prune("billing", SHORT_TTL, Some(sent)).await, 0, "the broker may still hold it");
    assert_eq!(deliver(&harness, "billing", id).await, Handled::Before);
    assert_eq!(prune("mail", SHORT_TTL, None).await, 0, "it is another consumer's");
    assert_eq!(prune("billing", SHORT_TTL, None).await, 1);
    assert_eq!(deliver(&harness, "billing", id).await, Handled::Now(7));
}
