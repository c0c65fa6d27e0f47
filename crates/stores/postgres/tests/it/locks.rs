//! Locks that other roles hold: they stop nothing, or the wait ends and names the holder.

use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use postrider_servers::postgres::{Options, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::roles::{Role, grant};
use crate::support::{
    Fixture, LIMIT, event, on_both_versions, open_session, p, query_value, save_events,
};

on_both_versions! {
    a_full_lock_table_is_reported_with_a_remedy
    a_stranger_stops_no_tick_and_is_named_when_it_locks_a_key
}

/// The class of the advisory locks of `postrider.outbox`, which anybody can compute.
const CLASS: i64 = 1_594_044_588;

async fn a_stranger_stops_no_tick_and_is_named_when_it_locks_a_key(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let role = Role::new(&fixture.database, "_stranger");
    grant(&fixture.database, "grant_inbox", &role.name);
    let stranger = role.connect().await;
    // The former locks of ticks, retention and serialised writers; a key; what PREPARE takes.
    let attack = format!(
        "SELECT pg_advisory_lock({CLASS}::bigint << 32 | n) FROM generate_series(2, 3) AS n;
         SELECT pg_advisory_lock(hashtextextended(E'postrider\\x01s', 0));
         SELECT pg_advisory_lock({CLASS}, hashtext('held'));
         BEGIN; PREPARE a AS DELETE FROM postrider.outbox_tick_lock;
         PREPARE b AS DELETE FROM postrider.outbox_prune_lock"
    );
    stranger.batch_execute(&attack).await.expect("lock");
    fixture.append(vec![event("k", "1")]).await;
    assert_eq!(fixture.read_records(&p(0, 1)).await.len(), 1);
    let mut client = fixture.connect().await;
    assert!(query_value::<bool>(&client, "SELECT postrider.outbox_rotate(0)").await);
    let serialised = "SET lock_timeout = 50; SELECT postrider.setup_serialised_feed('s', 1);
        SELECT postrider.lock_feed('s', 0)";
    client.batch_execute(serialised).await.expect("lock the feed");

    let pid: i32 = query_value(&stranger, "SELECT pg_backend_pid()").await;
    let remedy = format!("SELECT pg_terminate_backend({pid})");
    let events = [event("held", "2"), event("k", "3")];
    for events in [&events[..1], &events[..]] {
        let tx = client.transaction().await.expect("begin");
        let error = Outbox::new().append(&tx, events).await.expect_err("locked");
        assert!(error.is_retryable() && error.chain().contains(&remedy), "{error}");
    }
    client.batch_execute("BEGIN; SELECT postrider.outbox_lock_keys('{k}')").await.expect("lock");
    let warnings = fixture.store.warnings().await.expect("look");
    assert!(
        matches!(&warnings[..], [one] if one.contains(&remedy) && one.contains(&role.name)),
        "{warnings:?}"
    );
    stranger.batch_execute("ROLLBACK").await.expect("roll back");
}

/// The three limits run side by side.
#[tokio::test(flavor = "multi_thread")]
async fn every_wait_for_a_forgotten_lock_ends() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let config = PostgresConfig::new(fixture.database.url()).outbox("bulk");
    PostgresStore::open(config).await.expect("open");
    fixture.append(vec![event("k", "1")]).await;
    let wait_behind = async |hold: &str, wait: &str| {
        let holder = fixture.connect().await;
        let waiter = fixture.connect().await;
        holder.batch_execute(&format!("BEGIN; SELECT postrider.{hold}")).await.expect(hold);
        waiter.batch_execute("SET statement_timeout = '90s'").await.expect("set");
        waiter.batch_execute(&format!("SELECT postrider.{wait}")).await
    };
    let (tick, all, key) = tokio::join!(
        wait_behind("tick('outbox', 0)", "raise_partitions('outbox', 2)"),
        wait_behind("bulk_lock_all()", "bulk_append('k', 't', 'T', '')"),
        wait_behind("outbox_lock_keys('{k}')", "append('k', 't', 'T', '')"),
    );
    tick.expect("the server ends the reader");
    all.expect("the server ends the writer");
    assert_eq!(key.expect_err("gives up").code().map(|code| code.code()), Some("55P03"));
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_fail_and_name_the_session_that_prevents_ticks() {
    let fixture = Fixture::new(Version::V18, 1).await;
    let adopt = "CREATE TABLE t (id bigserial, key text, topic text, type text, payload text);
        SELECT postrider.adopt_table('t', partitions => 1, add_columns => false);
        INSERT INTO t VALUES (DEFAULT, 'k', 't', 'T', '')";
    fixture.database.psql(adopt).expect("adopt");
    let config = PostgresConfig::new(fixture.database.url()).outbox("t");
    let adopted = PostgresStore::open(config).await.expect("open");
    fixture.append(vec![event("k", "1")]).await;
    let holder = fixture.connect().await;
    let hold = "BEGIN; SELECT postrider.tick('outbox', 0); SELECT nextval('t_id_seq');
        SET idle_in_transaction_session_timeout = 0";
    holder.batch_execute(hold).await.expect("hold");
    let pid: i32 = query_value(&holder, "SELECT pg_backend_pid()").await;
    let read =
        async |store: &PostgresStore| Feed::read(store, &p(0, 1), &Position::START, LIMIT).await;
    let follow = async |store: &PostgresStore| loop {
        match read(store).await {
            Ok(page) => store.changed_after(&page.position).await,
            Err(error) => break error,
        }
    };
    let both = futures_util::future::join(follow(&fixture.store), follow(&adopted));
    let errors = tokio::time::timeout(Duration::from_secs(90), both).await.expect("reads fail");
    for error in <[Error; 2]>::from(errors) {
        let remedy = format!("pg_terminate_backend({pid})");
        assert!(error.is_retryable() && error.to_string().contains(&remedy), "{error:?}");
    }
    holder.batch_execute("ROLLBACK").await.expect("roll back");
    for store in [&fixture.store, &adopted] {
        assert_eq!(read(store).await.expect("read").entries.len(), 1);
    }
}

/// Another session has filled the server's lock table.
async fn a_full_lock_table_is_reported_with_a_remedy(version: Version) {
    let server = Options::new(version).setting("max_locks_per_transaction = 10");
    let server =
        tokio::task::spawn_blocking(move || server.setting("max_connections = 10").launch());
    let server = server.await.expect("it does not panic").expect("a server");
    let database = server.create_database().expect("a database");
    let store = PostgresStore::open(PostgresConfig::new(database.url()).partitions(1)).await;
    let store = store.expect("open");
    let events: Vec<NewEvent> = (0..99).map(|n| event(&format!("k{n}"), "{}")).collect();
    let other = open_session(&database.url()).await;
    let lock_all = "SELECT pg_advisory_lock(n) FROM generate_series(1, 1000000) AS n";
    other.batch_execute(lock_all).await.expect_err("no server holds as many");
    let error = save_events(&store, &events).await.expect_err("no lock is left");
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(error.to_string().contains("raise max_locks_per_transaction"), "{error}");
    other.batch_execute("SELECT pg_advisory_unlock_all()").await.expect("unlock");
    save_events(&store, &events).await.expect("there is room again");
}
