//! A transaction may append for any number of keys, and still locks exactly those.

use futures_util::future::join_all;
use postrider_app::Outbox;
use postrider_servers::postgres::Version;
use rand::rngs::StdRng;
use rand::seq::index::sample;
use rand::{RngExt, SeedableRng};
use tokio_postgres::Client;

use crate::by_sql::expect_error;
use crate::support::{Fixture, event, on_both_versions, query_value, wait_for_lock_waiter};

on_both_versions! {
    two_loads_lock_their_own_keys_and_no_others
    a_load_waits_for_a_key_that_was_locked_before_it
    twenty_open_transactions_of_different_keys_never_wait
    #[ignore = "slow"]
    transactions_of_twenty_thousand_keys_never_wait
    shared_keys_are_stored_in_the_order_of_the_commits
    a_busy_key_leaves_no_row_versions_beside_a_load
    no_row_is_committed_and_a_leftover_row_stops_no_append
    an_old_snapshot_beside_a_load_fails_no_append
    repeated_keys_count_once
    a_timeout_names_no_waiter
    a_load_waits_for_a_key_that_was_locked_beside_it
    #[ignore = "slow"]
    every_way_of_appending_keeps_the_lock_table_small
}

const OWN_LOCKS: &str =
    "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()";

/// A hundred keys, up to three more whose hashes are short, sixteen reservations and the flag.
const SHARE: i64 = 120;

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

fn load(prefix: &str, keys: u32) -> String {
    format!(
        "SELECT count(postrider.append('{prefix}' || n, 't', 'T', ''))
        FROM generate_series(1, {keys}) AS n"
    )
}

fn append(key: &str, payload: &str) -> String {
    format!("SELECT postrider.append('{key}', 't', 'T', '{payload}')")
}

async fn run(client: &Client, sql: &str) {
    client.batch_execute(sql).await.expect(sql);
}

async fn list_payloads(client: &Client, key: &str) -> String {
    let sql = format!(
        "SELECT string_agg(encode(payload, 'escape'), ',' ORDER BY seq) FROM postrider.outbox
        WHERE key = '{key}'"
    );
    query_value(client, &sql).await
}

async fn two_loads_lock_their_own_keys_and_no_others(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let [a, b, other] = [fixture.connect().await, fixture.connect().await, fixture.connect().await];
    for (client, prefix) in [(&a, "a"), (&b, "b")] {
        run(client, "SET lock_timeout = 50; BEGIN ISOLATION LEVEL SERIALIZABLE").await;
        run(client, &load(prefix, 1_200)).await;
        assert!(query_value::<i64>(client, OWN_LOCKS).await <= SHARE);
    }
    run(&other, &format!("SET lock_timeout = 50; {}", append("free", ""))).await;
    // The first key has an advisory lock, and the last one a row.
    for key in ["a1", "a1200"] {
        let in_batch = format!("SELECT postrider.outbox_lock_keys('{{free, {key}}}')");
        for sql in [append(key, ""), in_batch] {
            assert_eq!(expect_error(&other, &sql).await.0, "55P03", "{sql}");
            run(&b, "SAVEPOINT s").await;
            assert_eq!(expect_error(&b, &sql).await.0, "55P03", "{sql}");
            run(&b, "ROLLBACK TO s").await;
        }
    }
    run(&other, "SET lock_timeout = 0").await;
    let watch = fixture.connect().await;
    let last = append("a1200", "last");
    tokio::join!(run(&other, &last), async {
        wait_for_lock_waiter(&watch).await;
        // The holder locks the row again while the other one waits for it.
        run(&a, &format!("{}; {}; COMMIT", load("c", 300), append("a1200", "again"))).await;
    });
    run(&b, "COMMIT").await;
    assert_eq!(list_payloads(&watch, "a1200").await, ",again,last");
    for client in [&a, &b, &other] {
        assert_eq!(query_value::<i64>(client, OWN_LOCKS).await, 0);
    }
}

async fn a_load_waits_for_a_key_that_was_locked_before_it(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let [early, bulk, watch] =
        [fixture.connect().await, fixture.connect().await, fixture.connect().await];
    run(&early, &format!("BEGIN; {}", append("a1200", "1"))).await;
    let all = load("a", 1_200);
    tokio::join!(run(&bulk, &all), async {
        wait_for_lock_waiter(&watch).await;
        run(&early, &format!("{}; COMMIT", append("a1200", "2"))).await;
    });
    assert_eq!(list_payloads(&watch, "a1200").await, "1,2,");
}

fn append_batch(keys: &[String], payload: &str) -> String {
    format!(
        "SELECT postrider.outbox_append_many(json_agg(json_build_object('key', k, 'topic', 't',
            'type', 'T', 'base64', encode('{payload}', 'base64')))::text)
        FROM unnest('{{{}}}'::text[]) AS k",
        keys.join(",")
    )
}

/// All transactions stay open until each has appended, so any wait for a lock fails.
async fn append_side_by_side(version: Version, most_keys: u32) {
    let fixture = Fixture::new(version, 1).await;
    let mut rng = StdRng::seed_from_u64(1);
    let mut sizes = vec![1, 1, most_keys, most_keys];
    sizes.resize_with(20, || f64::from(most_keys).powf(rng.random()) as u32);
    let write = async |(writer, &size): (usize, &u32)| {
        let client = fixture.connect().await;
        let keys = Vec::from_iter((0..size).map(|n| format!("{writer}-{n}")));
        let sql = if writer % 2 == 0 { load(&keys[0], size) } else { append_batch(&keys, "") };
        run(&client, &format!("SET lock_timeout = '20s'; BEGIN; {sql}")).await;
        assert!(query_value::<i64>(&client, OWN_LOCKS).await <= SHARE, "{size} keys");
        client
    };
    let clients = join_all(sizes.iter().enumerate().map(write)).await;
    join_all(clients.iter().map(|client| run(client, "COMMIT"))).await;
    let count: i64 = query_value(&clients[0], "SELECT count(*) FROM postrider.outbox").await;
    assert_eq!(count, i64::from(sizes.iter().sum::<u32>()));
}

async fn twenty_open_transactions_of_different_keys_never_wait(version: Version) {
    append_side_by_side(version, 1_200).await;
}

async fn transactions_of_twenty_thousand_keys_never_wait(version: Version) {
    append_side_by_side(version, 20_000).await;
}

/// A transaction draws its turn while it holds its keys, so their turns are in commit order.
async fn shared_keys_are_stored_in_the_order_of_the_commits(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let watch = fixture.connect().await;
    run(&watch, "CREATE TABLE turn (number serial, name text)").await;
    // The first append reads the outbox to check its sequence, so under SERIALIZABLE it can fail.
    run(&watch, &append("first", "")).await;
    let write = async |writer: u64| {
        let mut rng = StdRng::seed_from_u64(writer);
        let client = fixture.connect().await;
        for round in 0..15 {
            let size = [1, 1, 3, 17, 100, 110][rng.random_range(0..6)];
            let keys = Vec::from_iter(sample(&mut rng, 600, size).iter().map(|n| n.to_string()));
            let name = format!("{writer}-{round}");
            let level = LEVELS[rng.random_range(0..3)];
            let batch = append_batch(&keys, &name);
            // The second batch locks each key again, while others may wait for it.
            run(&client, &format!("BEGIN ISOLATION LEVEL {level}; {batch}; {batch}")).await;
            let pause = rng.random_range(0.0..0.004);
            let turn = format!("INSERT INTO turn (name) VALUES ('{name}')");
            run(&client, &format!("SELECT pg_sleep({pause}); {turn}; COMMIT")).await;
        }
    };
    join_all((0..20).map(write)).await;
    let swapped = "SELECT count(*) FROM (SELECT t.number,
            lag(t.number) OVER (PARTITION BY o.key ORDER BY o.seq) AS before
        FROM postrider.outbox AS o JOIN turn AS t ON t.name = encode(o.payload, 'escape')) AS e
        WHERE e.before > e.number";
    assert_eq!(query_value::<i64>(&watch, swapped).await, 0);
    assert_eq!(query_value::<i64>(&watch, "SELECT count(*) FROM turn").await, 300);
}

/// Each row version that the load's snapshot keeps would make the key's next append slower.
async fn a_busy_key_leaves_no_row_versions_beside_a_load(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let [bulk, busy] = [fixture.connect().await, fixture.connect().await];
    run(&bulk, &format!("BEGIN; {}", load("a", 110))).await;
    let repeat = "DO $$ BEGIN FOR i IN 1..200 LOOP
        PERFORM postrider.append('busy', 't', 'T', ''); COMMIT; END LOOP; END $$";
    // A page has room for 226 rows.
    for _ in 0..5 {
        run(&busy, repeat).await;
        run(&busy, "VACUUM (INDEX_CLEANUP ON) postrider.key_lock").await;
    }
    let size: i64 = query_value(&busy, "SELECT pg_relation_size('postrider.key_lock')").await;
    assert_eq!(size, 8_192);
}

async fn no_row_is_committed_and_a_leftover_row_stops_no_append(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let [bulk, other] = [fixture.connect().await, fixture.connect().await];
    let count = "SELECT count(*) FROM postrider.key_lock";
    run(&bulk, &format!("BEGIN; {}", load("a", 110))).await;
    let old_rows = "INSERT INTO postrider.key_lock
        SELECT DISTINCT hashtextextended('b' || n, classid::integer)
        FROM generate_series(1, 3) AS n, pg_locks JOIN pg_database AS d ON d.oid = database
        WHERE locktype = 'advisory' AND objsubid = 2 AND d.datname = current_database()";
    run(&other, old_rows).await;
    run(&other, &append("b1", "")).await;
    run(&bulk, &format!("{}; COMMIT", append("b2", ""))).await;
    assert_eq!(query_value::<i64>(&other, count).await, 1);
}

async fn an_old_snapshot_beside_a_load_fails_no_append(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let [bulk, early, late] =
        [fixture.connect().await, fixture.connect().await, fixture.connect().await];
    run(&bulk, &format!("BEGIN; {}", load("a", 110))).await;
    for level in LEVELS {
        run(&early, &format!("BEGIN ISOLATION LEVEL {level}; SELECT")).await;
        run(&late, &format!("BEGIN ISOLATION LEVEL {level}; {}; COMMIT", load(level, 150))).await;
        run(&early, &format!("{}; COMMIT", load(level, 150))).await;
    }
    assert_eq!(query_value::<i64>(&late, "SELECT count(*) FROM postrider.outbox").await, 900);
}

async fn repeated_keys_count_once(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let batch = append_batch(&Vec::from_iter((1..=100).map(|n| format!("a{n}"))), "");
    run(&client, &format!("BEGIN; {0}; {batch}; {0}; {batch}", load("a", 100))).await;
    assert_eq!(query_value::<i64>(&client, OWN_LOCKS).await, 100);
    let batch = append_batch(&Vec::from_iter((1..=500).map(|n| format!("b{n}"))), "");
    run(&client, &format!("{0}; {batch}; {0}; {batch}", load("b", 400))).await;
    let entries = "SELECT pg_stat_get_xact_tuples_inserted('postrider.key_lock'::regclass)";
    assert_eq!(query_value::<i64>(&client, entries).await, 500);
}

async fn a_timeout_names_no_waiter(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let [bulk, first, second] =
        [fixture.connect().await, fixture.connect().await, fixture.connect().await];
    run(&bulk, &format!("BEGIN; {}", load("a", 120))).await;
    run(&second, "SET lock_timeout = 200").await;
    let holder: i32 = query_value(&bulk, "SELECT pg_backend_pid()").await;
    let (_, text) = expect_error(&second, &append("a1", "")).await;
    assert!(text.contains(&format!("pg_terminate_backend({holder})")), "{text}");
    let last = append("a120", "");
    let nobody = "the key of the event is locked by another transaction [append.locked]";
    assert!(expect_error(&second, &last).await.1.contains(nobody));
    tokio::join!(run(&first, &last), async {
        wait_for_lock_waiter(&second).await;
        assert!(expect_error(&second, &last).await.1.contains(nobody));
        run(&bulk, "COMMIT").await;
    });
}

async fn a_load_waits_for_a_key_that_was_locked_beside_it(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let [small, bulk, watch] =
        [fixture.connect().await, fixture.connect().await, fixture.connect().await];
    run(&bulk, &format!("BEGIN; {}", load("a", 110))).await;
    run(&small, &format!("BEGIN; {}", append("b0", "1"))).await;
    let last = format!("{}; COMMIT", append("b0", "4"));
    tokio::join!(run(&bulk, &last), async {
        wait_for_lock_waiter(&watch).await;
        // The holder becomes a load too, and locks its key again in both ways.
        let batch = append_batch(&Vec::from_iter((0..20).map(|n| format!("b{n}"))), "3");
        run(&small, &format!("{}; {}; {batch}; COMMIT", load("c", 400), append("b0", "2"))).await;
    });
    assert_eq!(list_payloads(&watch, "b0").await, "1,2,3,4");
}

async fn every_way_of_appending_keeps_the_lock_table_small(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut client = fixture.connect().await;
    let table = "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE t0 PARTITION OF t DEFAULT; SELECT postrider.setup_feed('t')";
    run(&client, table).await;
    let after_lock_all = format!("SELECT postrider.outbox_lock_all(); {}", load("a", 2_000));
    for (sql, most) in
        [("INSERT INTO t SELECT generate_series(1, 2000)", SHARE), (&after_lock_all, 0)]
    {
        run(&client, &format!("BEGIN; {sql}")).await;
        assert!(query_value::<i64>(&client, OWN_LOCKS).await <= most, "{sql}");
        run(&client, "COMMIT").await;
    }
    for size in [1, 400] {
        let tx = client.transaction().await.expect("begin");
        let events = Vec::from_iter((0..2_000).map(|n| event(&format!("k{n}"), "x")));
        for part in events.chunks(size) {
            Outbox::new().append(&tx, part).await.expect("append");
        }
        assert!(query_value::<i64>(tx.client(), OWN_LOCKS).await <= SHARE, "calls of {size}");
        tx.commit().await.expect("commit");
    }
    assert_eq!(query_value::<i64>(&client, "SELECT count(*) FROM postrider.outbox").await, 8_000);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn one_statement_appends_for_100_000_keys() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let count: i64 = query_value(&fixture.connect().await, &load("k", 100_000)).await;
    assert_eq!(count, 100_000);
}
