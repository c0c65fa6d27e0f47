//! Restored databases: the feed goes on where it was, in a cluster whose transaction ids are
//! others.
//!
//! Invariant: what was committed before the dump is read once by every consumer, before or after;
//! what was read keeps its place for ever; what is appended there is no more lost than elsewhere.

use std::process::Command;
use std::time::Duration;

use postrider_servers::postgres::{Database, Options, Server, Version, shared};

use super::retention::{FeedPosition, Fixture, START, connect, insert, mutate, run, unchanged};

/// Uses up transaction ids, so that those of a fresh cluster are far below.
const USE_UP: &str = "DO $$ BEGIN
    FOR i IN 1..5000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";

fn launch(version: Version) -> Server {
    Options::new(version).setting("max_prepared_transactions = 10").launch().expect("a server")
}

/// Dumps a database and loads it into a fresh cluster.
async fn dump_and_restore(fixture: &Fixture) -> (Server, Fixture) {
    let version = fixture.database.version();
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("dump.sql");
    let mut dump = Command::new(version.find_program("pg_dump").expect("installed"));
    dump.arg("--file").arg(&file).arg(fixture.database.url());
    assert!(dump.status().expect("started").success());
    let server = launch(version);
    let database: Database = server.create_database().expect("a database");
    let mut load = Command::new(version.find_program("psql").expect("installed"));
    load.args(["--quiet", "--no-psqlrc", "--output=/dev/null", "--set=ON_ERROR_STOP=1"]);
    load.arg("--file").arg(&file).arg(database.url());
    assert!(load.status().expect("started").success());
    let session = connect(&database).await;
    (server, Fixture { database, session })
}

/// A feed with an open transaction at its last tick, and consumers at different places.
struct OriginalCluster {
    _server: Server,
    fixture: Fixture,
    /// Everything read so far, with its places.
    read: Vec<(FeedPosition, String)>,
    /// Within a tick.
    middle: FeedPosition,
    /// At the head.
    end: FeedPosition,
}

async fn create_original(version: Version, change: impl Fn(String) -> String) -> OriginalCluster {
    let server = launch(version);
    let fixture = Fixture::on_database(server.create_database().expect("a database"), change).await;
    run(&fixture.session, USE_UP).await;
    let a = fixture.new_session().await;
    let b = fixture.new_session().await;
    run(&a, "BEGIN").await;
    insert(&a, "late but read").await;
    for payload in ["1", "2", "3"] {
        insert(&fixture.session, payload).await;
    }
    fixture.tick().await;
    run(&b, "BEGIN").await;
    insert(&b, "late").await;
    run(&a, "COMMIT").await;
    insert(&fixture.session, "4").await;
    fixture.tick().await;
    let (read, end) = fixture.read(START, 100).await.expect("readable");
    let payloads: Vec<_> = read.iter().map(|(_, payload)| payload.as_str()).collect();
    assert_eq!(payloads, ["1", "2", "3", "late but read", "4"]);
    fixture.advance_both("end", end).await;
    fixture.advance_both("middle", read[1].0).await;
    // In no tick: committed after the last one, from before and after it.
    run(&b, "COMMIT").await;
    insert(&fixture.session, "5").await;
    let middle = read[1].0;
    OriginalCluster { _server: server, fixture, read, middle, end }
}

fn payloads(records: &[(FeedPosition, String)]) -> Vec<&str> {
    records.iter().map(|(_, payload)| payload.as_str()).collect()
}

#[tokio::test]
async fn a_restored_feed_goes_on_from_the_old_places() {
    for version in Version::ALL {
        let origin = create_original(version, unchanged).await;
        let (_server, fixture) = dump_and_restore(&origin.fixture).await;
        let system = "pg_control_system()";
        let lower = "pg_current_xact_id()::text::bigint";
        let sql = format!("SELECT system_identifier FROM {system}");
        assert_ne!(origin.fixture.query_number(&sql).await, fixture.query_number(&sql).await);
        let sql = format!("SELECT {lower}");
        assert!(
            fixture.query_number(&sql).await < origin.fixture.query_number(&sql).await,
            "ids begin anew"
        );
        // Appended before anything is read there, one of them by a transaction that stays open.
        insert(&fixture.session, "6").await;
        let open = fixture.new_session().await;
        run(&open, "BEGIN").await;
        insert(&open, "7").await;
        let refused = fixture.session.batch_execute("SELECT postrider.outbox_tick(0)").await;
        let code = refused.expect_err("a writer is open").code().map(|code| code.code().to_owned());
        assert_eq!(code.as_deref(), Some("55P03"), "to be tried again");
        assert_eq!(fixture.read(origin.end, 9).await.expect("readable"), (Vec::new(), origin.end));
        run(&open, "COMMIT").await;
        fixture.tick().await;

        let (after_end, end) = fixture.read(origin.end, 100).await.expect("an old place");
        assert_eq!(payloads(&after_end), ["late", "5", "6", "7"]);
        let (after_middle, _) = fixture.read(origin.middle, 100).await.expect("an old place");
        assert_eq!(after_middle[..3], origin.read[2..], "read places do not change");
        assert_eq!(after_middle[3..], after_end);
        let (replay, _) = fixture.read(START, 100).await.expect("readable");
        assert_eq!(replay[..5], origin.read);
        assert_eq!(replay[5..], after_end);
        // By pages of one, so that each place within the joint is read on from.
        let mut at = START;
        let mut one_by_one = Vec::new();
        while let (page, next) = fixture.read(at, 1).await.expect("readable")
            && next != at
        {
            one_by_one.extend(page);
            at = next;
        }
        assert_eq!(one_by_one, replay);
        check_feed_continues(&fixture, end).await;
    }
}

/// Returns whether a writer had to wait while the first tick in a cluster met an open transaction.
async fn does_a_writer_wait(version: Version, change: impl Fn(String) -> String) -> bool {
    let fixture = Fixture::on_database(shared(version).expect("a server"), change).await;
    let open = fixture.new_session().await;
    let writer = fixture.new_session().await;
    run(&fixture.session, "UPDATE postrider.outbox_tick SET system = 1").await;
    run(&open, "BEGIN").await;
    insert(&open, "open").await;
    // The lock that an insert takes, but without the wait.
    let sql = "BEGIN; LOCK TABLE postrider.outbox IN ROW EXCLUSIVE MODE NOWAIT; COMMIT";
    let write = async {
        while writer.batch_execute(sql).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let refused = tokio::select! {
        () = write => return true,
        tick = fixture.session.batch_execute("SELECT postrider.outbox_tick(0)") => tick,
    };
    let error = refused.expect_err("a writer is open");
    let message = error.as_db_error().expect("of the server").message();
    assert!(message.contains("pg_terminate_backend"), "{message}");
    run(&open, "COMMIT").await;
    let mut after = START;
    assert_eq!(fixture.read_all(&mut after).await, ["open"]);
    false
}

/// A transaction that begins during the tick's wait can still hold writers for one attempt. So can
/// a long `UPDATE` or `VACUUM`. An append that was rolled back to a savepoint counts as an open
/// writer until its transaction ends.
#[tokio::test]
#[ignore = "slow"]
async fn the_first_tick_holds_no_writer_behind_a_long_transaction() {
    for version in Version::ALL {
        assert!(!does_a_writer_wait(version, unchanged).await);
    }
    let at_once = |sql: String| {
        let sql = mutate(&sql, "EXIT WHEN writers IS NULL", "EXIT");
        mutate(&sql, "500ms", "60s")
    };
    assert!(does_a_writer_wait(Version::V15, at_once).await, "the test does not see a wait");
}

/// An open transaction of the new cluster is late like any other.
async fn check_feed_continues(fixture: &Fixture, mut after: FeedPosition) {
    let a = fixture.new_session().await;
    run(&a, "BEGIN").await;
    insert(&a, "late here").await;
    insert(&fixture.session, "early here").await;
    assert_eq!(fixture.read_all(&mut after).await, ["early here"]);
    run(&a, "COMMIT").await;
    assert_eq!(fixture.read_all(&mut after).await, ["late here"]);
    assert_eq!(fixture.read_all(&mut after).await, [""; 0]);
}

#[tokio::test]
async fn a_feed_is_restored_a_second_time() {
    let origin = create_original(Version::V15, unchanged).await;
    // Once read in between, once not.
    for ticked in [true, false] {
        let (_second, fixture) = dump_and_restore(&origin.fixture).await;
        insert(&fixture.session, "6").await;
        let mut read = Vec::new();
        let mut end = origin.end;
        let open = fixture.new_session().await;
        run(&open, "BEGIN").await;
        if ticked {
            fixture.tick().await;
            insert(&open, "late").await;
            insert(&fixture.session, "7").await;
            fixture.tick().await;
            (read, end) = fixture.read(origin.end, 100).await.expect("readable");
            assert_eq!(payloads(&read), ["late", "5", "6", "7"]);
        }
        run(&open, "COMMIT").await;
        run(&fixture.session, USE_UP).await;
        insert(&fixture.session, "8").await;
        let (_third, fixture) = dump_and_restore(&fixture).await;
        insert(&fixture.session, "9").await;
        fixture.tick().await;
        let (new, last) = fixture.read(end, 100).await.expect("an old place");
        let (whole, _) = fixture.read(origin.end, 100).await.expect("an older place");
        if ticked {
            assert_eq!(payloads(&new), ["late", "8", "9"])
        } else {
            assert_eq!(payloads(&new), ["late", "5", "6", "8", "9"])
        }
        assert_eq!(whole[..read.len()], read);
        assert_eq!(whole[read.len()..], new);
        check_feed_continues(&fixture, last).await;
    }
}

/// Pruned before anything is read: the ids of rows that are new there say nothing to old ticks.
async fn prune_before_reading(change: impl Fn(String) -> String) -> Vec<String> {
    let origin = create_original(Version::V15, change).await;
    let (_server, fixture) = dump_and_restore(&origin.fixture).await;
    fixture.advance_both("middle", origin.end).await;
    // A segment with rows of the new cluster alone.
    assert_eq!(fixture.prune_all().await, 0);
    insert(&fixture.session, "6").await;
    fixture.prune_all().await;
    let mut after = origin.end;
    let mut seen = fixture.read_all(&mut after).await;
    for consumer in ["middle", "end"] {
        fixture.advance_both(consumer, after).await;
    }
    insert(&fixture.session, "7").await;
    fixture.prune_all().await;
    fixture.prune_all().await;
    seen.extend(fixture.read_all(&mut after).await);
    for consumer in ["middle", "end"] {
        fixture.advance_both(consumer, after).await;
    }
    fixture.prune_all().await;
    fixture.prune_all().await;
    assert_eq!(fixture.count_rows().await, 0, "all of it goes in the end");
    seen
}

#[tokio::test]
async fn retention_waits_for_the_first_tick_in_the_new_cluster() {
    assert_eq!(prune_before_reading(unchanged).await, ["late", "5", "6", "7"]);
    let unaware = |sql: String| mutate(&sql, "max_seq > tick.seq_hi", "false");
    let seen = prune_before_reading(unaware).await;
    assert!(!seen.contains(&"6".to_owned()), "the schedule does not meet the hole: {seen:?}");
}
