//! What is pending: counted by SQL, compared with what the feed hands out.

use std::collections::HashMap;

use postrider_core::*;
use postrider_servers::postgres::Version;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio_postgres::Client;

use crate::support::*;

on_both_versions! {
    what_is_pending_is_what_will_be_read
    what_is_pending_after_raising_ends_with_the_generation
    counting_at_the_head_reads_no_old_rows
    a_long_backlog_is_estimated_and_not_read
    a_key_with_many_letters_costs_one_look
    a_page_of_released_letters_costs_no_scan_for_each_letter
}

const SINK: &str = "sink";

async fn append_in(client: &Client, key: usize) {
    let sql = "SELECT postrider.append($1, 'orders', 'OrderPlaced', '1'::bytea)";
    client.execute(sql, &[&format!("key {key}")]).await.expect("appended");
}

async fn move_to(fixture: &Fixture, lease: &HeldLease, to: &Position) {
    let moved = fixture.store.advance(lease, &consumer(SINK), to, Tally::default()).await;
    moved.expect("moved");
}

async fn read_progress(fixture: &Fixture) -> HashMap<PartitionId, ConsumerProgress> {
    let found = fixture.store.progress().await.expect("readable");
    found.into_iter().map(|one| (one.partition.clone(), one)).collect()
}

async fn read_records_after(
    fixture: &Fixture,
    partition: &PartitionId,
    after: &Position,
) -> Vec<Record> {
    let mut found = Vec::new();
    let mut after = after.clone();
    loop {
        let page = fixture.read_page(partition, &after).await;
        if page.entries.is_empty() {
            return found;
        }
        after = page.position.clone();
        found.extend(page.entries.iter().map(|entry| record(entry).clone()));
    }
}

/// Counts before the feed is read, so that rows without a tick are among them, then reads and
/// compares.
async fn compare(fixture: &Fixture, partitions: &[PartitionId], schedule: &str) {
    let before = read_progress(fixture).await;
    for partition in partitions {
        let standing = &before[partition];
        let left = read_records_after(fixture, partition, &standing.checkpoint.position).await;
        assert_eq!(standing.pending, left.len() as u64, "{schedule}, {partition} {standing:?}");
        let oldest = left.iter().map(|record| record.appended_at).min();
        assert_eq!(standing.oldest_pending_at, oldest, "{schedule}, {partition}");
    }
    let after = read_progress(fixture).await;
    for partition in partitions {
        assert_eq!(after[partition].pending, before[partition].pending, "{schedule}: ticks change");
    }
}

/// Many schedules of transactions that stay open over ticks, roll back, end late; checkpoints at
/// any record and at ends of ticks; and a copy of the data in another cluster.
async fn what_is_pending_is_what_will_be_read(version: Version) {
    let fixture = Fixture::new(version, 2).await;
    let partitions = [p(0, 2), p(1, 2)];
    let leases = [
        fixture.acquire(&partitions[0], "one").await,
        fixture.acquire(&partitions[1], "one").await,
    ];
    for lease in &leases {
        move_to(&fixture, lease, &Position::START).await;
    }
    let mut rng = StdRng::seed_from_u64(7);
    let mut open: Vec<Client> = Vec::new();
    let own = fixture.connect().await;
    for step in 0..60 {
        match rng.random_range(0..6) {
            0 | 1 if open.len() < 4 => {
                let client = fixture.connect().await;
                client.batch_execute("BEGIN").await.expect("begun");
                append_in(&client, step).await;
                open.push(client);
            }
            2 if !open.is_empty() => {
                let client = open.swap_remove(rng.random_range(0..open.len()));
                let end = if rng.random_range(0..4) == 0 { "ROLLBACK" } else { "COMMIT" };
                client.batch_execute(end).await.expect("ended");
            }
            3 => {
                // Moves one checkpoint to some place further on.
                let which = rng.random_range(0..2);
                let standing = &read_progress(&fixture).await[&partitions[which]];
                let after = &standing.checkpoint.position;
                let left = read_records_after(&fixture, &partitions[which], after).await;
                let end = Feed::head(&fixture.store, &partitions[which]).await.expect("the head");
                let places = left.into_iter().map(|record| record.position).chain([end]);
                let places: Vec<Position> = places.collect();
                move_to(&fixture, &leases[which], &places[rng.random_range(0..places.len())]).await;
            }
            4 if step == 40 || step == 20 => {}
            _ => append_in(&own, step).await,
        }
        if step == 30 {
            // As after a restore: the ticks so far belong to another cluster.
            for client in open.drain(..) {
                client.batch_execute("COMMIT").await.expect("committed");
            }
            let other = "UPDATE postrider.outbox_tick SET system = 1";
            own.batch_execute(other).await.expect("changed");
        }
        compare(&fixture, &partitions, &format!("step {step}")).await;
    }
}

/// Nothing that belongs to the next generation is pending in a partition that has ended, whether a
/// tick tells of the raise yet or not; and all in all nothing is counted twice or left out.
async fn what_is_pending_after_raising_ends_with_the_generation(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let old = p(0, 1);
    let sink = consumer(SINK);
    fixture.append(vec![event("a", "1"), event("b", "2")]).await;
    let first = fixture.read_records(&old).await.remove(0);
    let lease = fixture.acquire(&old, "one").await;
    let tally = Tally { published: 1, parked: 0, filtered: 0 };
    fixture.store.advance(&lease, &sink, &first.position, tally).await.expect("moved");
    // No tick yet: the number is raised by SQL, and more is appended.
    let client = fixture.connect().await;
    client.batch_execute("SELECT postrider.outbox_raise(2)").await.expect("raised");
    fixture.append(vec![event("a", "3"), event("b", "4"), event("c", "5")]).await;
    assert_eq!(read_progress(&fixture).await[&old].pending, 1, "the others are the successors'");
    let end = fixture.read_page(&old, &first.position).await;
    assert_eq!(read_progress(&fixture).await[&old].pending, 1, "now with a tick");
    let last = end.entries.last().expect("one").position().clone();
    fixture.store.advance(&lease, &sink, &last, tally).await.expect("moved");
    let successors = fixture.read_page(&old, &last).await.ended.expect("it has ended");
    fixture.store.finish(&lease, &sink, &successors).await.expect("finished");
    let found = read_progress(&fixture).await;
    assert!(found[&old].ended && found[&old].pending == 0);
    let sum: u64 = found.values().map(|one| one.pending + one.checkpoint.published).sum();
    assert_eq!(sum, 5);
    compare(&fixture, &[p(0, 2), p(1, 2)], "in the new generation").await;
}

/// `status` and the metrics ask often; behind a long history the count must not read it again.
async fn counting_at_the_head_reads_no_old_rows(version: Version) {
    let fixture = Fixture::new(version, 8).await;
    let client = fixture.connect().await;
    client.batch_execute(FILL).await.expect("filled");
    let lists = "SELECT cardinality(ARRAY(SELECT pg_snapshot_xip(snap))) > 0
            AND pg_snapshot_xmax(snap) < own
        FROM postrider.outbox_tick ORDER BY stamp DESC LIMIT 1";
    // Any transaction in the cluster that ends just before the tick, such as one of autovacuum,
    // moves the snapshot's xmax past the second open transaction. Then the set-up is repeated.
    let mut attempts = 0;
    let (open, head) = loop {
        let open = open_two(&fixture).await;
        let head = Feed::head(&fixture.store, &p(0, 8)).await.expect("the head");
        if query_value(&client, lists).await {
            break (open, head);
        }
        attempts += 1;
        assert!(attempts < 50, "no tick has transactions of both kinds");
    };
    for partition in 0..8 {
        let lease = fixture.acquire(&p(partition, 8), "one").await;
        move_to(&fixture, &lease, &head).await;
    }
    fixture.append(vec![event("a", "1")]).await;
    // Autovacuum comes a minute late, and not at all under some pressure.
    let vacuum = "SELECT count(*) = 0 FROM pg_stats WHERE tablename LIKE 'outbox_s%'";
    assert!(query_value::<bool>(&client, vacuum).await, "there are no statistics yet");
    assert!(rows_read_by_counts(&fixture, &client).await < 2_000, "without statistics");
    client.batch_execute("ANALYZE postrider.outbox").await.expect("analysed");
    assert!(rows_read_by_counts(&fixture, &client).await < 2_000, "with statistics");
    drop(open);
}

/// By twenty counts that each find one event.
async fn rows_read_by_counts(fixture: &Fixture, client: &Client) -> i64 {
    count_rows_read(client, async {
        for _ in 0..20 {
            let found = read_progress(fixture).await;
            assert_eq!(found.values().map(|one| one.pending).sum::<u64>(), 1);
        }
    })
    .await
}

/// Who looks while millions are pending needs an answer before the time-out. 150,000 events of 100
/// keys, and a consumer beside that has had all but one.
async fn a_long_backlog_is_estimated_and_not_read(version: Version) {
    let fixture = Fixture::new(version, 8).await;
    let client = fixture.connect().await;
    for _ in 0..5 {
        client.batch_execute(FILL).await.expect("filled");
    }
    let head = Feed::head(&fixture.store, &p(0, 8)).await.expect("the head");
    fixture.append(vec![event("a", "1")]).await;
    let start = Position::from_bytes(&[0; 16]).expect("a position");
    for partition in 0..8 {
        let lease = fixture.acquire(&p(partition, 8), "one").await;
        move_to(&fixture, &lease, &start).await;
        let ahead =
            fixture.store.advance(&lease, &consumer("ahead"), &head, Tally::default()).await;
        ahead.expect("moved");
    }
    let oldest: i64 = query_value(
        &client,
        "SELECT (extract(epoch FROM min(created_at)) * 1000000)::bigint / 1000
            FROM postrider.outbox",
    )
    .await;
    let read = count_rows_read(&client, async {
        let found = fixture.store.progress().await.expect("readable");
        let of = |name| found.iter().filter(move |one| one.consumer == consumer(name));
        let sum: u64 = of(SINK).map(|one| one.pending).sum();
        assert!((149_990..=150_010).contains(&sum), "{sum}");
        let sum: u64 = of("ahead").map(|one| one.pending).sum();
        assert!(sum <= 1, "{sum}");
        let first = of(SINK).filter_map(|one| one.oldest_pending_at).min().expect("one is pending");
        assert_eq!(i64::try_from(first.as_millis()), Ok(oldest));
        assert!(of(SINK).all(|one| one.pending == 0 || one.oldest_pending_at.is_some()));
    });
    let read = read.await;
    assert!(read < 120_000, "{read} rows");
}

/// Each batch asks which of its keys have letters: one key that is refused for hours must not make
/// it dearer for the others.
async fn a_key_with_many_letters_costs_one_look(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let letters = "INSERT INTO postrider.dead_letter
            (outbox, consumer, partition, position, state, reason, attempts, appended_ms, key,
                payload)
        SELECT 'outbox', 'sink', '0/1', int8send(1) || int8send(i), 'waiting', 'refused', 1, 0,
            'hot', ''
        FROM generate_series(1, 50000) AS i";
    client.batch_execute(letters).await.expect("inserted");
    let keys: Vec<Key> = (0..500).map(|number| key(&format!("k{number}"))).collect();
    let keys = [keys, vec![key("hot")]].concat();
    for analyse in [false, true] {
        if analyse {
            client.batch_execute("ANALYZE postrider.dead_letter").await.expect("analysed");
        }
        let looked = count_rows_read_in(&client, "dead_letter", async {
            let found = fixture.store.blocked_keys(&consumer(SINK), &p(0, 1), &keys).await;
            assert_eq!(found.expect("readable"), [key("hot")]);
        });
        let looked = looked.await;
        assert!(looked < 5_000, "{looked} rows, analysed: {analyse}");
    }
}

/// A stop can store thousands of a busy key's events in a table that was never analysed.
async fn a_page_of_released_letters_costs_no_scan_for_each_letter(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let letters = "ALTER TABLE postrider.dead_letter SET (autovacuum_enabled = false);
        INSERT INTO postrider.dead_letter (outbox, consumer, partition, position, state, reason,
            attempts, appended_ms, id, key, topic, type, content_type, payload)
        SELECT 'outbox', 'sink', '0/1', int8send(1) || int8send(i), 'waiting', 'waits', 0, 0,
            gen_random_uuid(), CASE WHEN i = 1 THEN 'first' ELSE 'hot' END, 't', 'T', 'a/b', ''
        FROM generate_series(1, 3000) AS i;
        INSERT INTO postrider.checkpoint (outbox, consumer, partition, position)
        VALUES ('outbox', 'sink', '0/1', int8send(2) || int8send(0))";
    client.batch_execute(letters).await.expect("inserted");
    let looked = count_rows_read_in(&client, "dead_letter", async {
        let limit = BatchLimit { records: 256, bytes: 1 << 20 };
        for after in [None, Some(DeadLetterId::new(1))] {
            let page = fixture.store.released(&consumer(SINK), &p(0, 1), after, limit).await;
            assert_eq!(page.expect("readable").len(), 256);
        }
    });
    let looked = looked.await;
    assert!(looked < 100_000, "{looked} rows");
}
