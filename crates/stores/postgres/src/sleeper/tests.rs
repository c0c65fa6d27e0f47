//! These tests have no reader that polls, so only a notification can end a sleep.

use postrider_servers::pgbouncer::PgBouncer;
use postrider_servers::postgres::{Options, Server, Version};
use postrider_servers::wait::{DEADLINE, Wait};

use super::*;
use crate::PostgresConfig;

const APPENDS: [&str; 6] = [
    "SELECT postrider.append('k', 't', 'T', '')",
    "SELECT postrider.outbox_append_one(postrider.uuid7(), false, 'k', 't', 'T', 'a/b', NULL, '',
        'fail')",
    "SELECT postrider.outbox_append_all(NULL, NULL, '{k}', '{t}', '{T}', NULL, NULL, '{x}')",
    "SELECT postrider.append_at(now(), 'k', 't', 'T', ''); SELECT postrider.outbox_move_due()",
    r#"SELECT postrider.outbox_append_many(
        '[{"key":"k","topic":"t","type":"T","content_type":"c","base64":""}]')"#,
    r#"SELECT postrider.outbox_append_many('[' || rtrim(repeat(
        '{"key":"k","topic":"t","type":"T","content_type":"c","base64":""},', 10), ',') || ']')"#,
];

fn launch(prepared_transactions: u32) -> Server {
    let setting = format!("max_prepared_transactions = {prepared_transactions}");
    Options::new(Version::V15).setting(&setting).launch().unwrap()
}

async fn open(url: &str) -> PostgresStore {
    PostgresStore::open(PostgresConfig::new(url)).await.unwrap()
}

async fn check_that_each_commit_ends_a_sleep(sleeps: u32) {
    let server = launch(0);
    let database = server.create_database().unwrap();
    let stores = [open(&database.url()).await, open(&database.url()).await];
    let sleepers = stores.each_ref().map(Sleeper::start);
    let [writer, undecided] = [
        stores[0].inner.connections.connect_dedicated().await.unwrap(),
        stores[0].inner.connections.connect_dedicated().await.unwrap(),
    ];
    let disturb = async {
        loop {
            sleepers.iter().for_each(Sleeper::request);
            let sql = "BEGIN; SELECT postrider.append('other', 't', 'T', ''); ROLLBACK";
            undecided.client.batch_execute(sql).await.unwrap();
            sleep(Duration::from_millis(3)).await;
        }
    };
    let commit = async {
        let mut ended = 0;
        for (round, append) in (0..u64::from(sleeps) * 100).zip(APPENDS.iter().cycle()) {
            // The pauses put the append before, beside and after the start of a sleep.
            sleep(Duration::from_millis(round % 13)).await;
            writer.client.batch_execute(&format!("BEGIN; {append}")).await.unwrap();
            sleep(Duration::from_millis(round % 5)).await;
            let phases = sleepers.each_ref().map(Sleeper::phase);
            writer.client.batch_execute("COMMIT").await.unwrap();
            for (sleeper, phase) in sleepers.iter().zip(phases).filter(|(_, phase)| phase % 2 == 1)
            {
                timeout(DEADLINE, sleeper.wait_for_change(phase)).await.expect(append);
                ended += 1;
            }
            if ended >= sleeps {
                return;
            }
        }
        panic!("only {ended} sleeps began");
    };
    tokio::select! { () = commit => {}, () = disturb => {} }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_commit_wakes_two_readers_beside_rollbacks() {
    check_that_each_commit_ends_a_sleep(100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn none_of_ten_thousand_sleeps_misses_a_commit() {
    check_that_each_commit_ends_a_sleep(10_000).await;
}

#[tokio::test]
async fn the_server_ends_the_sleep_of_a_frozen_reader_and_commits_succeed() {
    let server = launch(0);
    let database = server.create_database().unwrap();
    let sleeper = Sleeper::start(&open(&database.url()).await);
    sleeper.request();
    timeout(DEADLINE, sleeper.wait_for_change(0)).await.unwrap();
    // From here on the test blocks the runtime's only thread, which freezes the task.
    let wait = Wait::new("the lock is free", DEADLINE);
    while database.psql("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'").unwrap() != "0"
    {
        database.psql(APPENDS[0]).unwrap();
        wait.pause().unwrap();
    }
    assert!(sleeper.is_asleep(), "the task did not release the lock itself");
}

async fn can_sleep(url: &str) -> bool {
    let inner = open(url).await.inner;
    let connections = Arc::clone(&inner.connections);
    let task = SleepTask {
        connections,
        names: inner.names.clone(),
        wanted: Arc::default(),
        phase: watch::Sender::new(0),
    };
    task.try_to_sleep().await.unwrap()
}

#[tokio::test]
async fn no_reader_sleeps_behind_a_pooler_or_beside_a_role_that_inserts() {
    let server = launch(0);
    let database = server.create_database().unwrap();
    database.psql("CREATE ROLE shop").unwrap();
    assert!(can_sleep(&database.url()).await);
    let pooler = PgBouncer::start(&database.url(), &[]).unwrap();
    assert!(!can_sleep(&pooler.url(database.name())).await);
    database.psql("SELECT postrider.grant_inserter('shop')").unwrap();
    assert!(!can_sleep(&database.url()).await);
}

#[tokio::test]
async fn a_transaction_can_be_prepared_even_if_a_stranger_holds_the_lock() {
    let server = launch(2);
    let database = server.create_database().unwrap();
    assert!(!can_sleep(&database.url()).await);
    let store = open(&database.url()).await;
    store.query("take the lock", LOCK, &[]).await.unwrap();
    database.psql(&format!("BEGIN; {}; PREPARE TRANSACTION 'one'", APPENDS[0])).unwrap();
    database.psql("COMMIT PREPARED 'one'").unwrap();
}
