//! Each part of the algorithm that makes a tick, shown by the events that are lost without it.
//!
//! Invariant: every committed event is read once. A schedule must also lose an event when the part
//! is removed; otherwise it proves nothing, and fails.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::{Database, Options, Server, Version, shared};
use postrider_store_postgres::{PostgresConfig, PostgresStore, SchemaOnOpen, schema_sql};
use tokio_postgres::{Client, NoTls};

use crate::support::wait_until_true;

/// A fresh outbox of one partition whose SQL was changed.
struct Fixture {
    database: Database,
    store: PostgresStore,
    /// Kept for its life: transactions of other databases would blur the snapshots.
    _server: Option<Server>,
}

/// Replaces a part of the SQL that must be there.
fn mutate(sql: &str, part: &str, by: &str) -> String {
    assert!(sql.contains(part), "the SQL has no {part:?} any more; correct the mutation");
    sql.replace(part, by)
}

/// Turns off the audit, which would report the loss that a test wants to see.
fn remove_audit(sql: &str) -> String {
    mutate(sql, "last_row.xid > previous.own", "false")
}

impl Fixture {
    async fn new(version: Version, change: impl Fn(String) -> String) -> Self {
        Self::on_database(shared(version).expect("a server"), None, change).await
    }

    /// On a server that runs nothing else.
    async fn on_private_server(version: Version, change: impl Fn(String) -> String) -> Self {
        let server = Options::new(version).setting("autovacuum = off").launch().expect("a server");
        Self::on_database(server.create_database().expect("a database"), Some(server), change).await
    }

    async fn on_database(
        database: Database,
        server: Option<Server>,
        change: impl Fn(String) -> String,
    ) -> Self {
        let options = PostgresConfig::new(database.url()).partitions(1);
        let (client, connection) =
            tokio_postgres::connect(&database.url(), NoTls).await.expect("connect");
        tokio::spawn(connection);
        run(&client, &change(schema_sql(&options))).await;
        let options = options.on_open(SchemaOnOpen::Require).tick_interval(Duration::ZERO);
        let store = PostgresStore::open(options).await.expect("open");
        Self { database, store, _server: server }
    }

    async fn connect(&self) -> Client {
        let (client, connection) =
            tokio_postgres::connect(&self.database.url(), NoTls).await.expect("connect");
        tokio::spawn(connection);
        client
    }

    /// The payloads of all that is new after `after`, which moves on.
    async fn read(&self, after: &mut Position) -> Vec<String> {
        let limit = BatchLimit { records: 100, bytes: 1 << 20 };
        let partition = PartitionId::numbered(0, 1);
        let page = Feed::read(&self.store, &partition, after, limit).await.expect("read");
        *after = page.position;
        let payload = |entry: &Entry| match entry {
            Entry::Record(record) => String::from_utf8_lossy(record.event.payload()).into_owned(),
            Entry::Malformed(malformed) => panic!("unreadable: {malformed:?}"),
        };
        page.entries.iter().map(payload).collect()
    }
}

async fn insert(session: &Client, payload: &str) {
    let sql = format!(
        "INSERT INTO postrider.outbox (key, topic, type, payload) \
         VALUES ('k', 't', 'T', '{payload}')"
    );
    session.batch_execute(&sql).await.expect("insert");
}

async fn run(session: &Client, sql: &str) {
    let done = session.batch_execute(sql).await;
    done.unwrap_or_else(|error| panic!("{error:?} of {:.100}", sql.trim()));
}

fn unchanged(sql: String) -> String {
    sql
}

/// A transaction that is open at a tick, with an id that is neither in the snapshot's list nor
/// below its end, because nothing with a larger id has completed.
async fn commit_beyond_snapshot(fixture: &Fixture) -> Vec<String> {
    let a = fixture.connect().await;
    let mut after = Position::START;
    run(&a, "BEGIN").await;
    insert(&a, "late").await;
    let mut seen = fixture.read(&mut after).await;
    run(&a, "COMMIT").await;
    seen.extend(fixture.read(&mut after).await);
    seen
}

#[tokio::test]
async fn a_transaction_beyond_the_snapshots_end_is_read_once_it_commits() {
    for version in Version::ALL {
        let fixture = Fixture::on_private_server(version, unchanged).await;
        assert_eq!(commit_beyond_snapshot(&fixture).await, ["late"]);
    }
}

#[tokio::test]
async fn without_the_second_half_of_late_it_is_lost() {
    let fixture = Fixture::on_private_server(Version::V15, |sql| {
        mutate(&sql, "previous.own::text::bigint - 1) AS x", "0) AS x")
    })
    .await;
    // Something later, so that a tick comes at all.
    let a = fixture.connect().await;
    let mut after = Position::START;
    run(&a, "BEGIN").await;
    insert(&a, "late").await;
    let mut seen = fixture.read(&mut after).await;
    run(&a, "COMMIT").await;
    insert(&a, "next").await;
    seen.extend(fixture.read(&mut after).await);
    assert_eq!(seen, ["next"], "the schedule does not meet the hole");
}

/// A transaction that is open at a tick, with a smaller id than one that has completed.
#[tokio::test]
async fn a_transaction_in_the_snapshots_list_is_read_once_it_commits() {
    let lost =
        |sql: String| mutate(&sql, "WHERE (o.xid, o.seq) > (e.x, late_after)", "WHERE false");
    for (change, expected) in [
        (&unchanged as &dyn Fn(String) -> String, &["early", "late", "next"][..]),
        (&lost, &["early", "next"]),
    ] {
        let fixture = Fixture::new(Version::V15, change).await;
        let a = fixture.connect().await;
        let b = fixture.connect().await;
        let mut after = Position::START;
        run(&a, "BEGIN").await;
        insert(&a, "late").await;
        insert(&b, "early").await;
        let mut seen = fixture.read(&mut after).await;
        assert_eq!(seen, ["early"], "nobody waits for an open transaction");
        run(&a, "COMMIT").await;
        insert(&b, "next").await;
        seen.extend(fixture.read(&mut after).await);
        assert_eq!(seen, expected);
    }
}

/// Where a tick stops until the test lets it go on.
const PAUSE: &str = "PERFORM pg_advisory_lock_shared(4711);
    PERFORM pg_advisory_unlock_shared(4711);\n    ";
const NO_GUARD: &str = "IF pg_current_xact_id_if_assigned() IS NOT NULL AND false THEN
        RAISE EXCEPTION 'internal error: tick got a transaction id before its snapshot";
const GUARD: &str = "IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION 'internal error: tick got a transaction id before its snapshot";

/// Lets a tick stop in its middle, does something, lets it go on, does something else, reads on.
async fn run_around_paused_tick(
    fixture: &Fixture,
    meanwhile: &[&str],
    afterwards: &[&str],
) -> Vec<String> {
    let gate = fixture.connect().await;
    let a = fixture.connect().await;
    // Something that makes a tick due.
    insert(&a, "first").await;
    run(&gate, "SELECT pg_advisory_lock(4711)").await;
    let store = fixture.store.clone();
    let partition = PartitionId::numbered(0, 1);
    let reading = tokio::spawn(async move {
        let limit = BatchLimit { records: 100, bytes: 1 << 20 };
        Feed::read(&store, &partition, &Position::START, limit).await.expect("read")
    });
    let waits = "SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    wait_until_true(&gate, waits).await;
    for sql in meanwhile {
        run(&a, sql).await;
    }
    run(&gate, "SELECT pg_advisory_unlock(4711)").await;
    let page = reading.await.expect("the reader ends");
    let mut after = page.position;
    let mut seen: Vec<String> = page.entries.iter().map(payload).collect();
    for sql in afterwards {
        run(&a, sql).await;
    }
    seen.extend(fixture.read(&mut after).await);
    seen
}

fn payload(entry: &Entry) -> String {
    match entry {
        Entry::Record(record) => String::from_utf8_lossy(record.event.payload()).into_owned(),
        Entry::Malformed(malformed) => panic!("unreadable: {malformed:?}"),
    }
}

const INSERT: &str = "INSERT INTO postrider.outbox (key, topic, type, payload)
    VALUES ('k', 't', 'T', 'slow')";
const NEXT: &str = "INSERT INTO postrider.outbox (key, topic, type, payload)
    VALUES ('k', 't', 'T', 'next')";

/// The tick stops before it reads the sequence; a transaction begins and draws a number; the tick
/// goes on; the transaction commits.
#[tokio::test]
async fn an_id_drawn_before_the_sequence_was_read_loses_what_began_in_between() {
    let read = "seq_lo := coalesce(";
    let paused = |sql: String| mutate(&sql, read, &format!("{PAUSE}{read}"));
    let early_own = |sql: String| {
        let sql = mutate(&remove_audit(&sql), GUARD, NO_GUARD);
        mutate(&sql, read, &format!("PERFORM pg_current_xact_id();\n    {PAUSE}{read}"))
    };
    let meanwhile = ["BEGIN", INSERT];
    let afterwards = ["COMMIT", NEXT];
    let fixture = Fixture::on_private_server(Version::V15, paused).await;
    let seen = run_around_paused_tick(&fixture, &meanwhile, &afterwards).await;
    assert_eq!(seen, ["first", "slow", "next"]);
    let fixture = Fixture::on_private_server(Version::V15, early_own).await;
    let seen = run_around_paused_tick(&fixture, &meanwhile, &afterwards).await;
    assert_eq!(seen, ["first", "next"], "the schedule does not meet the hole");
}

/// A guard in the tick's own function refuses an id that was drawn too early.
#[tokio::test]
async fn a_tick_with_an_id_before_its_cut_is_refused() {
    let read = "seq_lo := coalesce(";
    let early =
        |sql: String| mutate(&sql, read, &format!("PERFORM pg_current_xact_id();\n    {read}"));
    let fixture = Fixture::new(Version::V15, early).await;
    insert(&fixture.connect().await, "x").await;
    let error = fixture.database.psql("SELECT postrider.outbox_tick()").expect_err("refused");
    assert!(error.to_string().contains("before its snapshot"), "{error}");
}

/// The tick stops between its last look at the sequence and its snapshot; a row is drawn and
/// committed in between.
#[tokio::test]
async fn a_sequence_read_before_the_snapshot_alone_loses_what_came_in_between() {
    let snap = "snap := pg_current_snapshot();\n    seq_hi := coalesce(pg_sequence_last_value(";
    let in_between = |sql: String| mutate(&sql, snap, &format!("{PAUSE}{snap}"));
    let too_early = |sql: String| {
        let sql = mutate(&sql, snap, &format!("{PAUSE}{snap}"));
        // The next tick would take the row for a copied one, and save it.
        let sql = mutate(&sql, "(previous, is_idle)", "(previous, false)");
        let hi = "INSERT INTO \"postrider\".\"outbox_tick\" AS t";
        mutate(&sql, hi, &format!("seq_hi := seq_lo;\n    {hi}"))
    };
    let fixture = Fixture::new(Version::V15, in_between).await;
    let seen = run_around_paused_tick(&fixture, &[INSERT], &[NEXT]).await;
    assert_eq!(seen, ["first", "slow", "next"]);
    let fixture = Fixture::new(Version::V15, too_early).await;
    let seen = run_around_paused_tick(&fixture, &[INSERT], &[NEXT]).await;
    assert_eq!(seen, ["first", "next"], "the schedule does not meet the hole");
}

/// Makes the drawing of a transaction id slow: it waits for the gate first.
const SLOW_ID: &str = "
    CREATE FUNCTION postrider.slow_id() RETURNS xid8 LANGUAGE plpgsql AS $x$ BEGIN
        PERFORM pg_advisory_lock_shared(4711);
        PERFORM pg_advisory_unlock_shared(4711);
        RETURN pg_current_xact_id();
    END $x$;
    ALTER TABLE postrider.outbox ALTER COLUMN xid SET DEFAULT postrider.slow_id();";

/// An insert stops where it draws its transaction id; a tick is made; the insert goes on.
async fn run_around_slow_id(fixture: &Fixture) -> Vec<String> {
    let gate = fixture.connect().await;
    let a = Arc::new(fixture.connect().await);
    let b = fixture.connect().await;
    insert(&b, "first").await;
    run(&gate, "SELECT pg_advisory_lock(4711)").await;
    let slow = Arc::clone(&a);
    let inserting = tokio::spawn(async move { run(&slow, INSERT).await });
    let waits = "SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    wait_until_true(&gate, waits).await;
    let mut after = Position::START;
    let mut seen = fixture.read(&mut after).await;
    run(&gate, "SELECT pg_advisory_unlock(4711)").await;
    inserting.await.expect("the insert ends");
    run(&b, NEXT).await;
    seen.extend(fixture.read(&mut after).await);
    seen
}

/// Defaults are evaluated in the order of the columns, on every server version.
#[tokio::test]
async fn a_number_drawn_before_the_transaction_id_is_lost() {
    let swapped = |sql: String| {
        let xid = "    xid          xid8        NOT NULL DEFAULT pg_current_xact_id(),\n";
        let sql = mutate(&remove_audit(&sql), &format!("{xid}    segment"), "    segment");
        let place = "    created_at   timestamptz NOT NULL DEFAULT clock_timestamp(),\n    id   ";
        mutate(&sql, place, &format!("{xid}{place}"))
    };
    for version in Version::ALL {
        let fixture = Fixture::on_private_server(version, |sql| sql).await;
        fixture.database.psql(SLOW_ID).expect("slow ids: the first insert waits for nobody");
        let seen = run_around_slow_id(&fixture).await;
        assert_eq!(seen, ["first", "slow", "next"], "{version:?}");
    }
    let fixture = Fixture::on_private_server(Version::V15, swapped).await;
    fixture.database.psql(SLOW_ID).expect("slow ids");
    let seen = run_around_slow_id(&fixture).await;
    assert_eq!(seen, ["first", "next"], "the schedule does not meet the hole");
}

/// A sequence with a cache hands numbers to sessions ahead of their transactions.
#[tokio::test]
async fn a_sequence_with_a_cache_loses_events_and_is_refused() {
    for (cache, expected) in [(1, &["a1", "b1", "a2", "next"][..]), (32, &["a1", "b1"])] {
        let fixture = Fixture::new(Version::V15, unchanged).await;
        let cached = format!("ALTER SEQUENCE postrider.outbox_seq CACHE {cache}");
        fixture.database.psql(&cached).expect("alter");
        let a = fixture.connect().await;
        let b = fixture.connect().await;
        let mut after = Position::START;
        insert(&a, "a1").await;
        insert(&b, "b1").await;
        let mut seen = fixture.read(&mut after).await;
        insert(&a, "a2").await;
        insert(&b, "next").await;
        seen.extend(fixture.read(&mut after).await);
        assert_eq!(seen, expected);
        let again = PostgresConfig::new(fixture.database.url());
        let opened = PostgresStore::open(again).await;
        if cache > 1 {
            let error = opened.expect_err("refused").to_string();
            assert!(error.contains("CACHE 32") && error.contains("ALTER SEQUENCE"), "{error}");
        } else {
            opened.expect("a sequence without a cache is fine");
        }
    }
}

/// A transaction that drew numbers and rolled back leaves nothing, neither does a savepoint.
#[tokio::test]
async fn what_was_rolled_back_is_never_read_and_the_rest_of_its_transaction_is() {
    let fixture = Fixture::new(Version::V18, unchanged).await;
    let a = fixture.connect().await;
    let mut after = Position::START;
    run(&a, "BEGIN").await;
    insert(&a, "kept 1").await;
    run(&a, "SAVEPOINT s").await;
    insert(&a, "undone").await;
    run(&a, "ROLLBACK TO s").await;
    insert(&a, "kept 2").await;
    let mut seen = fixture.read(&mut after).await;
    run(&a, "COMMIT; BEGIN").await;
    insert(&a, "never").await;
    run(&a, "ROLLBACK").await;
    seen.extend(fixture.read(&mut after).await);
    assert_eq!(seen, ["kept 1", "kept 2"]);
}

/// A prepared transaction stays open over the end of its session and over a restart of the server.
#[tokio::test]
async fn a_prepared_transaction_is_read_once_it_commits() {
    for version in Version::ALL {
        let fixture = Fixture::on_private_server(version, unchanged).await;
        let a = fixture.connect().await;
        let b = fixture.connect().await;
        let mut after = Position::START;
        run(&a, "BEGIN").await;
        insert(&a, "prepared").await;
        run(&a, "PREPARE TRANSACTION 'p'").await;
        insert(&b, "other").await;
        let mut seen = fixture.read(&mut after).await;
        assert_eq!(seen, ["other"]);
        let server = fixture._server.as_ref().expect("a server of its own");
        server.restart(postrider_servers::postgres::Shutdown::Fast).expect("restart");
        let b = fixture.connect().await;
        run(&b, "COMMIT PREPARED 'p'").await;
        // The pool's connections are gone; a reader tries again.
        let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
        loop {
            let limit = BatchLimit { records: 100, bytes: 1 << 20 };
            match Feed::read(&fixture.store, &PartitionId::numbered(0, 1), &after, limit).await {
                Ok(page) => {
                    seen.extend(page.entries.iter().map(payload));
                    break;
                }
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
                    assert!(tokio::time::Instant::now() < deadline, "{error}");
                }
            }
        }
        assert_eq!(seen, ["other", "prepared"]);
    }
}

/// A dump loaded into a cluster that has not come to its transaction ids yet, as after a restore of
/// the cluster's own older backup: the same system, ticks of a later time.
#[tokio::test]
async fn ticks_of_a_later_time_than_the_cluster_are_settled_anew() {
    let blind =
        |sql: String| mutate(&sql, "\"postrider\".\"outbox_copied\"(previous, is_idle)", "false");
    for (change, expected) in
        [(&unchanged as &dyn Fn(String) -> String, &["b", "c"][..]), (&blind, &["c"])]
    {
        let fixture = Fixture::new(Version::V15, change).await;
        let a = fixture.connect().await;
        let mut after = Position::START;
        insert(&a, "a").await;
        assert_eq!(fixture.read(&mut after).await, ["a"]);
        let later = "UPDATE postrider.outbox_tick SET own = '900000000000',
            snap = '900000000000:900000000000:' WHERE seq_hi > 0";
        fixture.database.psql(later).expect("update");
        insert(&a, "b").await;
        let mut seen = fixture.read(&mut after).await;
        insert(&a, "c").await;
        seen.extend(fixture.read(&mut after).await);
        assert_eq!(seen, expected);
    }
}

/// What will be read counts as pending, also of a transaction beyond the end of the checkpoint's
/// own snapshot.
#[tokio::test]
async fn a_late_row_behind_a_checkpoint_is_pending_once_it_commits() {
    let fixture = Fixture::on_private_server(Version::V15, unchanged).await;
    let a = fixture.connect().await;
    let mut after = Position::START;
    run(&a, "BEGIN").await;
    insert(&a, "late").await;
    assert!(fixture.read(&mut after).await.is_empty());
    let partition = PartitionId::numbered(0, 1);
    let group = GroupName::new("group").expect("valid");
    let me = ConsumerName::new("me").expect("valid");
    let relay = RelayId::new("r").expect("valid");
    let acquired = fixture.store.acquire(&group, &partition, &relay, Duration::from_secs(60)).await;
    let Acquired::Held(lease) = acquired.expect("the store answers") else {
        panic!("nobody else asked for the lease");
    };
    fixture.store.advance(&lease, &me, &after, Tally::default()).await.expect("moved");
    let pending = async || fixture.store.progress().await.expect("progress")[0].pending;
    assert_eq!(pending().await, 0);
    run(&a, "COMMIT").await;
    assert_eq!(pending().await, 1);
    assert_eq!(fixture.read(&mut after).await, ["late"]);
}
