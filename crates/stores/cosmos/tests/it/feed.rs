//! Tests where the change feed differs from a SQL store's feed: positions, splits and order.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use postrider_conformance::samples::{consumer, event, key, number, sized_event};
use postrider_core::{
    BatchLimit, Checkpoints, Entry, ErrorKind, Feed, FeedSource, Key, PartitionId, PollInterval,
    Position, ReadOutcome, Record, Source, StartFrom, Timestamp,
};
use postrider_servers::wait::Wait;
use serde_json::{Value, json};
use uuid::Uuid;

use postrider_store_cosmos::CosmosStore;

use crate::support::{CONTAINER, DATABASE, Fixture, WHOLE, config, read_from};

pub(crate) fn whole_range() -> PartitionId {
    PartitionId::new("00-FF").expect("a valid name")
}

fn numbers(records: &[Record]) -> Vec<u64> {
    records.iter().map(|record| number(&record.event)).collect()
}

/// Reading on from any record, by pages of any size, gives exactly what follows it.
#[tokio::test]
async fn reading_goes_on_exactly_after_any_record() {
    let fixture = Fixture::new(1).await;
    for batch in 0..5u64 {
        let events: Vec<_> = (0..4).map(|i| event(&format!("k{}", i % 2), batch * 4 + i)).collect();
        fixture.append(&events).await;
    }
    let (all, head, _) = read_from(&fixture.store, &whole_range(), &Position::START, WHOLE).await;
    let expected = numbers(&all);
    assert_eq!(expected.len(), 20);
    for records in [1, 2, 7, 20, 21] {
        let limit = BatchLimit { records, ..WHOLE };
        let (again, _, _) =
            read_from(&fixture.store, &whole_range(), &Position::START, limit).await;
        assert_eq!(numbers(&again), expected, "by {records}");
        for (i, record) in again.iter().enumerate() {
            let (rest, _, _) =
                read_from(&fixture.store, &whole_range(), &record.position, WHOLE).await;
            assert_eq!(numbers(&rest), expected[i + 1..], "after record {i} of pages of {records}");
        }
    }
    let (none, _, _) = read_from(&fixture.store, &whole_range(), &head, WHOLE).await;
    assert_eq!(numbers(&none), [] as [u64; 0]);
}

/// A page that is cut by its bytes goes on within; a record that is deleted meanwhile takes no
/// other with it.
#[tokio::test]
async fn a_page_is_left_and_entered_in_the_middle() {
    let fixture = Fixture::new(1).await;
    let events: Vec<_> = (0..10).map(|n| sized_event("k", n, 3_000)).collect();
    let ids = fixture.append(&events).await;
    let limit = BatchLimit { records: 100, bytes: 12_000 };
    let first = Feed::read(&fixture.store, &whole_range(), &Position::START, limit)
        .await
        .expect("readable");
    let count = first.entries.len();
    assert!((1..10).contains(&count), "{count}");
    // Deleted: one that was handed out and one that was not.
    for id in [ids[0], ids[9]] {
        let container = fixture.store.container();
        container.delete_item("k", &id.to_string(), None).await.expect("it is there");
    }
    let other = fixture.open_another_store().await;
    let (rest, _, _) = read_from(&other, &whole_range(), &first.position, limit).await;
    assert_eq!(numbers(&rest), (count as u64..9).collect::<Vec<_>>());
}

/// Pages without events are no end: what follows them comes with the same reading.
#[tokio::test]
async fn pages_without_events_are_read_over() {
    let fixture = Fixture::new(1).await;
    for n in 0..7 {
        let key = format!("k{n}");
        let contact = |i| {
            let id = format!("c{i}");
            json!({ "id": id, "partitionKey": key, "type": "contact", "data": {} })
        };
        fixture.write(&key, &(0..60).map(contact).collect::<Vec<_>>()).await;
    }
    fixture.append(&[event("k", 1)]).await;
    let page = Feed::read(&fixture.store, &whole_range(), &Position::START, WHOLE)
        .await
        .expect("readable");
    assert_eq!(page.entries.len(), 1);
    let rest =
        Feed::read(&fixture.store, &whole_range(), &page.position, WHOLE).await.expect("readable");
    assert!(rest.entries.is_empty());
}

/// Documents of other types are passed over; what looks like an event and can't be read comes as
/// it was found.
#[tokio::test]
async fn other_documents_are_skipped_and_broken_events_are_not() {
    let fixture = Fixture::new(1).await;
    let id = Uuid::new_v4().to_string();
    let contact = json!({ "id": "c1", "partitionKey": "k", "type": "contact", "data": {} });
    let broken = json!({ "id": id, "partitionKey": "k", "type": "domainEvent", "data": {} });
    fixture.write("k", &[contact, broken]).await;
    fixture.append(&[event("k", 1)]).await;
    let page = Feed::read(&fixture.store, &whole_range(), &Position::START, WHOLE)
        .await
        .expect("readable");
    let [Entry::Malformed(malformed), Entry::Record(record)] = &page.entries[..] else {
        panic!("{:?}", page.entries);
    };
    assert_eq!(malformed.key.as_ref().map(|key| key.as_str()), Some("k"));
    assert!(malformed.reason.contains("the event has no type"), "{}", malformed.reason);
    let raw: Value = serde_json::from_slice(&malformed.raw).expect("JSON");
    assert_eq!(raw["id"], json!(id));
    assert_eq!(number(&record.event), 1);
}

/// Events that share a batch come in the order of their numbers, however they stand in it.
#[tokio::test]
async fn events_of_one_batch_come_by_their_numbers() {
    let fixture = Fixture::new(1).await;
    let made = |seq: u64| {
        json!({
            "id": Uuid::new_v4().to_string(), "partitionKey": "k", "type": "domainEvent",
            "data": { "action": "Counted", "n": seq }, "seq": seq,
        })
    };
    fixture.write("k", &[made(3), made(1), made(2)]).await;
    let (records, _, _) = read_from(&fixture.store, &whole_range(), &Position::START, WHOLE).await;
    let order: Vec<Value> = records
        .iter()
        .map(|record| serde_json::from_slice::<Value>(record.event.payload()).expect("JSON"))
        .map(|data| data["n"].clone())
        .collect();
    assert_eq!(order, [json!(1), json!(2), json!(3)]);
}

/// A page may end in the middle of a batch, whose events stand in no order: they come by their
/// numbers all the same, and reading goes on exactly after each of them.
#[tokio::test]
async fn a_batch_that_a_page_cuts_comes_by_its_numbers() {
    let fixture = Fixture::new(1).await;
    // The work grows with the cube of this number. Four batches give each cut, and with a step of
    // three, a start after each place in a batch.
    for batch in 0..4u64 {
        let events: Vec<_> = (0..5).map(|i| event("k", batch * 5 + i)).collect();
        fixture.append(&events).await;
    }
    for (items, records) in [(1, 100), (2, 1), (3, 2), (4, 100), (7, 3)] {
        // Another process, that knows nothing of the numbers before.
        let mut config = config(&fixture.account);
        config.max_items = items;
        let store = CosmosStore::open(config).await.expect("the store opens");
        let limit = BatchLimit { records, ..WHOLE };
        let (all, _, _) = read_from(&store, &whole_range(), &Position::START, limit).await;
        assert_eq!(numbers(&all), (0..20).collect::<Vec<_>>(), "by {items}, {records}");
        for (i, record) in all.iter().enumerate().step_by(3) {
            let (rest, _, _) = read_from(&store, &whole_range(), &record.position, limit).await;
            assert_eq!(numbers(&rest), (i as u64 + 1..20).collect::<Vec<_>>(), "after {i}");
        }
    }
}

#[tokio::test]
async fn a_reader_that_begins_within_a_cut_batch_repeats_nothing() {
    let fixture = Fixture::with(1, |config| config.max_items = 10).await;
    fixture.append(&(0..30).map(|number| event("k", number)).collect::<Vec<_>>()).await;
    let first =
        Feed::read(&fixture.store, &whole_range(), &Position::START, WHOLE).await.expect("read");
    assert_eq!(first.entries.len(), 30);
    let other = fixture.open_another_store().await;
    let (rest, _, _) = read_from(&other, &whole_range(), &first.position, WHOLE).await;
    assert_eq!(rest.len(), 0);
}

/// A range that is split ends for each of its readers just where it stands, also within a page;
/// its successors go on there: nothing is missing, nothing comes twice, keys keep their order.
#[tokio::test]
async fn a_split_range_goes_on_in_its_successors() {
    const KEYS: u64 = 64;
    let fixture = Fixture::new(4).await;
    let all: Vec<_> = (0..KEYS * 3).map(|n| event(&format!("key-{}", n % KEYS), n)).collect();
    fixture.append(&all).await;
    let first = fixture.store.partitions(&consumer("one")).await.expect("listed").remove(0);
    let (known, _, _) = read_from(&fixture.store, &first, &Position::START, WHOLE).await;
    let keys: HashSet<Key> = known.iter().map(|record| record.event.key().clone()).collect();
    let limit = BatchLimit { records: 7, ..WHOLE };
    let page = Feed::read(&fixture.store, &first, &Position::START, limit).await.expect("readable");
    let record = |entry: Entry| match entry {
        Entry::Record(record) => record,
        Entry::Malformed(malformed) => panic!("{}", malformed.reason),
    };
    // In the middle of the page: three of seven were confirmed.
    let mut seen: Vec<Record> = page.entries.into_iter().map(record).take(3).collect();
    let after = seen[2].position.clone();
    fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    let more: Vec<_> =
        (KEYS * 3..KEYS * 5).map(|n| event(&format!("key-{}", n % KEYS), n)).collect();
    fixture.append(&more).await;
    let (some, end, successors) = read_to_the_end(&fixture, &first, &after).await;
    seen.extend(some);
    assert_eq!(successors.len(), 2, "{successors:?}");
    assert!(successors.iter().all(|next| next.from == end));
    // Whatever of it was read before the split was heard of.
    let last: Vec<_> =
        (KEYS * 5..KEYS * 6).map(|n| event(&format!("key-{}", n % KEYS), n)).collect();
    fixture.append(&last).await;
    let mut shares = Vec::new();
    for next in successors {
        let small = BatchLimit { records: 4, ..WHOLE };
        let (records, _, ended) =
            read_from(&fixture.store, &next.partition, &next.from, small).await;
        assert!(ended.is_none());
        shares.push(records.len());
        seen.extend(records);
    }
    assert!(shares.iter().all(|share| *share > 0), "both have some: {shares:?}");
    let mut by_key: HashMap<&Key, Vec<u64>> = HashMap::new();
    for record in &seen {
        by_key.entry(record.event.key()).or_default().push(number(&record.event));
    }
    assert!(by_key.values().all(|order| order.is_sorted()), "{by_key:?}");
    let mut found = numbers(&seen);
    found.sort_unstable();
    let of_first = |n: &u64| keys.contains(&key(&format!("key-{}", n % KEYS)));
    assert_eq!(found, (0..KEYS * 6).filter(of_first).collect::<Vec<u64>>());
}

/// Ranges that are merged go on for each of their readers where it stands, as parts of the larger
/// one: also within a page, and when that is split and merged with another one. Nothing is missing,
/// nothing comes twice, keys keep their order.
#[tokio::test]
async fn merged_ranges_go_on_where_each_of_them_stood() {
    const KEYS: u64 = 64;
    let fixture = Fixture::new(4).await;
    let written = std::cell::Cell::new(0);
    let write = async |rounds: u64| {
        let from = written.replace(written.get() + KEYS * rounds);
        let numbers = from..written.get();
        let events: Vec<_> = numbers.map(|n| event(&format!("key-{}", n % KEYS), n)).collect();
        fixture.append(&events).await;
    };
    write(3).await;
    let mut partitions = fixture.store.partitions(&consumer("one")).await.expect("listed");
    // The last one stays as it is.
    partitions.truncate(3);
    let mut seen = Vec::new();
    let mut expected = 0;
    for (partition, had) in partitions.iter().zip([3, 10_000, 0]) {
        let (all, _, _) = read_from(&fixture.store, partition, &Position::START, WHOLE).await;
        expected += all.len() * 3;
        // In the middle of a page, at its end, and before everything.
        seen.push(all.into_iter().take(had).collect::<Vec<Record>>());
    }
    let after = |seen: &[Record]| seen.last().map_or(Position::START, |last| last.position.clone());
    fixture.account.merge(DATABASE, CONTAINER, [0, 1]).expect("merged");
    write(3).await;
    // The process that was there, and one that comes later.
    let late = fixture.open_another_store().await;
    for (partition, seen) in partitions.iter().zip(&mut seen) {
        let limit = BatchLimit { records: 5, ..WHOLE };
        let (records, _, ended) = read_from(&fixture.store, partition, &after(seen), limit).await;
        assert!(ended.is_none() && !records.is_empty());
        let (again, _, _) = read_from(&late, partition, &after(seen), limit).await;
        assert_eq!(numbers(&again), numbers(&records), "{partition}");
        seen.extend(records);
    }
    // What was the second range, and the third.
    fixture.account.split(DATABASE, CONTAINER, 4).expect("split");
    fixture.account.merge(DATABASE, CONTAINER, [6, 2]).expect("merged");
    write(3).await;
    for (partition, seen) in partitions.iter().zip(&mut seen) {
        let (records, _, ended) = read_from(&fixture.store, partition, &after(seen), WHOLE).await;
        assert!(ended.is_none() && !records.is_empty());
        seen.extend(records);
    }
    let mut by_key: HashMap<&Key, Vec<u64>> = HashMap::new();
    for record in seen.iter().flatten() {
        by_key.entry(record.event.key()).or_default().push(number(&record.event));
    }
    assert!(by_key.values().all(|order| order.is_sorted()), "{by_key:?}");
    let found: HashSet<u64> = by_key.into_values().flatten().collect();
    let total: usize = seen.iter().map(Vec::len).sum();
    assert_eq!((found.len(), total), (expected, expected));
}

/// Reads until the process has heard of the split.
pub(crate) async fn read_to_the_end(
    fixture: &Fixture,
    partition: &PartitionId,
    after: &Position,
) -> (Vec<Record>, Position, Vec<postrider_core::Successor>) {
    let mut records = Vec::new();
    let mut after = after.clone();
    let wait = Wait::new("the split is reported", Duration::from_secs(30));
    loop {
        let (some, at, ended) = read_from(&fixture.store, partition, &after, WHOLE).await;
        records.extend(some);
        after = at;
        if let Some(ended) = ended {
            return (records, after, ended);
        }
        wait.pause_async().await.expect("in time");
    }
}

/// Consumers begin with the same ranges, and come to smaller ones by finishing those that held
/// them.
#[tokio::test]
async fn partitions_follow_the_ranges() {
    use postrider_core::Leases;
    let fixture = Fixture::new(4).await;
    let one = consumer("one");
    let other = consumer("other");
    let begun = fixture.store.partitions(&one).await.expect("listed");
    assert_eq!(begun.len(), 4);
    fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    // Another process that asks for the first time begins with the same.
    let late = fixture.open_another_store().await;
    assert_eq!(late.partitions(&other).await.expect("listed"), begun);
    let first = &begun[0];
    let (_, _, successors) = read_to_the_end(&fixture, first, &Position::START).await;
    let group = postrider_conformance::samples::group("relays");
    let relay = postrider_conformance::samples::relay("r");
    let ttl = Duration::from_secs(60);
    let held = fixture.store.acquire(&group, first, &relay, ttl).await.expect("an answer");
    let postrider_core::Acquired::Held(lease) = held else { panic!("it is free") };
    fixture.store.finish(&lease, &one, &successors).await.expect("finished");
    let now = fixture.store.partitions(&one).await.expect("listed");
    assert_eq!(now.len(), 5);
    assert!(!now.contains(first));
    assert_eq!(late.partitions(&other).await.expect("listed"), begun);
    for next in &successors {
        let kept = fixture.store.checkpoint(&one, &next.partition).await.expect("readable");
        assert_eq!(kept.map(|kept| kept.position), Some(next.from.clone()));
    }
}

/// Every event is in one range, however many there are, and each range comes to its head.
#[tokio::test]
async fn ranges_share_the_events_out() {
    const KEYS: u64 = 40;
    let fixture = Fixture::new(12).await;
    let events: Vec<_> =
        (0..KEYS * 15).map(|n| event(&format!("w/köln {}", n % KEYS), n)).collect();
    fixture.append(&events).await;
    let partitions = fixture.store.partitions(&consumer("one")).await.expect("listed");
    assert_eq!(partitions.len(), 12);
    let mut found = Vec::new();
    for partition in partitions {
        let (records, _, _) = read_from(&fixture.store, &partition, &Position::START, WHOLE).await;
        found.extend(numbers(&records));
    }
    found.sort_unstable();
    assert_eq!(found, (0..KEYS * 15).collect::<Vec<u64>>());
}

/// Entities that change with their events are passed over, and the head stays the head.
#[tokio::test]
async fn changing_entities_bring_nothing_back() {
    let fixture = Fixture::new(12).await;
    let mut expected = Vec::new();
    for round in 0..10u64 {
        for n in 0..20u64 {
            let key = format!("w0/köln {n}");
            let id = Uuid::new_v4().to_string();
            let entity = json!({
                "id": key.replace('/', "-"), "partitionKey": key, "type": "order",
                "data": {}, "ttl": -1, "lastSeq": round + 1,
            });
            let event = json!({
                "id": id, "partitionKey": key, "type": "domainEvent",
                "data": { "action": "OrderChanged", "n": round }, "ttl": 60, "seq": round + 1,
            });
            fixture.upsert(&key, &[entity, event]).await;
            expected.push(id);
        }
    }
    let mut found = Vec::new();
    for partition in fixture.store.partitions(&consumer("one")).await.expect("listed") {
        let (records, head, _) =
            read_from(&fixture.store, &partition, &Position::START, WHOLE).await;
        found.extend(records.iter().map(|record| record.event.id().to_string()));
        let store = fixture.open_another_store().await;
        let (again, _, _) = read_from(&store, &partition, &head, WHOLE).await;
        assert_eq!(numbers(&again), [] as [u64; 0], "{partition}");
    }
    found.sort_unstable();
    expected.sort_unstable();
    assert_eq!(found.len(), expected.len());
    assert_eq!(found, expected);
}

/// A backlog longer than a page is counted whole, in the ranges that a consumer has.
#[tokio::test]
async fn a_long_backlog_is_counted() {
    use postrider_core::Leases;
    let fixture = Fixture::new(1).await;
    let group = postrider_conformance::samples::group("relays");
    let relay = postrider_conformance::samples::relay("r");
    let ttl = Duration::from_secs(60);
    let held = fixture.store.acquire(&group, &whole_range(), &relay, ttl).await.expect("an answer");
    let postrider_core::Acquired::Held(lease) = held else { panic!("it is free") };
    let sink = consumer("sink");
    let none = postrider_core::Tally::default();
    fixture.store.advance(&lease, &sink, &Position::START, none).await.expect("begun");
    for batch in 0..5u64 {
        let events: Vec<_> = (0..50).map(|n| event("k", batch * 50 + n)).collect();
        fixture.append(&events).await;
        // The database's time is in whole seconds: what is counted by it has another one.
        tokio::time::sleep(Duration::from_millis(1_050)).await;
    }
    let progress = fixture.store.progress().await.expect("readable");
    assert_eq!(progress[0].pending, 250);
    assert!(progress[0].oldest_pending_at.is_some());
}

/// "Now" stays the same moment for a reader that comes back to it, and a time is found.
#[tokio::test]
async fn now_and_a_time_are_places() {
    let fixture = Fixture::new(1).await;
    fixture.append(&[event("k", 1)]).await;
    let now = fixture.store.head(&whole_range()).await.expect("a head");
    fixture.append(&[event("k", 2)]).await;
    let (after, _, _) = read_from(&fixture.store, &whole_range(), &now, WHOLE).await;
    assert_eq!(numbers(&after), [2]);
    let (again, _, _) = read_from(&fixture.store, &whole_range(), &now, WHOLE).await;
    assert_eq!(numbers(&again), [2]);
    let dawn = Timestamp::from_millis(1_000);
    let from = fixture.store.position_at(&whole_range(), dawn).await.expect("a place");
    let (all, _, _) = read_from(&fixture.store, &whole_range(), &from, WHOLE).await;
    assert_eq!(numbers(&all), [1, 2]);
}

/// The service answers a start by time with a place alone at first: what follows it comes, also to
/// one that waits for it, and what is older does not.
#[tokio::test]
async fn a_time_is_read_on_from_though_its_first_answer_is_empty() {
    let fixture = Fixture::new(2).await;
    let keys: Vec<String> = (0..8).map(|n| format!("key-{n}")).collect();
    let round = |round: u64| {
        let numbered = keys.iter().zip(round * 8..);
        numbered.map(|(key, n)| event(key, n)).collect::<Vec<_>>()
    };
    fixture.append(&round(0)).await;
    let partitions = fixture.store.partitions(&consumer("one")).await.expect("listed");
    let mut last = Timestamp::default();
    for partition in &partitions {
        let (records, _, _) = read_from(&fixture.store, partition, &Position::START, WHOLE).await;
        last = records.iter().map(|record| record.appended_at).fold(last, Timestamp::max);
    }
    let time = last.plus(Duration::from_secs(1));
    let mut from = Vec::new();
    for partition in partitions {
        let place = fixture.store.position_at(&partition, time).await.expect("a place");
        let (none, place, _) = read_from(&fixture.store, &partition, &place, WHOLE).await;
        assert_eq!(numbers(&none), [] as [u64; 0]);
        from.push((partition, place));
    }
    // The database tells its time in seconds.
    tokio::time::sleep(Duration::from_millis(2_050)).await;
    fixture.append(&round(1)).await;
    let mut found = Vec::new();
    for (partition, place) in from {
        let (records, _, _) = read_from(&fixture.store, &partition, &place, WHOLE).await;
        let fresh = fixture.store.position_at(&partition, time).await.expect("a place");
        let (again, _, _) = read_from(&fixture.store, &partition, &fresh, WHOLE).await;
        assert_eq!(numbers(&again), numbers(&records));
        found.extend(numbers(&records));
    }
    found.sort_unstable();
    assert_eq!(found, (8..16).collect::<Vec<u64>>());
}

/// A relay's source on top: it waits, hands out what comes, and tells of a split.
#[tokio::test]
async fn a_source_reads_it() {
    let fixture = Fixture::new(1).await;
    let poll = PollInterval { busy: Duration::from_millis(5), idle: Duration::from_millis(50) };
    let clock = std::sync::Arc::new(postrider_conformance::clock::TokioClock::default());
    let source = FeedSource::new(std::sync::Arc::new(fixture.store.clone()), clock, poll);
    let sink = consumer("sink");
    let mut reader = source.open(&sink, &whole_range(), StartFrom::Now).await.expect("opened");
    let begins = reader.next(WHOLE).await.expect("its place");
    assert!(matches!(begins, ReadOutcome::Batch(batch) if batch.entries.is_empty()));
    fixture.append(&[event("k", 7)]).await;
    let next = tokio::time::timeout(Duration::from_secs(30), reader.next(WHOLE)).await;
    let Ok(Ok(ReadOutcome::Batch(batch))) = next else { panic!("{next:?}") };
    assert_eq!(batch.entries.len(), 1);
    fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    loop {
        let next = tokio::time::timeout(Duration::from_secs(30), reader.next(WHOLE)).await;
        match next.expect("an answer").expect("readable") {
            ReadOutcome::Ended(successors) => {
                assert_eq!(successors.len(), 2);
                break;
            }
            ReadOutcome::Batch(batch) => assert!(batch.entries.is_empty()),
        }
    }
}

/// A container that was deleted and created again is distinguished from the old one, never read as
/// empty.
#[tokio::test]
async fn a_container_made_anew_is_refused() {
    let fixture = Fixture::new(1).await;
    fixture.append(&[event("k", 1)]).await;
    let (records, head, _) =
        read_from(&fixture.store, &whole_range(), &Position::START, WHOLE).await;
    // As a process that starts later finds it: the same name, another identifier.
    let mut place: Value = serde_json::from_slice(records[0].position.as_bytes()).expect("JSON");
    place["r"] = json!("AAAAAYAAAAI=");
    let place = Position::from_bytes(place.to_string().as_bytes()).expect("short enough");
    let refused = Feed::read(&fixture.store, &whole_range(), &place, WHOLE).await;
    let error = refused.map(drop).expect_err("another container's place");
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert!(error.to_string().contains("was deleted and recreated"), "{error}");
    // Who has it open while it is deleted and made again reads no emptiness.
    fixture.store.container().delete(None).await.expect("it is there");
    fixture.account.create_container(DATABASE, CONTAINER, 1).expect("a container");
    let open = Feed::read(&fixture.store, &whole_range(), &head, WHOLE).await;
    assert!(open.is_err(), "{open:?}");
}
