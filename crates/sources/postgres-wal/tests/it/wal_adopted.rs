//! Reads an adopted table from the write-ahead log.
//!
//! Invariant: a committed row is delivered, also if the transaction that inserted it deletes it.

use std::time::Duration;

use postrider_core::*;
use postrider_postgres_session::{quote_identifier, quote_literal};
use postrider_servers::postgres::Version;
use postrider_source_postgres_wal::{PostgresWal, WalConfig};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio_postgres::Client;

use crate::support::*;
use crate::wal_support::*;

on_both_versions! {
    rows_that_are_deleted_at_once_come_once_and_in_order
    a_row_is_the_same_event_from_the_log_and_from_the_table
    a_partitioned_table_is_read_as_its_root
    without_the_slot_exactly_what_is_missing_comes
    a_catch_up_waits_while_row_security_hides_rows
    a_catch_up_waits_while_row_security_hides_rows_of_the_own_outbox
    a_table_whose_rows_may_go_waits_for_the_slot_and_names_the_writer
    without_transaction_ids_all_rows_come_again_with_the_same_ids
    now_is_the_slots_start_for_rows_without_transaction_ids
    a_first_checkpoint_waits_for_the_slot_if_rows_may_go
    a_crash_after_the_first_checkpoint_skips_no_deleted_row
    an_interrupted_catch_up_skips_nothing_that_the_slot_has
    aged_catalog_rows_let_an_interrupted_catch_up_resume
    an_interrupted_catch_up_reads_what_a_changed_publication_left_out
    a_renamed_column_is_named_and_nothing_is_lost
    a_changed_mapping_counts_for_what_comes_next
    what_can_not_be_read_from_the_log_is_refused_with_the_remedy
    an_undecodable_slot_is_replaced_unless_rows_are_deleted
    a_publication_has_the_mapped_columns_and_follows_the_mapping
    a_column_list_set_by_hand_is_checked_and_costs_a_catch_up
    a_dropped_mapped_column_is_reported_and_kept_rows_come
    the_types_of_columns_can_change_while_the_log_is_read
    a_catch_up_that_meets_a_rewritten_table_starts_again
    a_local_time_is_the_same_instant_from_the_log_and_from_the_table
    a_local_time_of_an_unknown_zone_is_not_used
}

/// Debezium's columns, and a number that its event router does not need.
const TABLE: &str = "CREATE SCHEMA app; CREATE TABLE app.outboxevent (
        number bigserial PRIMARY KEY, id uuid NOT NULL DEFAULT gen_random_uuid(),
        aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL,
        type varchar(255) NOT NULL, payload text)";
const COLUMNS: &str = "SELECT postrider.adopt_table('app.outboxevent', add_columns => true)";
const NUMBERED: &str =
    "SELECT postrider.adopt_table('app.outboxevent', '{\"number\": \"number\"}', false)";
const PUBLISH_ALL: &str =
    "CREATE PUBLICATION postrider_outboxevent FOR TABLE app.outboxevent WITH (publish = insert)";
/// A publication with a column list.
const PUBLISH_MAPPED: &str = "CREATE PUBLICATION postrider_outboxevent FOR TABLE app.outboxevent
    (id, aggregatetype, aggregateid, type, payload, postrider_xid, postrider_seq)
    WITH (publish = insert)";
/// A type whose output fails stands in for a value that is too large to send.
const BROKEN_COLUMN: &str = "CREATE TYPE broken;
    CREATE FUNCTION broken_in(cstring) RETURNS broken STRICT LANGUAGE internal AS 'int4in';
    CREATE FUNCTION broken_out(broken) RETURNS cstring STRICT LANGUAGE internal AS 'enum_out';
    CREATE TYPE broken (INPUT = broken_in, OUTPUT = broken_out, LIKE = integer);
    ALTER TABLE app.outboxevent ADD unmapped broken";

/// What only the log keeps.
fn insert_and_delete(payload: &str) -> String {
    format!("BEGIN; {}; DELETE FROM app.outboxevent; COMMIT", insert(payload))
}

fn insert(payload: &str) -> String {
    format!(
        "INSERT INTO app.outboxevent (aggregatetype, aggregateid, type, payload)
         VALUES ('order', 'k', 'OrderPlaced', '{payload}')"
    )
}

async fn run(session: &Client, sql: &str) {
    session.batch_execute(sql).await.expect(sql);
}

/// A server on which the table was adopted.
async fn adopt_table(version: Version, adopt: &str) -> (Cluster, Client) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    run(&session, TABLE).await;
    run(&session, adopt).await;
    (cluster, session)
}

async fn store(cluster: &Cluster, outbox: &str) -> PostgresStore {
    let options = PostgresConfig::new(cluster.database.url()).outbox(outbox);
    PostgresStore::open(options.tick_interval(Duration::ZERO)).await.expect("open")
}

async fn open_wal(cluster: &Cluster, outbox: &str) -> PostgresWal {
    let slot = if outbox == "outboxevent" { "postrider_outboxevent" } else { "" };
    let options = WalConfig::new().slot(slot);
    PostgresWal::new(store(cluster, outbox).await, options).expect("options")
}

/// A consumer in a process of its own.
async fn start_consumer(cluster: &Cluster) -> TestConsumer {
    TestConsumer::new(open_wal(cluster, "outboxevent").await, "sink").await
}

async fn drop_slot(session: &Client) {
    let sql = "SELECT pg_drop_replication_slot('postrider_outboxevent')";
    drop_when_free(session, sql).await;
}

/// Takes what there is until the stream flows: from then on only the log has what is deleted. A
/// slot that is being made is active too, and has no place.
pub(crate) async fn wait_until_streaming(sink: &mut TestConsumer, session: &Client, outbox: &str) {
    let active = format!(
        "SELECT count(*) FROM pg_replication_slots
         WHERE active AND confirmed_flush_lsn IS NOT NULL
            AND slot_name ~ '^postrider_{outbox}(_db[0-9]+)?$'"
    );
    while query_value::<i64>(session, &active).await == 0 {
        sink.expect_no_events(Duration::from_millis(20)).await;
    }
}

/// A consumer in a process of its own, in the stream.
async fn start_streaming_consumer(cluster: &Cluster, session: &Client) -> TestConsumer {
    let mut sink = start_consumer(cluster).await;
    wait_until_streaming(&mut sink, session, "outboxevent").await;
    sink
}

/// The next events, not confirmed.
async fn read_records(sink: &mut TestConsumer, count: usize) -> Vec<Record> {
    let mut found = Vec::new();
    while found.len() < count {
        found.extend(sink.next().await.entries.iter().map(|entry| record(entry).clone()));
    }
    found
}

async fn rows_that_are_deleted_at_once_come_once_and_in_order(version: Version) {
    for adopt in [COLUMNS, NUMBERED] {
        let (cluster, session) = adopt_table(version, adopt).await;
        let mut sink = start_streaming_consumer(&cluster, &session).await;
        let one = insert_and_delete("1");
        let two = insert_and_delete("2").replace("BEGIN", "BEGIN; SAVEPOINT s");
        for sql in [&one, &two, &format!("BEGIN; {}; ROLLBACK", insert("never"))] {
            run(&session, sql).await;
        }
        let update = "UPDATE app.outboxevent SET payload = 'changed'";
        let several = [insert("3"), insert("4"), update.to_owned(), insert("5")].join("; ");
        run(&session, &format!("BEGIN; {several}; DELETE FROM app.outboxevent; COMMIT")).await;
        assert_eq!(sink.take(5).await, ["1", "2", "3", "4", "5"], "{adopt}");
        sink.expect_no_events(Duration::from_millis(300)).await;
        drop(sink);
        run(&session, &insert_and_delete("6")).await;
        let mut sink = self::start_consumer(&cluster).await;
        assert_eq!(sink.take(1).await, ["6"]);
        sink.expect_no_events(Duration::from_millis(300)).await;
    }
}

/// No row of the test has a later time of its own: 2025, in milliseconds.
const NOW_MS: u64 = 1_735_689_600_000;

/// Everything of an entry but where it stands, and the time of one that has none of its own: that
/// of its commit, of the reading or of a tick stands in.
fn describe_entry(entry: &Entry) -> String {
    match entry {
        Entry::Record(Record { event, appended_at, .. }) => format!(
            "good {} {} {} {} {} {:?} {:?} {}",
            event.id(),
            event.key(),
            event.topic(),
            event.event_type(),
            event.content_type(),
            event.headers().iter().collect::<Vec<_>>(),
            event.payload(),
            appended_at.as_millis().min(NOW_MS)
        ),
        Entry::Malformed(Malformed { key, reason, raw, .. }) => {
            format!("{key:?} {reason} {raw:?}")
        }
    }
}

/// One table and five mappings of it, which between them use every kind of column.
const ODD_TABLE: &str = r#"CREATE SCHEMA app;
    CREATE TYPE app.mood AS ENUM ('glad', 'very-sad');
    CREATE DOMAIN app.yes AS boolean;
    CREATE DOMAIN app.words AS text;
    CREATE TABLE app.odd (
        number integer GENERATED BY DEFAULT AS IDENTITY UNIQUE, id uuid DEFAULT gen_random_uuid(),
        texts text DEFAULT gen_random_uuid(), aggregatetype varchar(20), aggregateid text,
        type text DEFAULT 'T', json json, jsonb jsonb, bytea bytea, words app.words,
        amount numeric, padded char(8), flag boolean, yes app.yes, mood app.mood, ip inet,
        net cidr, tags text[], since timestamptz, at timestamp,
        ms bigint, span interval, share double precision, meta json, metab jsonb, plain text,
        kind text DEFAULT 'text/x');"#;

const MAPPINGS: [(&str, &str); 5] = [
    ("json", r#"{"payload": "json", "created_at": "since", "headers": "meta"}"#),
    (
        "jsonb",
        r#"{"payload": "jsonb", "id": "texts", "key": "padded", "created_at": "ms",
            "headers": "metab"}"#,
    ),
    (
        "bytea",
        r#"{"payload": "bytea", "id": "number", "topic": {"value": "constant"},
            "created_at": "at", "headers": {"columns": {"amount": "amount",
            "flag": "flag", "yes": "yes", "ip": "ip", "net": "net", "tags": "tags", "c":
            {"value": "x"}, "since": "since", "span": "span", "share": "share", "at": "at",
            "padded": "padded", "bytes": "bytea"}}}"#,
    ),
    (
        "words",
        r#"{"payload": "words", "key": "ip", "topic": "flag", "type": "mood",
            "headers": "plain", "content_type": "kind"}"#,
    ),
    ("numbered", r#"{"payload": "json", "number": "number", "created_at": "at"}"#),
];

const ODD_ROWS: &str = r#"INSERT INTO app.odd (aggregatetype, aggregateid, json, jsonb, bytea,
        words, amount, padded, flag, yes, mood, ip, net, tags, since, at, ms, span, share, meta,
        metab, plain) VALUES
    ('order', 'k', ' { "b" : 1e2,"a":"\u00e9\n", "b":2 } ', '{"b": 1e2, "a": "\u00e9", "b": 2.50}',
        decode(repeat('00ff5c785c', 40), 'hex'), E' tail \n', 1.500, 'ab', true, false, 'very-sad',
        '10.0.0.1', '10.0.0.0/8', '{"a b",NULL}', '2024-02-29 12:00:00.123456+05',
        '1999-12-31 23:59:59.9996', 1700000000123, '1 day 02:03', 0.1,
        '{"n": 1.50, "s": "é\ttab", "o": {"k":[1,  2]}, "B": true}',
        '{"n": 1.50, "s": "é", "o": {"k":[1,  2]}, "B": true}', '{"p": "q"}'),
    ('order', 'ключ', 'null', '[1, 2]', '', '', 0, '', false, true, 'glad', '::1', '::/0', '{}',
        'infinity', '-infinity', -1, '-1 mon', 'NaN', '[1]', '"text"', ''),
    ('order', 'k', '"x"', '"x"', '\x00', 'x', 1e30, ' x', true, NULL, 'glad', '10.1.0.0/16', NULL,
        NULL, '1950-01-01', '1950-01-01', 100000000000001, NULL, -0.0, '{"x": null}',
        '{"x": null}', '[1'),
    ('order', 'k', '1', '1', '\xdeadbeef', 'y', NULL, 'x', true, NULL, 'glad', '10.1.2.3', NULL,
        NULL, '294276-12-31 23:59:59.999999+00', '0044-03-15 BC', 0, NULL, NULL,
        '{"z": "\u0000"}', '{}', NULL),
    ('order', 'k', '2', '2', '\xdeadbeef', 'y', NULL, 'x', true, NULL, 'glad', '10.1.2.3', NULL,
        NULL, now(), now(), 5, NULL, NULL, '{"z": "\ud83d\ude00", "z": "twice"}', '{}', NULL),
    (NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
        NULL, NULL, NULL, NULL, NULL, NULL)"#;

/// By the log, by a catch-up and by the feed: every value, to the byte.
async fn a_row_is_the_same_event_from_the_log_and_from_the_table(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    run(&session, ODD_TABLE).await;
    for setting in [
        "datestyle = 'SQL, DMY'",
        "intervalstyle = iso_8601",
        "timezone = 'Asia/Kolkata'",
        "extra_float_digits = -10",
        "bytea_output = escape",
    ] {
        run(&session, &format!("ALTER DATABASE {} SET {setting}", cluster.database.name())).await;
    }
    let mut sinks = Vec::new();
    for (outbox, mapping) in MAPPINGS {
        let add_columns = outbox != "numbered";
        let sql = format!(
            "SELECT postrider.adopt_table('app.odd', '{mapping}', {add_columns}, '{outbox}')"
        );
        run(&session, &sql).await;
        let mut sink = TestConsumer::new(open_wal(&cluster, outbox).await, "sink").await;
        wait_until_streaming(&mut sink, &session, outbox).await;
        sinks.push((outbox, sink));
    }
    run(&session, ODD_ROWS).await;
    for ((outbox, mut sink), good) in sinks.into_iter().zip([3, 4, 5, 4, 5]) {
        let mut streamed = Vec::new();
        while streamed.len() < 6 {
            streamed.extend(sink.next().await.entries.iter().map(describe_entry));
        }
        let mut later = sink.start_sibling("later", StartFrom::Oldest).await;
        let mut from_table = Vec::new();
        while from_table.len() < 6 {
            from_table.extend(later.next().await.entries.iter().map(describe_entry));
        }
        let mut follower = Follower::new(store(&cluster, outbox).await);
        let mut fed = Vec::new();
        while fed.len() < 6 {
            fed.extend(follower.read_entries().await.expect("read").iter().map(describe_entry));
        }
        for shapes in [&mut streamed, &mut from_table, &mut fed] {
            shapes.sort();
        }
        assert_eq!(streamed, from_table, "{outbox}");
        assert_eq!(streamed, fed, "{outbox}");
        assert_eq!(streamed.iter().filter(|shape| shape.starts_with("good")).count(), good);
    }
}

async fn a_partitioned_table_is_read_as_its_root(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let table = "CREATE SCHEMA app; CREATE TABLE app.outboxevent (id bigserial, aggregatetype text,
            aggregateid text DEFAULT 'k', type text, payload text) PARTITION BY LIST (type);
        CREATE TABLE app.one PARTITION OF app.outboxevent FOR VALUES IN ('one');
        SELECT postrider.adopt_table('app.outboxevent', add_columns => false)";
    run(&session, table).await;
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    let insert = |of: &str| {
        format!(
            "INSERT INTO app.outboxevent (aggregatetype, type, payload)
             VALUES ('o', '{of}', '{of}')"
        )
    };
    run(&session, &insert("one")).await;
    // One that has another order of columns, and is written to by its own name.
    let attach = "CREATE TABLE app.two (payload text, type text, id bigint NOT NULL DEFAULT
            nextval('app.outboxevent_id_seq'), aggregateid text DEFAULT 'k', aggregatetype text);
        ALTER TABLE app.outboxevent ATTACH PARTITION app.two FOR VALUES IN ('two')";
    run(&session, attach).await;
    let into_part = insert("two").replace("app.outboxevent", "app.two");
    run(&session, &format!("BEGIN; {into_part}; DELETE FROM app.two; COMMIT")).await;
    run(&session, &insert("two")).await;
    let found = read_records(&mut sink, 3).await;
    assert_eq!(payloads(&found), ["one", "two", "two"]);
    let by_view = "SELECT string_agg(id::text, ' ' ORDER BY seq) FROM postrider.outboxevent";
    let ids = Vec::from_iter(found.iter().map(|it| it.event.id().to_string())).join(" ");
    assert_eq!(query_value::<String>(&session, by_view).await, ids);
}

async fn without_the_slot_exactly_what_is_missing_comes(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, &insert("0")).await;
    let mut sink = start_consumer(&cluster).await;
    assert_eq!(sink.take(1).await, ["0"]);
    let open = cluster.connect().await;
    run(&open, &format!("BEGIN; {}", insert("late"))).await;
    run(&session, &insert("1")).await;
    assert_eq!(sink.take(1).await, ["1"]);
    // Half of a transaction is confirmed when all goes down.
    run(&session, &format!("BEGIN; {}; {}; COMMIT", insert("2"), insert("3"))).await;
    let half = read_records(&mut sink, 2).await;
    sink.confirm(&half[0].position, 1).await;
    drop(sink);
    drop_slot(&session).await;
    run(&open, "COMMIT").await;
    run(&session, &insert("4")).await;
    let mut sink = self::start_consumer(&cluster).await;
    let mut came = sink.take(3).await;
    came.sort();
    assert_eq!(came, ["3", "4", "late"]);
    run(&session, &insert_and_delete("5")).await;
    assert_eq!(sink.take(1).await, ["5"]);
    sink.expect_no_events(Duration::from_millis(300)).await;
    let progress = sink.wal.progress().await.expect("asked");
    assert_eq!((progress[0].pending, progress[0].checkpoint.published), (0, 7));
}

async fn without_transaction_ids_all_rows_come_again_with_the_same_ids(version: Version) {
    let (cluster, session) = adopt_table(version, NUMBERED).await;
    let wal = open_wal(&cluster, "outboxevent").await;
    let report = wal.report().await.expect("asked");
    let warnings = wal.advice(&report, None).await.expect("asked").weaker;
    let warnings = postrider_core::Notice::into_texts(warnings).join("\n");
    for part in ["app.outboxevent has no transaction ids", "the same ids", "add_columns => true"] {
        assert!(warnings.contains(part), "{part}: {warnings}");
    }
    assert!(!warnings.contains("delays all later events"), "that is the feed: {warnings}");
    let mut sink = TestConsumer::new(wal, "sink").await;
    wait_until_streaming(&mut sink, &session, "outboxevent").await;
    for number in 0..3 {
        run(&session, &insert(&number.to_string())).await;
    }
    let first = read_records(&mut sink, 3).await;
    sink.confirm(&first[2].position, 3).await;
    drop(sink);
    let mut sink = self::start_consumer(&cluster).await;
    sink.expect_no_events(Duration::from_millis(300)).await;
    drop(sink);
    drop_slot(&session).await;
    run(&session, "DELETE FROM app.outboxevent WHERE payload = '1'").await;
    run(&session, &insert("3")).await;
    // A catch-up that was interrupted begins anew: it can't tell where it was.
    let mut sink = self::start_consumer(&cluster).await;
    let begun = read_records(&mut sink, 3).await;
    sink.confirm(&begun[0].position, 1).await;
    drop(sink);
    let mut sink = self::start_consumer(&cluster).await;
    let again = read_records(&mut sink, 4).await;
    assert_eq!(payloads(&again), ["0", "1", "2", "3"]);
    let id = |record: &Record| record.event.id();
    assert_eq!(Vec::from_iter(again[..3].iter().map(id)), Vec::from_iter(first.iter().map(id)));
    sink.confirm(&again[3].position, 4).await;
    run(&session, &insert_and_delete("4")).await;
    assert_eq!(sink.take(1).await, ["4"]);
    drop(sink);
    let mut sink = self::start_consumer(&cluster).await;
    sink.expect_no_events(Duration::from_millis(300)).await;
}

async fn now_is_the_slots_start_for_rows_without_transaction_ids(version: Version) {
    let (cluster, session) = adopt_table(version, NUMBERED).await;
    run(&session, &insert("before")).await;
    let wal = open_wal(&cluster, "outboxevent").await;
    let mut sink = TestConsumer::from(wal, "sink", StartFrom::Now).await;
    wait_until_streaming(&mut sink, &session, "outboxevent").await;
    run(&session, &insert("after")).await;
    assert_eq!(sink.take(1).await, ["after"]);
}

async fn a_first_checkpoint_waits_for_the_slot_if_rows_may_go(version: Version) {
    for adopt in [COLUMNS, NUMBERED] {
        let (cluster, session) = adopt_table(version, adopt).await;
        let writer = cluster.connect().await;
        let pid = query_value(&writer, "SELECT pg_backend_pid()").await;
        run(&writer, "BEGIN; SELECT pg_current_xact_id()").await;
        let wal = open_wal(&cluster, "outboxevent").await;
        let mut sink = TestConsumer::from(wal, "sink", StartFrom::Now).await;
        wait_until_blocked(&mut sink, &session, pid).await;
        sink.expect_no_events(Duration::from_millis(20)).await;
        let checkpoint = sink.wal.checkpoint(&sink.consumer, &partition()).await.expect("read");
        assert!(checkpoint.is_none(), "no slot keeps what follows {checkpoint:?}");

        run(&writer, "COMMIT").await;
        let first = sink.next().await;
        sink.confirm(&first.position, 0).await;
        run(&session, &insert_and_delete("1")).await;
        assert_eq!(sink.take(1).await, ["1"]);
    }
}

/// Stops a new consumer after the first of the table's rows "1" and "2".
async fn interrupt_catch_up(cluster: &Cluster, session: &Client) {
    run(session, &format!("{}; {}", insert("1"), insert("2"))).await;
    let mut sink = start_consumer(cluster).await;
    let begun = read_records(&mut sink, 2).await;
    sink.confirm(&begun[0].position, 1).await;
}

async fn an_interrupted_catch_up_skips_nothing_that_the_slot_has(version: Version) {
    let cases = [(COLUMNS, &["2", "3", "4"][..]), (NUMBERED, &["1", "2", "3", "4", "3", "4"])];
    for (adopt, expected) in cases {
        let (cluster, session) = adopt_table(version, adopt).await;
        interrupt_catch_up(&cluster, &session).await;
        for sql in [&insert("3"), "DELETE FROM app.outboxevent WHERE payload = '3'", &insert("4")] {
            run(&session, sql).await;
        }
        let mut sink = start_consumer(&cluster).await;
        assert_eq!(sink.take(expected.len()).await, expected);
        run(&session, &insert("5")).await;
        assert_eq!(sink.take(1).await, ["5"]);
    }
}

async fn aged_catalog_rows_let_an_interrupted_catch_up_resume(version: Version) {
    let (cluster, _) = adopt_table(version, COLUMNS).await;
    cluster.server.age_to(2_200_000_000).expect("aged");
    let session = cluster.connect().await;
    interrupt_catch_up(&cluster, &session).await;
    for sql in [&insert("3"), "DELETE FROM app.outboxevent WHERE payload = '3'", &insert("4")] {
        run(&session, sql).await;
    }
    let mut sink = start_consumer(&cluster).await;
    assert_eq!(sink.take(3).await, ["2", "3", "4"]);
}

async fn an_interrupted_catch_up_reads_what_a_changed_publication_left_out(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    interrupt_catch_up(&cluster, &session).await;
    let alter =
        |verb| format!("ALTER PUBLICATION postrider_outboxevent {verb} TABLE app.outboxevent");
    for sql in [alter("DROP"), insert("3"), alter("ADD")] {
        run(&session, &sql).await;
    }
    assert_eq!(start_consumer(&cluster).await.take(2).await, ["2", "3"]);
}

async fn a_crash_after_the_first_checkpoint_skips_no_deleted_row(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, &insert("before")).await;
    let writer = cluster.connect().await;
    let pid = query_value(&writer, "SELECT pg_backend_pid()").await;
    run(&writer, &format!("BEGIN; {}", insert("before the slot"))).await;
    let wal = open_wal(&cluster, "outboxevent").await;
    let mut sink = TestConsumer::from(wal, "sink", StartFrom::Now).await;
    wait_until_blocked(&mut sink, &session, pid).await;
    run(&writer, "COMMIT").await;
    let first = sink.next().await;
    sink.confirm(&first.position, 0).await;
    drop(sink);

    run(&session, &insert("deleted")).await;
    run(&session, "DELETE FROM app.outboxevent WHERE payload = 'deleted'").await;
    run(&session, &insert("kept")).await;
    let mut sink = start_consumer(&cluster).await;
    assert_eq!(sink.take(2).await[..2], ["before the slot", "deleted"]);
}

/// Waits until the reader returns a transient error. Confirms and returns the events before it.
async fn wait_for_error(sink: &mut TestConsumer, parts: &[&str]) -> Vec<String> {
    let mut had = Vec::new();
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        let next = tokio::time::timeout_at(deadline, sink.reader.next(LIMIT)).await;
        match next.expect("an error in time") {
            Ok(ReadOutcome::Batch(batch)) => {
                let records: Vec<Record> =
                    batch.entries.iter().map(|entry| record(entry).clone()).collect();
                had.extend(payloads(&records));
                sink.confirm(&batch.position, records.len()).await;
            }
            Ok(ReadOutcome::Ended(_)) => panic!("the log never ends"),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
                let text = error.chain();
                if parts.iter().all(|part| text.contains(part)) {
                    return had;
                }
            }
        }
    }
}

async fn a_catch_up_waits_while_row_security_hides_rows(version: Version) {
    let adopt = format!(
        "CREATE ROLE keeper IN ROLE postgres; ALTER TABLE app.outboxevent OWNER TO keeper;
        SET ROLE keeper; {COLUMNS}; RESET ROLE"
    );
    let (cluster, session) = adopt_table(version, &adopt).await;
    run(&session, &insert("hidden")).await;
    let force = "ALTER TABLE app.outboxevent ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    run(&session, force).await;
    let mut sink = start_consumer(&cluster).await;
    assert_eq!(wait_for_error(&mut sink, &["row security", "keeper BYPASSRLS"]).await, [""; 0]);
    run(&session, "ALTER ROLE keeper BYPASSRLS").await;
    assert_eq!(sink.take(1).await, ["hidden"]);
}

async fn a_table_whose_rows_may_go_waits_for_the_slot_and_names_the_writer(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    let stranger = crate::support::open_session(&cluster.server.url("postgres", "postgres")).await;
    let pid: i32 = query_value(&stranger, "SELECT pg_backend_pid()").await;
    run(&stranger, "BEGIN; SELECT pg_current_xact_id()").await;
    run(&session, &insert("1")).await;
    let mut sink = start_consumer(&cluster).await;
    let writer = format!("process {pid} in database postgres");
    assert_eq!(wait_for_error(&mut sink, &["creating replication slot", &writer]).await, [""; 0]);
    run(&stranger, "COMMIT").await;
    assert_eq!(sink.take(1).await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hostile_name_serves_as_table_outbox_and_publication() {
    let name = "a'\",$1 {schema}%s\\;--";
    let table = format!("app.{}", quote_identifier(name));
    let adopt = format!(
        "ALTER TABLE app.outboxevent RENAME TO {};
        SELECT postrider.adopt_table({}, add_columns => true)",
        quote_identifier(name),
        quote_literal(&table)
    );
    let (cluster, session) = adopt_table(Version::V15, &adopt).await;
    run(&session, &insert("table").replace("app.outboxevent", &table)).await;
    let mut sink = TestConsumer::new(open_wal(&cluster, name).await, "sink").await;
    assert_eq!(sink.take(1).await, ["table"]);
    run(&session, &insert_and_delete("log").replace("app.outboxevent", &table)).await;
    assert_eq!(sink.take(1).await, ["log"]);
}

/// Rows of before have the old name, and no table has them any more.
async fn a_renamed_column_is_named_and_nothing_is_lost(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, PUBLISH_ALL).await;
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    run(&session, &insert_and_delete("1")).await;
    assert_eq!(sink.take(1).await, ["1"]);
    drop(sink);
    run(&session, &insert_and_delete("2")).await;
    run(&session, "ALTER TABLE app.outboxevent RENAME payload TO body").await;
    run(&session, &insert_and_delete("3").replace("payload", "body")).await;
    let mut sink = self::start_consumer(&cluster).await;
    let mut had = wait_for_error(&mut sink, &[
        "app.outboxevent has no column for",
        "\"payload\"",
        "SELECT \"postrider\".adopt_table('app.outboxevent', '{\"payload\":\"a_column\"}', true",
        "\"body\"",
    ])
    .await;
    let refused = sink.wal.ready().await.expect_err("it does not fit");
    assert_eq!(refused.kind(), ErrorKind::Permanent);
    assert!(refused.chain().contains("app.outboxevent has no column for"), "{}", refused.chain());
    let repair = COLUMNS.replace("true", "true, mapping => '{\"payload\": \"body\"}'");
    run(&session, &repair).await;
    sink.wal.ready().await.expect("it fits");
    had.extend(sink.take(2 - had.len()).await);
    assert_eq!(had, ["2", "3"], "without a new start");
    // The mapping says it by name now, and the view goes with its column.
    run(&session, "ALTER TABLE app.outboxevent DROP body CASCADE, ADD message text").await;
    run(&session, &insert_and_delete("4").replace("payload", "message")).await;
    let had = wait_for_error(&mut sink, &["has no column \"body\"", "for field \"payload\""]).await;
    assert!(had.is_empty(), "{had:?}");
    run(&session, &repair.replace("body", "message")).await;
    assert_eq!(sink.take(1).await, ["4"]);
    run(&session, "DROP VIEW postrider.outboxevent").await;
    let refused = sink.wal.ready().await.expect_err("the view is gone");
    assert!(refused.chain().contains("the view of outbox"), "{}", refused.chain());
    run(&session, &repair.replace("body", "message")).await;
    sink.wal.ready().await.expect("it is there again");
}

async fn a_changed_mapping_counts_for_what_comes_next(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    let mut sink = start_consumer(&cluster).await;
    run(&session, &insert("1")).await;
    assert_eq!(sink.take(1).await, ["1"]);
    let mapping = "true, mapping => '{\"topic\": {\"value\": \"all\"}}'";
    run(&session, &COLUMNS.replace("true", mapping)).await;
    wait_for_error(&mut sink, &["the mapping of the adopted table was changed"]).await;
    run(&session, &insert("2")).await;
    let found = read_records(&mut sink, 1).await;
    assert_eq!(found[0].event.topic().as_str(), "all");
    // The table may have another name for a while: its rows are known by its number.
    sink.confirm(&found[0].position, 1).await;
    run(&session, "ALTER TABLE app.outboxevent RENAME TO elsewhere").await;
    run(&session, &insert("3").replace("outboxevent", "elsewhere")).await;
    wait_for_error(&mut sink, &["there is no table app.outboxevent", "rename the table back"])
        .await;
    // Another one takes its place: rows of both would be missed, one's by the stream, the other's
    // by a catch-up.
    let like = "CREATE TABLE app.outboxevent (LIKE app.elsewhere INCLUDING ALL);
        ALTER PUBLICATION postrider_outboxevent ADD TABLE app.outboxevent";
    run(&session, like).await;
    wait_for_error(
        &mut sink,
        &["app.outboxevent now belongs to another table", "adopt_table again"],
    )
    .await;
    run(&session, "DROP TABLE app.outboxevent").await;
    run(&session, "ALTER TABLE app.elsewhere RENAME TO outboxevent").await;
    assert_eq!(sink.take(1).await, ["3"]);
}

async fn what_can_not_be_read_from_the_log_is_refused_with_the_remedy(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    let wal = open_wal(&cluster, "outboxevent").await;
    let refused = async |parts: &[&str]| {
        let error = wal.ready().await.expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::Permanent);
        for part in parts {
            assert!(error.chain().contains(part), "{part}: {}", error.chain());
        }
    };
    refused(&["CREATE PUBLICATION", "FOR TABLE ONLY app.outboxevent"]).await;
    run(&session, "CREATE PUBLICATION postrider_outboxevent").await;
    refused(&["ADD TABLE ONLY app.outboxevent"]).await;
    run(&session, "DROP PUBLICATION postrider_outboxevent").await;
    run(&session, "ALTER TABLE app.outboxevent SET UNLOGGED").await;
    refused(&["app.outboxevent", "UNLOGGED"]).await;
    run(&session, "ALTER TABLE app.outboxevent SET LOGGED").await;
    wal.prepare().await.expect("made");
    wal.ready().await.expect("all is there");
    let odd = "ALTER TABLE app.outboxevent ADD document xml, ADD made text GENERATED ALWAYS AS
        (payload) STORED";
    run(&session, odd).await;
    let mapped = |to: &str| COLUMNS.replace("true", &format!("true, mapping => '{to}'"));
    run(&session, &mapped("{\"payload\": \"document\"}")).await;
    refused(&["column \"document\" of app.outboxevent", "postgres-feed"]).await;
    run(&session, &mapped("{\"payload\": \"made\"}")).await;
    refused(&["has no column \"made\"", "generated"]).await;
    run(&session, COLUMNS).await;
    wal.ready().await.expect("all is there");
}

async fn a_publication_has_the_mapped_columns_and_follows_the_mapping(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, PUBLISH_MAPPED).await;
    run(&session, BROKEN_COLUMN).await;
    run(&session, "ALTER TABLE app.outboxevent ALTER unmapped SET DEFAULT '1', ADD body text")
        .await;
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    let published = "SELECT array_to_string(attnames, ' ') FROM pg_publication_tables";
    let usual = "id aggregatetype aggregateid type payload postrider_xid postrider_seq";
    assert_eq!(query_value::<String>(&session, published).await, usual);
    run(&session, &insert_and_delete("1")).await;
    assert_eq!(sink.take(1).await, ["1"]);
    drop(sink);
    // Only the log has these rows, so a catch-up would lose them.
    run(&session, &insert_and_delete("2")).await;
    for (column, payload) in [("body", "3"), ("payload", "4"), ("body", "5")] {
        let mapping = format!("true, mapping => '{{\"payload\": \"{column}\"}}'");
        run(&session, &COLUMNS.replace("true", &mapping)).await;
        run(&session, &insert_and_delete(payload).replace("payload", column)).await;
    }
    run(&session, "ALTER TABLE app.outboxevent DROP payload").await;
    let mut sink = self::start_consumer(&cluster).await;
    assert_eq!(sink.take(4).await, ["2", "3", "4", "5"]);
    assert_eq!(sink.wal.counts().catch_ups, 0);
}

async fn a_column_list_set_by_hand_is_checked_and_costs_a_catch_up(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, PUBLISH_ALL).await;
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    let set = "ALTER PUBLICATION postrider_outboxevent SET TABLE ONLY app.outboxevent";
    run(&session, &format!("{set} (id, aggregatetype, aggregateid, type, payload)")).await;
    run(&session, &insert("1")).await;
    let list = "SELECT column_list FROM postrider.find_mapped_columns('outboxevent')";
    let list: String = query_value(&session, list).await;
    assert_eq!(wait_for_error(&mut sink, &["hides rows or columns", "TABLE ONLY"]).await, [""; 0]);
    run(&session, &format!("{set}{list}")).await;
    assert_eq!(sink.take(1).await, ["1"]);
    run(&session, &insert_and_delete("2")).await;
    assert_eq!(sink.take(1).await, ["2"]);
    // With a column more, the list is somebody's own choice. It must not fall behind the mapping.
    run(&session, "ALTER TABLE app.outboxevent ADD body text").await;
    run(&session, &format!("{set}{}", list.replace('(', "(number, "))).await;
    let other = COLUMNS.replace("true", "true, mapping => '{\"payload\": \"body\"}'");
    let refused = session.batch_execute(&other).await.expect_err("the list lacks the column");
    assert_eq!(refused.code().map(|code| code.code()), Some("PR007"));
}

async fn a_dropped_mapped_column_is_reported_and_kept_rows_come(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, PUBLISH_MAPPED).await;
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    run(&session, "ALTER TABLE app.outboxevent DROP payload CASCADE, ADD payload text").await;
    run(&session, COLUMNS).await;
    run(&session, &insert("1")).await;
    let add = "ALTER PUBLICATION \"postrider_outboxevent\" ADD TABLE ONLY app.outboxevent";
    assert_eq!(wait_for_error(&mut sink, &["ADD TABLE"]).await, [""; 0]);
    run(&session, add).await;
    assert_eq!(sink.take(1).await, ["1"]);
}

async fn an_undecodable_slot_is_replaced_unless_rows_are_deleted(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, PUBLISH_ALL).await;
    run(&session, BROKEN_COLUMN).await;
    let insert_broken = |payload: &str| {
        format!(
            "INSERT INTO app.outboxevent (aggregatetype, aggregateid, type, payload, unmapped)
             VALUES ('order', 'k', 'T', '{payload}', '1')"
        )
    };
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    run(&session, &insert_broken("1")).await;
    let had =
        wait_for_error(&mut sink, &["may have deleted rows", "pg_drop_replication_slot"]).await;
    assert!(had.is_empty(), "{had:?}");
    drop_slot(&session).await;
    assert_eq!(sink.take(1).await, ["1"]);
    run(&session, &COLUMNS.replace("true", "true, mapping => '{\"delete\": true}'")).await;
    run(&session, &insert_broken("2")).await;
    assert_eq!(sink.take(1).await, ["2"], "without a person");
    run(&session, &insert_and_delete("3")).await;
    assert_eq!(sink.take(1).await, ["3"], "the new slot is read");
}

async fn the_types_of_columns_can_change_while_the_log_is_read(version: Version) {
    for has_list in [false, true] {
        let (cluster, session) = adopt_table(version, COLUMNS).await;
        if has_list {
            run(&session, PUBLISH_MAPPED).await;
        }
        let mut sink = start_streaming_consumer(&cluster, &session).await;
        run(&session, &insert_and_delete("1")).await;
        assert_eq!(sink.take(1).await, ["1"]);
        drop(sink);
        run(&session, &insert_and_delete("2")).await;
        let remedies = "SELECT ARRAY(SELECT substring(w FROM 'SELECT .*')
            FROM postrider.adopted_warnings('outboxevent', true) AS w
            WHERE w LIKE '%the type of%')";
        let remedies: Vec<String> = query_value(&session, remedies).await;
        assert_eq!(remedies.len(), usize::from(has_list));
        run(&session, &remedies.concat()).await;
        let change = "ALTER TABLE app.outboxevent ALTER aggregateid TYPE text,
            ALTER payload TYPE varchar(9)";
        run(&session, &format!("{change}; {}", insert_and_delete("3"))).await;
        let mut sink = start_consumer(&cluster).await;
        assert_eq!(sink.take(2).await, ["2", "3"]);
        assert_eq!(sink.wal.counts().catch_ups, 0);
    }
}

/// Reads, and gets no event, until another process waits for a lock of this one.
async fn wait_until_blocked(sink: &mut TestConsumer, session: &Client, holder: i32) {
    let blocked = format!(
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE {holder} = ANY (pg_blocking_pids(pid)))"
    );
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while !query_value::<bool>(session, &blocked).await {
        assert!(tokio::time::Instant::now() < deadline, "nobody waits for process {holder}");
        sink.expect_no_events(Duration::from_millis(20)).await;
    }
}

async fn a_catch_up_that_meets_a_rewritten_table_starts_again(version: Version) {
    let (cluster, session) = adopt_table(version, COLUMNS).await;
    run(&session, &insert("1")).await;
    let begin = async |sql: &str| {
        let client = cluster.connect().await;
        let pid: i32 = query_value(&client, "SELECT pg_backend_pid()").await;
        run(&client, &format!("BEGIN; {sql}")).await;
        (client, pid)
    };
    // A new slot waits for two rounds of open transactions. Its snapshot leaves out the third.
    // The first opens before the consumer, which makes its slot at once.
    let write = "SELECT pg_current_xact_id()";
    let (mut open, pid) = begin(write).await;
    let mut sink = start_consumer(&cluster).await;
    wait_until_blocked(&mut sink, &session, pid).await;
    for sql in [write, "ALTER TABLE app.outboxevent ALTER payload TYPE varchar(9)"] {
        let (next, pid) = begin(sql).await;
        run(&std::mem::replace(&mut open, next), "COMMIT").await;
        wait_until_blocked(&mut sink, &session, pid).await;
    }
    run(&open, "COMMIT").await;
    assert_eq!(wait_for_error(&mut sink, &["the table was rewritten"]).await, [""; 0]);
    assert_eq!(sink.take(1).await, ["1"]);
}

async fn a_local_time_is_the_same_instant_from_the_log_and_from_the_table(version: Version) {
    let adopt = r#"ALTER TABLE app.outboxevent ADD created_at timestamp;
        SELECT postrider.adopt_table('app.outboxevent', '{"time_zone": "America/Los_Angeles"}',
            true)"#;
    let (cluster, session) = adopt_table(version, adopt).await;
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    // Around the hour that the clocks skip, and the one that they repeat.
    let rows = "INSERT INTO app.outboxevent (aggregatetype, aggregateid, type, payload, created_at)
        SELECT 't', 'k', 'T', '', day + n * interval '30 minutes'
        FROM unnest('{2026-03-08, 2026-11-01}'::timestamp[]) AS day, generate_series(0, 7) AS n";
    run(&session, rows).await;
    let expected = "SELECT array_agg((extract(epoch FROM created_at) * 1000)::bigint ORDER BY seq)
        FROM postrider.outboxevent";
    let expected: Vec<i64> = query_value(&session, expected).await;
    let records = read_records(&mut sink, 16).await;
    let found = records.iter().map(|record| record.appended_at.as_millis().cast_signed());
    assert_eq!(Vec::from_iter(found), expected);
    assert_eq!(expected[0], 1_772_956_800_000, "2026-03-08 08:00 UTC");
    assert_eq!(sink.wal.counts().catch_ups, 1, "only the one at the start");
}

async fn a_local_time_of_an_unknown_zone_is_not_used(version: Version) {
    let adopt = "ALTER TABLE app.outboxevent ADD created_at timestamp DEFAULT '2000-01-01';
        SET timezone = 'Asia/Tokyo'; SELECT postrider.adopt_table('app.outboxevent', '{}', true)";
    let (cluster, session) = adopt_table(version, adopt).await;
    let mut sink = start_streaming_consumer(&cluster, &session).await;
    let now = "SELECT floor(extract(epoch FROM now()) * 1000)::bigint";
    let before: i64 = query_value(&session, now).await;
    let row = "INSERT INTO app.outboxevent (aggregatetype, aggregateid, type, payload)
        VALUES ('t', 'k', 'T', '')";
    run(&session, row).await;
    let records = read_records(&mut sink, 1).await;
    assert!(records[0].appended_at.as_millis().cast_signed() >= before);
}

async fn a_catch_up_waits_while_row_security_hides_rows_of_the_own_outbox(version: Version) {
    let setup = "CREATE USER courier REPLICATION; SELECT postrider.grant_relay('courier');
        SELECT postrider.append('k', 't', 'T', 'hidden');
        ALTER TABLE postrider.outbox ENABLE ROW LEVEL SECURITY";
    let (cluster, session) = adopt_table(version, setup).await;
    open_wal(&cluster, "outbox").await.prepare().await.expect("a publication");
    let options = PostgresConfig::new(cluster.database.url_as("courier", None));
    let store = PostgresStore::open(options).await.expect("open");
    let wal = PostgresWal::new(store, WalConfig::new()).expect("options");
    let mut sink = TestConsumer::new(wal, "sink").await;
    assert_eq!(wait_for_error(&mut sink, &["DISABLE ROW LEVEL SECURITY"]).await, [""; 0]);
    run(&session, "ALTER TABLE postrider.outbox DISABLE ROW LEVEL SECURITY").await;
    assert_eq!(sink.take(1).await, ["hidden"]);
}
