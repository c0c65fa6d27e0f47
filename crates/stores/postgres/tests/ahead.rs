//! Reading two chunks ahead of the readers of a backlog.
//!
//! The server itself counts the reads. These tests are a program of their own, so that the test
//! runner can give them more of the machine.

#![expect(
    clippy::disallowed_methods,
    reason = "tests drive connections and tasks as an application does"
)]

#[expect(dead_code, reason = "shared with the other tests, which use all of it")]
#[path = "it/support.rs"]
mod support;

use std::time::Duration;

use crate::support::*;
use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_servers::wait::Wait;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio::time::Instant;

/// Three chunks of 1,024 and a rest.
const EVENTS: usize = 3_250;
/// Nothing is read ahead of readers that take a second for a chunk, as a loaded machine's may.
const NOT_SLOW: Duration = Duration::from_millis(900);
const PAGE: BatchLimit = BatchLimit { records: 1_024, bytes: 64 << 20 };

/// A backlog of one tick in one partition; the server counts the calls of its functions.
async fn create_backlog(version: Version) -> Fixture {
    let fixture = Fixture::new(version, 1).await;
    let count = format!("ALTER DATABASE {} SET track_functions = 'all'", fixture.database.name());
    fixture.database.psql(&count).expect("counting");
    let options = PostgresConfig::new(fixture.database.url()).tick_interval(Duration::ZERO);
    let store = PostgresStore::open(options.partitions(1)).await.expect("open");
    let fixture = Fixture { store, ..fixture };
    let append = format!(
        "INSERT INTO postrider.outbox (key, topic, type, payload)
         SELECT 'k', 't', 'T', convert_to(n::text, 'UTF8') FROM generate_series(1, {EVENTS}) AS n"
    );
    fixture.database.psql(&append).expect("appended");
    fixture
}

async fn read_page(fixture: &Fixture, after: &mut Position) -> Result<Vec<String>> {
    let read = Feed::read(&fixture.store, &p(0, 1), after, PAGE).await?;
    *after = read.position;
    let payload = |entry: &Entry| match entry {
        Entry::Record(record) => String::from_utf8_lossy(record.event.payload()).into_owned(),
        Entry::Malformed(malformed) => panic!("unreadable: {malformed:?}"),
    };
    Ok(read.entries.iter().map(payload).collect())
}

/// A backlog of which two chunks were read as fast as a relay does, and where they end.
async fn read_two_chunks(version: Version) -> (Fixture, Position) {
    for _ in 0..10 {
        let fixture = create_backlog(version).await;
        fixture.store.head(&p(0, 1)).await.expect("a tick");
        let mut after = Position::START;
        let began = Instant::now();
        let mut seen = read_page(&fixture, &mut after).await.expect("read");
        seen.extend(read_page(&fixture, &mut after).await.expect("read"));
        assert_eq!(seen.len(), 2 * PAGE.records);
        if began.elapsed() < NOT_SLOW {
            return (fixture, after);
        }
    }
    panic!("the machine is too slow for this test");
}

/// Waits until the server has counted so many reads; it tells them with a delay.
async fn wait_for_read_count(fixture: &Fixture, reads: i64) {
    let session = fixture.connect().await;
    let sql = "SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_user_functions
        WHERE funcname = 'outbox_read'";
    let wait = Wait::new("the reads are counted", Duration::from_secs(60));
    loop {
        let calls: i64 = session.query_one(sql, &[]).await.expect("counted").get(0);
        if calls == reads {
            return;
        }
        assert!(calls < reads, "{calls} reads instead of {reads}");
        assert!(wait.pause_async().await.is_ok(), "{calls} reads instead of {reads}");
    }
}

/// All of a backlog comes once and in order, and readers that are not slow cost one read for each
/// chunk.
async fn a_backlog_is_read_whole_and_each_chunk_once(version: Version) {
    let fixture = create_backlog(version).await;
    fixture.store.head(&p(0, 1)).await.expect("a tick");
    let mut after = Position::START;
    let mut seen = Vec::new();
    let began = Instant::now();
    while seen.len() < EVENTS {
        seen.extend(read_page(&fixture, &mut after).await.expect("read"));
    }
    let took = began.elapsed();
    assert!(read_page(&fixture, &mut after).await.expect("read").is_empty());
    let whole: Vec<String> = (1..=EVENTS).map(|n| n.to_string()).collect();
    assert!(seen == whole, "{} events of {EVENTS}, or another order", seen.len());
    if took < NOT_SLOW {
        wait_for_read_count(&fixture, 4).await;
    }
}

/// After two chunks in a row the next two are read before they are asked for.
async fn two_chunks_are_read_ahead(version: Version) {
    let (fixture, _) = read_two_chunks(version).await;
    wait_for_read_count(&fixture, 4).await;
}

/// The second chunk ahead begins at a guess. Here the numbers first have gaps and then none, so
/// that a guess lies too far; then gaps again, so that chunks overlap; then large payloads, so that
/// a chunk ends early.
async fn a_wrong_guess_neither_loses_nor_repeats_an_event(version: Version) {
    const CHUNK: usize = 1_024;
    let fixture = Fixture::new(version, 1).await;
    let append = format!(
        "INSERT INTO postrider.outbox (seq, key, topic, type, payload) OVERRIDING SYSTEM VALUE
         SELECT sum(CASE WHEN n / {CHUNK} IN (0, 1, 5, 6, 7) THEN 3 ELSE 1 END) OVER (ORDER BY n),
             'k', 't', 'T', convert_to(CASE WHEN n - 6 * {CHUNK} BETWEEN -500 AND -496
                 THEN rpad(n::text, 1000000) ELSE n::text END, 'UTF8')
         FROM generate_series(0, 9 * {CHUNK} - 1) AS n;
         SELECT setval('postrider.outbox_seq', max(seq)) FROM postrider.outbox"
    );
    fixture.database.psql(&append).expect("appended");
    let mut after = Position::START;
    let mut next = 0;
    loop {
        let payloads = read_page(&fixture, &mut after).await.expect("read");
        if payloads.is_empty() {
            break;
        }
        for payload in payloads {
            assert_eq!(payload.trim_end(), next.to_string());
            next += 1;
        }
    }
    assert_eq!(next, 9 * CHUNK);
}

/// What was read ahead is not handed out once it lies below the horizon.
async fn what_was_read_ahead_is_not_handed_out_below_the_horizon(version: Version) {
    let (fixture, mut after) = read_two_chunks(version).await;
    let head = fixture.store.head(&p(0, 1)).await.expect("head");
    let lease = fixture.acquire(&p(0, 1), "r").await;
    fixture.store.advance(&lease, &consumer("me"), &head, Tally::default()).await.expect("moved");
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 1_000, dry_run: false };
    fixture.store.prune(Some(&lease), &policy).await.expect("pruned");
    let error = read_page(&fixture, &mut after).await.expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::Permanent, "{error}");
    assert!(error.chain().contains("horizon"), "{}", error.chain());
}

on_both_versions! {
    a_backlog_is_read_whole_and_each_chunk_once
    two_chunks_are_read_ahead
    a_wrong_guess_neither_loses_nor_repeats_an_event
    what_was_read_ahead_is_not_handed_out_below_the_horizon
}
