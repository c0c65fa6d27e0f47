//! Forged messages, and rows and messages of any size: from the stream, a catch-up and the feed.
//!
//! Each test runs in a process of its own, so its peak memory is that of its own readers.

use std::time::Duration;

use postrider_core::limits::{MAX_PAYLOAD_BYTES, OVERSIZE_HEAD_BYTES};
use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_source_postgres_wal::{PostgresWal, WalConfig};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::support::*;
use crate::wal_support::*;

on_both_versions! {
    #[ignore = "slow"]
    the_advised_statement_leaves_emit_to_emitters_alone
}

/// SQL for a text of 80 MB, which is more than a reader may take.
const HUGE: &str = "repeat(repeat('x', 1000), 80000)";

async fn run(session: &Client, sql: &str) {
    session.batch_execute(sql).await.expect(sql);
}

/// Returns this process's peak memory in KiB; 0 without `/proc`, or if tests share the process.
fn peak_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let line = if std::env::var_os("NEXTEST").is_some() { line } else { None };
    line.map_or(0, |line| line.trim_end_matches("kB").trim().parse().expect("a number"))
}

/// Starts a consumer and confirms the two ends of its first catch-up. The stream has what follows.
async fn start_stream(wal: PostgresWal) -> TestConsumer {
    let mut sink = TestConsumer::new(wal, "sink").await;
    for _ in 0..2 {
        let batch = sink.next().await;
        sink.confirm(&batch.position, 0).await;
    }
    sink
}

async fn read_entries(sink: &mut TestConsumer, count: usize) -> Vec<Entry> {
    let mut entries = Vec::new();
    while entries.len() < count {
        entries.extend(sink.next().await.entries);
    }
    entries
}

/// Runs `insert`, and returns its entries as the stream, a catch-up and the feed read them.
async fn read_three_ways(cluster: &Cluster, outbox: &str, insert: &str) -> [Vec<Entry>; 3] {
    let config = PostgresConfig::new(cluster.database.url()).outbox(outbox).partitions(1_u32);
    let store = PostgresStore::open(config.tick_interval(Duration::ZERO)).await.expect("open");
    let wal = PostgresWal::new(store.clone(), WalConfig::new()).expect("options");
    let mut sink = start_stream(wal).await;
    let count = cluster.connect().await.execute(insert, &[]).await.expect("insert");
    let count = usize::try_from(count).expect("few");
    let streamed = read_entries(&mut sink, count).await;
    let caught_up =
        read_entries(&mut sink.start_sibling("late", StartFrom::Oldest).await, count).await;
    let mut feed = Vec::new();
    let mut after = Position::START;
    while feed.len() < count {
        let page = Feed::read(&store, &p(0, 1), &after, LIMIT).await.expect("read");
        feed.extend(page.entries);
        after = page.position;
    }
    [streamed, caught_up, feed]
}

async fn adopt_table(cluster: &Cluster, name: &str, payload_type: &str) {
    let sql = format!(
        "CREATE TABLE {name} (id uuid DEFAULT gen_random_uuid(), unmapped text COMPRESSION lz4,
            payload {payload_type} COMPRESSION lz4, key text, topic text DEFAULT 't',
            type text DEFAULT 'T', headers text);
        SELECT postrider.adopt_table('{name}', add_columns => true, partitions => 1)"
    );
    run(&cluster.connect().await, &sql).await;
}

fn assert_oversize(entry: &Entry, length: usize) {
    let reason = entry.malformed_reason().expect("it is no event");
    assert!(reason.contains(&format!("has {length} bytes")), "{reason}");
    assert!(entry.payload() == [b'x'; OVERSIZE_HEAD_BYTES], "{} bytes", entry.payload().len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn huge_rows_and_messages_leave_head_and_length_and_never_enter_memory() {
    let cluster = Cluster::new(Version::V15).await;
    let before = peak_kib();
    adopt_table(&cluster, "texts", "text").await;
    let insert = format!(
        "INSERT INTO texts (key, payload, headers, unmapped) VALUES ('a', {HUGE}, NULL, NULL),
            ('b', '', '{{}}' || repeat(' ', 5000000), NULL), (repeat('k', 2000000), '', NULL, NULL),
            ('d', 'small', NULL, {HUGE})"
    );
    for entries in read_three_ways(&cluster, "texts", &insert).await {
        assert_oversize(&entries[0], 80_000_000);
        assert_eq!(entries[0].key(), Some(&key("a")), "later events of the key must wait");
        assert!(entries[1].malformed_reason().is_some_and(|text| text.contains("5000002 bytes")));
        assert_eq!(entries[2].key(), None);
        assert_eq!(record(&entries[3]).event.payload(), "small");
    }

    let mut sink =
        start_stream(cluster.open_wal(WalConfig::new().messages("postrider")).await).await;
    let emit = format!(
        "SELECT pg_logical_emit_message(true, 'postrider', {HUGE}),
            pg_logical_emit_message(true, 'postrider' || {HUGE}, 'another prefix'),
            postrider.emit('k', 't', 'T', repeat('y', 5000000))"
    );
    run(&cluster.connect().await, &emit).await;
    let entries = read_entries(&mut sink, 2).await;
    assert_oversize(&entries[0], 80_000_000);
    assert!(record(&entries[1]).event.payload() == &vec![b'y'; 5_000_000]);
    let grown = peak_kib() - before;
    assert!(grown < 64 << 10, "memory grew by {grown} KiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payload_up_to_the_limit_arrives_whole_and_one_more_byte_does_not() {
    let cluster = Cluster::new(Version::V15).await;
    // Its period does not divide a piece, so pieces in the wrong order would show.
    let pattern = "0123456".repeat(MAX_PAYLOAD_BYTES / 7 + 1);
    let row = |length: usize| {
        format!(
            "('k', 't', 'T', '{{\"a\":\"b\"}}',
            substr(convert_to(repeat(repeat('0123456', 1000), 2400), 'UTF8'), 1, {length}))"
        )
    };
    let over = "('k', 't', 'T', NULL, convert_to(repeat('x', 16777217), 'UTF8'))".to_owned();
    adopt_table(&cluster, "blobs", "bytea").await;
    let lengths = [1 << 20, MAX_PAYLOAD_BYTES, (1 << 20) + 1, 0];
    for (outbox, table, last) in [("own", "postrider.own", row(1)), ("blobs", "blobs", over)] {
        let rows = lengths.map(row).join(", ");
        let insert = format!(
            "INSERT INTO {table} (key, topic, type, headers, payload) VALUES {rows}, {last}"
        );
        for entries in read_three_ways(&cluster, outbox, &insert).await {
            for (entry, length) in entries.iter().zip(lengths) {
                assert!(entry.payload() == &pattern.as_bytes()[..length], "{outbox}: {length}");
                assert_eq!(record(entry).event.headers().get("a"), Some("b"));
            }
            if outbox == "blobs" {
                assert_oversize(&entries[4], MAX_PAYLOAD_BYTES + 1);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_just_before_a_commit_does_not_take_the_position_of_its_first_event() {
    let cluster = Cluster::new(Version::V15).await;
    let mut sink =
        start_stream(cluster.open_wal(WalConfig::new().messages("postrider")).await).await;
    let emit = "SELECT postrider.emit('k', 't', 'T', 'victim'::text),
        pg_logical_emit_message(false, 'postrider', 'forged')";
    run(&cluster.connect().await, emit).await;
    let entries = tokio::time::timeout(PATIENCE, read_entries(&mut sink, 2)).await.expect("both");
    assert!(entries[0].position().as_bytes() < entries[1].position().as_bytes());
    assert_eq!(entries[1].payload(), b"victim");
}

/// Returns the statement that the advice about `emit` ends with.
async fn find_remedy(wal: &PostgresWal) -> Option<String> {
    let advice = wal.advice(&wal.report().await.expect("report"), None).await.expect("advice");
    let finding =
        advice.weaker.iter().chain(&advice.attention).find(|text| text.contains("emit"))?;
    Some(finding.remedy().expect("a remedy").split_once("run: ").expect("a statement").1.to_owned())
}

async fn the_advised_statement_leaves_emit_to_emitters_alone(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let roles = "CREATE ROLE \"an owner\"; CREATE ROLE app; CREATE ROLE writer;
        DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO \"an owner\"',
            current_database()); END $$; SET ROLE \"an owner\"";
    run(&session, roles).await;
    let config = PostgresConfig::new(cluster.database.url()).schema("shop");
    run(&session, &postrider_store_postgres::schema_sql(&config)).await;
    run(&session, "SELECT shop.grant_emitter('app'), shop.grant_writer('writer'); RESET ROLE")
        .await;
    let store = PostgresStore::open(config).await.expect("open");
    let of_rows = PostgresWal::new(store.clone(), WalConfig::new().slot(SLOT)).expect("options");
    assert_eq!(find_remedy(&of_rows).await, None);
    let wal = PostgresWal::new(store, WalConfig::new().slot(SLOT).messages("postrider"))
        .expect("options");
    let is_allowed = async |role: &str, call: &str| {
        let done = session.batch_execute(&format!("SET LOCAL ROLE {role}; SELECT {call}")).await;
        done.map_err(|error| assert_eq!(error.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE)))
            .is_ok()
    };
    let forge = |kind| format!("pg_logical_emit_message(true, 'postrider', '1'::{kind})");
    assert!(is_allowed("writer", &forge("text")).await, "PostgreSQL's default");

    // Revoking alone locks the owner out too, which the next advice mends.
    let remedy = find_remedy(&wal).await.expect("PUBLIC may emit");
    let (grant, revoke) = remedy.split_once("; ").expect("two statements");
    run(&session, revoke).await;
    assert_eq!(find_remedy(&wal).await.as_deref(), Some(grant));
    run(&session, grant).await;
    assert_eq!(find_remedy(&wal).await, None);

    for kind in ["text", "bytea"] {
        assert!(
            !is_allowed("writer", &forge(kind)).await && !is_allowed("app", &forge(kind)).await
        );
    }
    for kind in ["text", "bytea", "json"] {
        let emit = format!("shop.emit('k', 't', 'T', '1'::{kind})");
        assert!(is_allowed("app", &emit).await && !is_allowed("writer", &emit).await, "{kind}");
    }
}
