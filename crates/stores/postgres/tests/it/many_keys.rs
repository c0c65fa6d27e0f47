//! A transaction may append for any number of keys, and still locks exactly those.

use postrider_servers::postgres::Version;
use postrider_store_postgres::Outbox;
use tokio_postgres::Client;

use crate::by_sql::expect_error;
use crate::support::{Fixture, event, on_both_versions, query_value, wait_for_lock_waiter};

on_both_versions! {
    two_loads_lock_their_own_keys_and_no_others
    a_load_waits_for_a_key_that_was_locked_before_it
    #[ignore = "slow"]
    every_way_of_appending_keeps_the_lock_table_small
}

const OWN_LOCKS: &str =
    "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()";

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
        assert!(query_value::<i64>(client, OWN_LOCKS).await < 1_100);
    }
    run(&other, &format!("SET lock_timeout = 50; {}", append("free", ""))).await;
    // The first key has an advisory lock, and the last one an entry in the index.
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
        // So many keys later, the holder takes the entry again while the other one waits for it.
        run(&a, &format!("{}; {}; COMMIT", load("c", 300), append("a1200", "again"))).await;
    });
    run(&b, "COMMIT").await;
    assert_eq!(list_payloads(&watch, "a1200").await, ",again,last");
    assert_eq!(query_value::<i64>(&watch, "SELECT count(*) FROM postrider.key_lock").await, 0);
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

async fn every_way_of_appending_keeps_the_lock_table_small(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut client = fixture.connect().await;
    let table = "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE t0 PARTITION OF t DEFAULT; SELECT postrider.setup_feed('t')";
    run(&client, table).await;
    let after_lock_all = format!("SELECT postrider.outbox_lock_all(); {}", load("a", 2_000));
    for (sql, most) in
        [("INSERT INTO t SELECT generate_series(1, 2000)", 1_100), (&after_lock_all, 0)]
    {
        run(&client, &format!("BEGIN; {sql}")).await;
        assert!(query_value::<i64>(&client, OWN_LOCKS).await <= most, "{sql}");
        run(&client, "COMMIT").await;
    }
    for size in [1, 400] {
        let tx = client.transaction().await.expect("begin");
        let events = Vec::from_iter((0..2_000).map(|n| event(&format!("k{n}"), "x")));
        for part in events.chunks(size) {
            Outbox::default().append(&tx, part).await.expect("append");
        }
        assert!(query_value::<i64>(tx.client(), OWN_LOCKS).await < 1_300, "calls of {size}");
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
