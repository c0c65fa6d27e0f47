//! Error messages that only a real server can check.
//!
//! Invariant: only Postrider's own statements get a remedy about Postrider's tables.

use postrider_core::{Error, ErrorKind, Result};
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore, postgres_error};

use crate::support::{Fixture, on_both_versions, open_session};

on_both_versions! {
    an_own_statement_of_the_application_is_not_answered_with_postriders_remedies
    what_has_to_come_first_is_said_and_not_tried_again
}

/// As the guide shows it.
async fn run(fixture: &Fixture, sql: &'static str) -> Result<()> {
    let work = fixture.store.transaction(move |tx| {
        Box::pin(async move {
            let done = tx.batch_execute(sql).await;
            done.map_err(|error| postgres_error("place the order", error))
        })
    });
    work.await
}

async fn expect_error(fixture: &Fixture, sql: &'static str) -> Error {
    let error = run(fixture, sql).await.expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::Permanent, "{sql}: {error:?}");
    error
}

async fn an_own_statement_of_the_application_is_not_answered_with_postriders_remedies(
    version: Version,
) {
    let fixture = Fixture::new(version, 1).await;
    let role = format!("{}_bare", fixture.database.name());
    fixture
        .database
        .psql(&format!("CREATE ROLE {role} LOGIN; CREATE TABLE mine (a integer)"))
        .expect("a role");
    for sql in [
        "INSERT INTO shop_order VALUES (42)",
        "INSERT INTO shop.shop_order VALUES (42)",
        "SELECT amount FROM mine",
        "SELECT place_order(42)",
    ] {
        let error = expect_error(&fixture, sql).await;
        let text = error.to_string();
        assert!(text.contains("the application's own migrations"), "{sql}: {text}");
        assert!(!text.contains("ostrider"), "{sql}: {text}");
        assert!(error.chain().contains("does not exist"), "what is missing: {}", error.chain());
    }
    let client = open_session(&fixture.database.url_as(&role, None)).await;
    let error = client.batch_execute("SELECT * FROM mine").await.expect_err("refused");
    let text = postgres_error("read the orders", error).to_string();
    assert!(text.contains("lacks a privilege") && !text.contains("grant_relay"), "{text}");
    // Postrider's own statements still say what to do about them.
    let config = PostgresConfig::new(fixture.database.url_as(&role, None));
    let error = PostgresStore::open(config).await.expect_err("refused");
    assert!(error.to_string().contains("Roles in docs/stores/postgres.md"), "{error}");
    drop(client);
    fixture.database.psql(&format!("DROP ROLE {role}")).expect("dropped");
}

async fn what_has_to_come_first_is_said_and_not_tried_again(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    fixture
        .database
        .psql(
            "CREATE TABLE bare (id integer); CREATE TABLE item (id integer PRIMARY KEY);
             SELECT postrider.setup_feed('item'), postrider.setup_serialised_feed('f', 1);
             DELETE FROM postrider.table_feed",
        )
        .expect("tables");
    for (sql, says) in [
        ("SELECT postrider.next_ulid('f', 0)", "is not locked by this transaction"),
        ("SELECT postrider.setup_feed('bare')", "has no primary key"),
        (
            "INSERT INTO item VALUES (1)",
            "public.item has a feed trigger, but its feed no longer exists",
        ),
    ] {
        let error = expect_error(&fixture, sql).await;
        assert!(error.to_string().contains(says), "{sql}: {error}");
    }
}

#[tokio::test]
async fn a_transaction_that_ignores_an_error_fails() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let ignores = fixture.store.transaction(|tx| {
        Box::pin(async { Ok::<_, Error>(tx.batch_execute("SELECT 1 / 0").await.is_ok()) })
    });
    ignores.await.expect_err("nothing is committed");
}
