//! Row security on Postrider's own tables stops whoever would miss a row, and nothing is lost.

use std::time::Duration;

use postrider_core::*;
use postrider_servers::pgbouncer::PgBouncer;
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::by_sql::expect_error;
use crate::roles::{Role, grant};
use crate::support::{
    Fixture, Follower, consumer, create_database, event, on_both_versions, p, query_value,
};

on_both_versions! {
    a_relay_stops_at_hidden_rows_and_continues_without_a_loss
    forced_row_security_stops_the_functions_of_the_owner
}

fn assert_stopped<T>(result: Result<T>, table: &str) {
    let Err(error) = result else { panic!("hidden rows of {table} went unnoticed") };
    let text = error.chain();
    assert!(error.is_retryable() && text.contains("DISABLE ROW LEVEL SECURITY"), "{text}");
    assert!(text.contains(table), "{table}: {text}");
}

async fn open(url: String) -> PostgresStore {
    let options = PostgresConfig::new(url).tick_interval(Duration::ZERO);
    PostgresStore::open(options).await.expect("open")
}

async fn a_relay_stops_at_hidden_rows_and_continues_without_a_loss(version: Version) {
    let fixture = Fixture::new(version, 8).await;
    let role = Role::new(&fixture.database, "_relay");
    grant(&fixture.database, "grant_relay", &role.name);
    let admin = fixture.connect().await;
    let switch = async |table: &str, to: &str| {
        let sql = format!("ALTER TABLE postrider.{table} {to} ROW LEVEL SECURITY");
        admin.batch_execute(&sql).await.expect("alter");
    };
    let mut follower = Follower::new(open(role.url()).await);
    let store = follower.store.clone();
    for table in ["outbox", "outbox_tick"] {
        switch(table, "ENABLE").await;
        fixture.append(vec![event("k", table)]).await;
        assert_stopped(follower.read_entries().await, table);
        let head = fixture.read_page(&p(0, 8), &Position::START).await.position;
        assert_stopped(store.count_rows(&Position::START, &head).await, table);
        let by_sql = "SELECT postrider.read_feed('outbox', 0, NULL)";
        let (_, message) = expect_error(&role.connect().await, by_sql).await;
        assert!(message.contains("security"), "{message}");
        switch(table, "DISABLE").await;
        assert_eq!(follower.read_entries().await.expect("read").len(), 1);
    }
    switch("checkpoint", "ENABLE").await;
    assert_stopped(store.checkpoint(&consumer("c"), &p(0, 8)).await, "checkpoint");
    switch("dead_letter", "ENABLE").await;
    assert_stopped(store.count_blocking(&consumer("c"), &p(0, 8)).await, "dead_letter");
}

#[tokio::test(flavor = "multi_thread")]
async fn hidden_rows_stop_a_relay_behind_a_pooler_and_the_application_keeps_its_policies() {
    let fixture = Fixture::new(Version::V15, 8).await;
    let role = Role::new(&fixture.database, "_relay");
    grant(&fixture.database, "grant_relay", &role.name);
    let tables = "CREATE TABLE mine AS SELECT 1 AS n; GRANT SELECT ON mine TO PUBLIC;
        ALTER TABLE mine ENABLE ROW LEVEL SECURITY;
        ALTER TABLE postrider.checkpoint ENABLE ROW LEVEL SECURITY";
    fixture.database.psql(tables).expect("tables");
    let pooler = PgBouncer::start(&fixture.database.url_as(&role.name, None), &[]);
    let pooler = pooler.expect("a pooler");
    for url in [role.url(), pooler.url(fixture.database.name())] {
        let store = open(url).await;
        assert_stopped(store.checkpoint(&consumer("c"), &p(0, 8)).await, "checkpoint");
        let seen = store.transaction(|tx| {
            Box::pin(async move {
                Ok::<i64, Error>(query_value(tx.client(), "SELECT count(*) FROM mine").await)
            })
        });
        assert_eq!(seen.await.expect("a transaction"), 0);
    }
}

/// By SQL alone, so no setting of the store's sessions helps.
async fn forced_row_security_stops_the_functions_of_the_owner(version: Version) {
    let database = create_database(version).await;
    let role = Role::new(&database, "_owner");
    let create = format!("GRANT CREATE ON DATABASE {} TO {}", database.name(), role.name);
    database.psql(&create).expect("grant");
    open(role.url()).await;
    let owner = role.connect().await;
    let setup = "SELECT postrider.append('k', 't', 'T', ''); CREATE SCHEMA app;
        CREATE TABLE app.box (id serial, key text, topic text, type text, payload text);
        INSERT INTO postrider.checkpoint VALUES ('outbox', 'reader of the log', 'wal');
        SELECT postrider.adopt_table('app.box', add_columns => false),
            setval('postrider.outbox_segment', 1)";
    owner.batch_execute(setup).await.expect("set up");
    for (table, call) in [
        ("outbox", "tick('outbox', 0)"),
        ("outbox", "read_feed('outbox', 0, NULL)"),
        ("outbox_tick", "outbox_tick(0)"),
        ("outbox_s0", "outbox_prune(0, 10)"),
        ("outbox_s0", "outbox_empty(0)"),
        ("checkpoint", "outbox_prune(0, 10)"),
        ("checkpoint", "box_prune(0, 10)"),
        ("wal_base", "outbox_prunable(0)"),
        ("box_tick", "box_tick(0)"),
        ("box_tick", "box_read(0, 0, 10, 1000)"),
    ] {
        let alter = format!("ALTER TABLE postrider.{table}");
        let force = format!("{alter} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY");
        owner.batch_execute(&force).await.expect("force");
        let (_, message) = expect_error(&owner, &format!("SELECT postrider.{call}")).await;
        assert!(message.contains("security") && message.contains(table), "{call}: {message}");
        owner.batch_execute(&format!("{alter} DISABLE ROW LEVEL SECURITY")).await.expect("undo");
    }
    assert_eq!(Follower::new(open(role.url()).await).read_entries().await.expect("read").len(), 1);
}
