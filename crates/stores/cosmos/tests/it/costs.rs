//! Tests how many requests the store sends, and that none waits for another without need.

use std::time::Duration;

use postrider_conformance::samples::{consumer, event, group, number, relay};
use postrider_core::{
    Acquired, BatchLimit, Checkpoints, Feed, Leases, PartitionId, Position, Renewal, Tally,
};
use postrider_servers::wait;
use serde_json::{Value, json};

use crate::control::acquire_lease;
use crate::feed::{read_to_the_end, whole_range};
use crate::support::{CONTAINER, DATABASE, Fixture, WHOLE, read_from};

/// Returns how many answers of the change feed had documents.
fn count_pages(fixture: &Fixture) -> u64 {
    let counts = fixture.account.fetch_request_counts().expect("counters");
    let counts: Value = serde_json::from_str(&counts).expect("JSON");
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    count(&counts["byOperation"]["changeFeed"]) - count(&counts["byStatus"]["304"])
}

async fn start_consumer(max_items: u32) -> Fixture {
    let fixture = Fixture::with(1, |config| config.max_items = max_items).await;
    let lease = acquire_lease(&fixture.store, &whole_range(), "one").await;
    let sink = consumer("sink");
    fixture.store.advance(&lease, &sink, &Position::START, Tally::default()).await.expect("begun");
    fixture.store.progress().await.expect("read");
    fixture.account.send_command("DELETE", "requests", "").expect("reset");
    fixture
}

#[tokio::test]
async fn a_count_and_two_readers_fetch_each_large_page_once() {
    let fixture = start_consumer(1_000).await;
    fixture.append(&Vec::from_iter((0..1_200).map(|n| event(&format!("k{}", n / 60), n)))).await;
    let counted = fixture.store.progress().await.expect("read")[0].pending;
    // The query stops at 1,000, and the events from before its first second come on top.
    assert!((1_000..=1_200).contains(&counted), "{counted}");
    for records in [130, 400] {
        let limit = BatchLimit { records, ..WHOLE };
        let (all, ..) = read_from(&fixture.store, &whole_range(), &Position::START, limit).await;
        assert!(all.iter().map(|record| number(&record.event)).eq(0..1_200));
    }
    assert_eq!(count_pages(&fixture), 2);
}

#[tokio::test]
async fn a_split_within_a_large_page_skips_nothing_and_repeats_only_after_a_restart() {
    let mut fixture = start_consumer(1_000).await;
    fixture.append(&Vec::from_iter((0..400).map(|n| event(&format!("k{}", n / 20), n)))).await;
    let limit = BatchLimit { records: 290, ..WHOLE };
    let page = Feed::read(&fixture.store, &whole_range(), &Position::START, limit).await;
    let within = page.expect("read").position;
    fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    for is_restarted in [false, true] {
        let (mut rest, _, successors) = read_to_the_end(&fixture, &whole_range(), &within).await;
        for next in successors {
            rest.extend(read_from(&fixture.store, &next.partition, &next.from, WHOLE).await.0);
        }
        let mut numbers = Vec::from_iter(rest.iter().map(|record| number(&record.event)));
        numbers.retain(|number| !is_restarted || *number >= 290);
        numbers.sort_by_key(|number| number / 20);
        assert_eq!(numbers, Vec::from_iter(290..400));
        fixture.store = fixture.open_another_store().await;
    }
}

#[tokio::test]
async fn a_count_finds_the_event_behind_a_bulk_load_without_reading_the_load() {
    let fixture = start_consumer(5).await;
    for key in (0..40).map(|batch| format!("k{batch}")) {
        let products = (0..5).map(|n| json!({ "id": n.to_string(), "partitionKey": key }));
        fixture.write(&key, &products.collect::<Vec<_>>()).await;
    }
    fixture.append(&[event("order", 1)]).await;
    let progress = fixture.store.progress().await.expect("read").remove(0);
    assert!(progress.pending == 1 && progress.oldest_pending_at.is_some(), "{progress:?}");
    assert!(count_pages(&fixture) <= 6, "five pages, and one that is read ahead");
}

#[tokio::test]
async fn a_slow_renewal_holds_up_no_other() {
    let fixture = Fixture::new(1).await;
    let mut leases = Vec::new();
    for number in 0..4 {
        leases.push(acquire_lease(&fixture.store, &PartitionId::numbered(number, 4), "one").await);
    }
    let leases = Vec::from_iter(&leases);
    let slow = r#"{"operation": "batch", "carriedOut": true, "delayMs": 6000}"#;
    fixture.account.add_fault(slow).expect("a fault");
    let ttl = Duration::from_secs(600);
    let renewed = wait::until("all leases are renewed", async || {
        let all = fixture.store.leases(&group("g")).await.expect("listed");
        all.iter().filter(|lease| lease.remaining > ttl / 2).count() >= 3
    });
    let group = group("g");
    let mut renewing = fixture.store.heartbeat(&group, &leases, ttl);
    tokio::select! {
        () = renewed => {}
        _ = &mut renewing => panic!("the others were renewed only after the slow one"),
    }
    assert_eq!(renewing.await.expect("renewed").renewals, [Renewal::Renewed; 4]);
}

#[tokio::test]
async fn a_new_process_takes_an_old_lease_at_once_and_leaves_a_live_one() {
    let fixture = Fixture::new(1).await;
    let leases = [(PartitionId::numbered(0, 2), 6), (PartitionId::numbered(1, 2), 600)];
    let mut held = Vec::new();
    for (name, wait) in [("old", 8), ("new", 0)] {
        let store = fixture.open_another_store().await;
        for (partition, seconds) in &leases {
            let ttl = Duration::from_secs(*seconds);
            let answer = store.acquire(&group("g"), partition, &relay(name), ttl).await;
            held.push(matches!(answer.expect("an answer"), Acquired::Held(_)));
        }
        tokio::time::sleep(Duration::from_secs(wait)).await;
    }
    assert_eq!(held, [true, true, true, false]);
}
