//! Tests the lease container beyond the shared suites: large dead letters, heartbeats, and the end
//! of a range.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use postrider_conformance::samples::{consumer, event, group, relay};
use postrider_core::store::CountedBy;
use postrider_core::{
    Acquired, AttemptLog, Checkpoints, ContentType, DeadLetterFilter, DeadLetterState, DeadLetters,
    Entry, ErrorKind, EventType, Feed, HeldLease, History, Key, Leases, Malformed, NewDeadLetter,
    NewEvent, PartitionId, Position, Successor, Tally, Timestamp, Topic,
};
use postrider_servers::wait;
use postrider_store_cosmos::CosmosStore;
use postrider_store_cosmos::azure_data_cosmos::feed::FeedScope;
use serde_json::Value;

use crate::support::{CONTAINER, Fixture, LEASES, WHOLE, config, read_from};

const TTL: Duration = Duration::from_secs(30);

pub(crate) async fn acquire_lease(
    store: &CosmosStore,
    partition: &PartitionId,
    name: &str,
) -> HeldLease {
    let answer = store.acquire(&group("g"), partition, &relay(name), TTL).await;
    match answer.expect("an answer") {
        Acquired::Held(lease) => lease,
        Acquired::Busy { .. } => panic!("it is free"),
    }
}

pub(crate) fn parked(entry: Entry) -> NewDeadLetter {
    let reason = "refused".to_owned();
    NewDeadLetter {
        entry,
        state: DeadLetterState::Parked,
        reason,
        attempts: 1,
        log: AttemptLog::default(),
    }
}

/// How many documents the lease container has of a kind.
async fn count_documents(fixture: &Fixture, kind: &str) -> usize {
    let mut other = config(&fixture.account);
    (other.container, other.lease_container) = (LEASES.to_owned(), CONTAINER.to_owned());
    let store = CosmosStore::open(other).await.expect("the store opens");
    let text = format!("SELECT * FROM c WHERE c.kind = '{kind}'");
    let scope = FeedScope::full_container();
    let found = store.container().query_items::<Value>(text, scope, None).await;
    found.expect("a query").try_collect::<Vec<_>>().await.expect("documents").len()
}

/// An event of nearly 2 MB, the most that a container holds, and a document as large that is none:
/// both become letters, are read and sent again, and leave nothing behind.
#[tokio::test]
async fn a_letter_of_nearly_two_megabytes_is_kept_whole() {
    const SIZE: usize = 1_990_000;
    let fixture = Fixture::new(1).await;
    let store = &fixture.store;
    let text: String = (0..SIZE).map(|n| char::from(b'a' + (n % 23) as u8)).collect();
    let large = NewEvent::builder(
        Key::new("k").expect("valid"),
        Topic::new("orders").expect("valid"),
        EventType::new("Large").expect("valid"),
    )
    .payload(ContentType::new("text/plain").expect("valid"), Bytes::from(text))
    .build()
    .expect("within the limits");
    fixture.append(&[large]).await;
    let partition = store.partitions(&consumer("sink")).await.expect("listed").remove(0);
    let (records, end, _) = read_from(store, &partition, &Position::START, WHOLE).await;
    let [record] = &records[..] else { panic!("one event") };
    let broken = Malformed {
        position: end.clone(),
        appended_at: Timestamp::from_millis(1),
        key: Some(Key::new("m").expect("valid")),
        reason: "broken".to_owned(),
        raw: Bytes::from((0..SIZE).map(|n| (n % 251) as u8).collect::<Vec<u8>>()),
    };
    let lease = acquire_lease(store, &partition, "one").await;
    let letters = [parked(Entry::Record(record.clone())), parked(Entry::Malformed(broken.clone()))];
    assert_eq!(store.park(&lease, &consumer("sink"), &letters).await.expect("parked"), 2);
    // A repetition after a lost answer adds nothing.
    assert_eq!(store.park(&lease, &consumer("sink"), &letters).await.expect("parked"), 0);
    assert_eq!(
        (count_documents(&fixture, "letter").await, count_documents(&fixture, "part").await),
        (2, 4)
    );
    let all = DeadLetterFilter::default();
    let listed = store.list(&all, None, 10).await.expect("listed");
    let Entry::Record(found) = &listed[0].entry else { panic!("an event") };
    assert!(found.event == record.event);
    let Entry::Malformed(found) = &listed[1].entry else { panic!("no event") };
    assert!(found.raw == broken.raw && found.reason == broken.reason);

    store.advance(&lease, &consumer("sink"), &end, Tally::default()).await.expect("advanced");
    store.requeue(&all).await.expect("requeued");
    let released = store.released(&consumer("sink"), &partition, None, WHOLE).await.expect("read");
    let [letter] = &released[..] else { panic!("the event alone is sent again") };
    let Entry::Record(found) = &letter.entry else { panic!("an event") };
    assert!(found.event == record.event);
    store
        .resolve(&lease, &consumer("sink"), &[letter.id], CountedBy::Removal)
        .await
        .expect("resolved");
    assert_eq!(
        (count_documents(&fixture, "letter").await, count_documents(&fixture, "part").await),
        (1, 2)
    );
    assert_eq!(store.discard(&all).await.expect("discarded"), 1);
    assert_eq!(
        (count_documents(&fixture, "letter").await, count_documents(&fixture, "part").await),
        (0, 0)
    );
}

/// One heartbeat tells the live relays and whether there is anything to send again; it keeps the
/// leases' holder on the list, and puts none back that has left.
#[tokio::test]
async fn a_heartbeat_brings_what_a_relay_at_rest_has_to_know() {
    let fixture = Fixture::new(1).await;
    let one = &fixture.store;
    let other = &fixture.open_another_store().await;
    let short = Duration::from_secs(10);
    let partition = one.partitions(&consumer("sink")).await.expect("listed").remove(0);
    one.join(&group("g"), &relay("one"), short).await.expect("joined");
    other.join(&group("g"), &relay("other"), short).await.expect("joined");
    let lease = acquire_lease(one, &partition, "one").await;
    let beat = async || {
        let answer = one.heartbeat(&group("g"), &[&lease], short).await.expect("an answer");
        answer.news.expect("with news")
    };
    let news = beat().await;
    assert_eq!(news.relays, [relay("one"), relay("other")]);
    assert!(!news.requeued);
    // The other one says nothing more, and is missed; this one's heartbeats are enough.
    wait::until("the silent relay is missed", async || beat().await.relays == [relay("one")]).await;
    let seen = other.join(&group("g"), &relay("other"), short).await.expect("joined");
    assert_eq!(seen, [relay("one"), relay("other")]);

    fixture.append(&[event("k", 1)]).await;
    let (records, end, _) = read_from(one, &partition, &Position::START, WHOLE).await;
    let letter = parked(Entry::Record(records[0].clone()));
    one.park(&lease, &consumer("sink"), &[letter]).await.expect("parked");
    one.advance(&lease, &consumer("sink"), &end, Tally::default()).await.expect("advanced");
    assert!(!beat().await.requeued);
    other.requeue(&DeadLetterFilter::default()).await.expect("requeued");
    assert!(beat().await.requeued);

    one.leave(&group("g"), &relay("one")).await.expect("left");
    assert!(!beat().await.relays.contains(&relay("one")), "it has left");
}

/// Whoever looks at leases sees relays beside them, so that both run out together.
#[tokio::test]
async fn a_dead_relay_is_missed_with_its_leases() {
    let fixture = Fixture::new(1).await;
    let dead = &fixture.store;
    let other = &fixture.open_another_store().await;
    let short = Duration::from_secs(2);
    let partition = dead.partitions(&consumer("sink")).await.expect("listed").remove(0);
    dead.join(&group("g"), &relay("dead"), short).await.expect("joined");
    let answer = dead.acquire(&group("g"), &partition, &relay("dead"), short).await;
    assert!(matches!(answer, Ok(Acquired::Held(_))));
    // It looks at leases only, as a relay does that waits for its share.
    let has_expired =
        async || other.leases(&group("g")).await.expect("listed")[0].remaining.is_zero();
    wait::until("the lease runs out", has_expired).await;
    let live = other.join(&group("g"), &relay("other"), short).await.expect("joined");
    assert_eq!(live, [relay("other")]);
}

/// A relay dies after it has decided who takes over from a range that was split, and the service
/// splits again before another one comes: the decision holds, for letters as for the feed.
#[tokio::test]
async fn who_takes_over_is_decided_once() {
    let fixture = Fixture::new(1).await;
    let store = &fixture.store;
    let sink = consumer("sink");
    let partition = store.partitions(&sink).await.expect("listed").remove(0);
    fixture.append(&(0..8).map(|n| event(&format!("k{n}"), n)).collect::<Vec<_>>()).await;
    let (records, end, _) = read_from(store, &partition, &Position::START, WHOLE).await;
    let lease = acquire_lease(store, &partition, "one").await;
    let letters: Vec<_> = records.iter().map(|r| parked(Entry::Record(r.clone()))).collect();
    store.park(&lease, &sink, &letters).await.expect("parked");
    store.advance(&lease, &sink, &end, Tally::default()).await.expect("advanced");
    let named = |names: &[&str]| -> Vec<Successor> {
        let partition = |name: &&str| PartitionId::new(*name).expect("valid");
        let made = names.iter().map(partition);
        made.map(|partition| Successor { partition, from: end.clone() }).collect()
    };
    let two = named(&["00-1F", "1F-FF"]);
    // The batch that ends the range is lost on its way, whatever came before it.
    let lost = r#"{"operation": "batch", "content": "\"ended\":true", "count": 100}"#;
    fixture.account.add_fault(lost).expect("a fault");
    let failed = store.finish(&lease, &sink, &two).await;
    assert!(failed.is_err(), "{failed:?}");
    fixture.account.clear_faults().expect("cleared");
    assert_eq!(store.partitions(&sink).await.expect("listed"), std::slice::from_ref(&partition));

    let three = named(&["00-0F", "0F-1F", "1F-FF"]);
    store.finish(&lease, &sink, &three).await.expect("finished");
    let decided: Vec<_> = two.into_iter().map(|successor| successor.partition).collect();
    assert_eq!(store.partitions(&sink).await.expect("listed"), decided);
    let listed = store.list(&DeadLetterFilter::default(), None, 100).await.expect("listed");
    assert_eq!(listed.len(), letters.len());
    assert!(listed.iter().all(|letter| decided.contains(&letter.partition)));
}

/// An account in which two relays could both hold a lease, or one not see what another wrote.
#[tokio::test]
async fn accounts_that_would_break_the_fence_are_refused() {
    let fixture = Fixture::new(1).await;
    for (several, level, says) in
        [(true, "Session", "multi-region writes"), (false, "Eventual", "Eventual")]
    {
        let account = format!(
            r#"{{"operation": "account", "answer": {{"status": 200, "content": {{
                "enableMultipleWriteLocations": {several},
                "userConsistencyPolicy": {{ "defaultConsistencyLevel": "{level}" }} }} }} }}"#
        );
        fixture.account.add_fault(&account).expect("a fault");
        let refused = CosmosStore::open(config(&fixture.account)).await.expect_err("refused");
        assert_eq!(refused.kind(), ErrorKind::Permanent);
        assert!(refused.to_string().contains(says), "{refused}");
    }
    // One that tells nothing is not refused for it.
    fixture
        .account
        .add_fault(r#"{"operation": "account", "answer": {"status": 403}}"#)
        .expect("a fault");
    CosmosStore::open(config(&fixture.account)).await.expect("opened");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotated_key_is_used_without_a_restart() {
    let fixture = Fixture::new(1).await;
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("url");
    let url = fixture.account.connection_string();
    std::fs::write(&file, url).expect("written");
    let mut settings = config(&fixture.account);
    settings.url = settings.url.with_file(&file);
    let store = CosmosStore::open(settings).await.expect("the store opens");
    let group = group("g");
    fixture.account.send_command("POST", "key", "\"c2Vjb25k\"").expect("another key");
    let refused = store.leases(&group).await.expect_err("the old key");
    assert!(refused.chain().contains("the key or token was refused"), "{}", refused.chain());
    std::fs::write(&file, url.replace(fixture.account.key(), "c2Vjb25k")).expect("written");
    wait::until("the new key is used", async || store.leases(&group).await.is_ok()).await;
}

#[tokio::test]
async fn a_heartbeat_reports_the_newest_number_that_another_process_wrote() {
    let fixture = Fixture::new(1).await;
    let other = fixture.open_another_store().await;
    let ttl = Duration::from_secs(600);
    for number in 0..3 {
        let news =
            fixture.store.heartbeat(&group("relays"), &[], ttl).await.expect("answered").news;
        assert_eq!(news.expect("news").revision, Some(number));
        assert!(other.insert_row(number + 1, "{}").await.expect("written"));
    }
}

#[tokio::test]
async fn a_first_look_leaves_out_a_relay_that_died_long_ago() {
    let fixture = Fixture::new(1).await;
    let relays = group("relays");
    fixture.store.join(&relays, &relay("dead"), Duration::from_millis(100)).await.expect("joined");
    fixture.store.join(&relays, &relay("live"), Duration::from_secs(600)).await.expect("joined");
    // The database's time moves in whole seconds.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(
        fixture.open_another_store().await.relays(&relays).await.expect("listed"),
        [relay("live")]
    );
}

async fn create_fixture_with_a_dead_letter() -> Fixture {
    let fixture = Fixture::new(1).await;
    let store = &fixture.store;
    let partition = store.partitions(&consumer("sink")).await.expect("listed").remove(0);
    fixture.append(&[event("k", 1)]).await;
    let (records, _, _) = read_from(store, &partition, &Position::START, WHOLE).await;
    let lease = acquire_lease(store, &partition, "one").await;
    let letter = parked(Entry::Record(records[0].clone()));
    store.park(&lease, &consumer("sink"), &[letter]).await.expect("parked");
    fixture
}

#[tokio::test]
async fn a_list_with_a_limit_of_zero_is_empty() {
    let fixture = create_fixture_with_a_dead_letter().await;
    let all = DeadLetterFilter::default();
    for limit in [0, 1] {
        assert_eq!(fixture.store.list(&all, None, limit).await.expect("listed").len(), limit);
        assert_eq!(fixture.store.list_heads(&all, None, limit).await.expect("listed").len(), limit);
    }
}

#[tokio::test]
async fn an_edit_that_keeps_conflicting_fails_instead_of_leaving_the_dead_letter_out() {
    let fixture = create_fixture_with_a_dead_letter().await;
    let all = DeadLetterFilter::default();
    let conflict = r#"{"operation": "batch", "count": 1000,
        "answer": {"status": 207, "content": [{"statusCode": 412, "requestCharge": 0}]}}"#;
    fixture.account.add_fault(conflict).expect("a fault");
    let refused = fixture.store.requeue(&all).await.expect_err("every write conflicts");
    assert_eq!(refused.kind(), ErrorKind::Transient);
    fixture.account.clear_faults().expect("cleared");
    assert_eq!(fixture.store.requeue(&all).await.expect("requeued"), 1);
}

#[tokio::test]
async fn a_drop_of_parked_dead_letters_spares_one_that_is_requeued_meanwhile() {
    let fixture = create_fixture_with_a_dead_letter().await;
    let all = DeadLetterFilter::default();
    let parked = DeadLetterFilter { state: Some(DeadLetterState::Parked), ..Default::default() };
    let late = r#"{"operation": "query", "content": "parked", "carriedOut": true,
        "delayMs": 3000}"#;
    fixture.account.add_fault(late).expect("a fault");
    let requeue = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        fixture.store.requeue(&all).await.expect("requeued")
    };
    let (dropped, requeued) = tokio::join!(fixture.store.discard(&parked), requeue);
    // Either may come first, but the event must not be both requeued and dropped.
    assert_eq!(dropped.expect("dropped") + requeued, 1);
}
