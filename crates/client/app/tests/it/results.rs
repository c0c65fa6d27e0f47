//! What a call's result and its error say.

use std::process::Command;
use std::sync::Mutex;

use diesel::Connection as _;
use diesel::connection::SimpleConnection;
use postrider_app::types::{EventType, Key, Topic};
use postrider_app::{BoxError, Decision, Error, Inbox, NewEvent, Outbox, Outcome};
use postrider_servers::{mysql, postgres};
use postrider_store_mysql::{MySqlConfig, MySqlStore};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use sqlx::Connection as _;

use crate::{EFFECT, count, create_database, event};

#[tokio::test]
async fn the_outcome_tells_a_repeated_event_from_a_skipped_one() {
    let (_folder, db) = create_database().await;
    let inbox = Inbox::new(db, "c").on_failure(|_| async { Decision::Skip });
    let outcomes = ["FAIL", EFFECT, EFFECT].map(|sql| {
        inbox.handle_with_outcome_blocking(&event(1), |tx, _| tx.execute_batch(sql)).unwrap()
    });
    assert_eq!(outcomes, [Outcome::Skipped, Outcome::Handled, Outcome::Repeated]);
}

#[tokio::test]
async fn a_permanent_error_stays_so_inside_a_handlers_own_error() {
    #[derive(Debug, thiserror::Error)]
    #[error("cannot ship")]
    struct Own(#[source] Error);

    let (_folder, db) = create_database().await;
    let inbox = Inbox::new(db, "c");
    let fail = |error: fn() -> BoxError| {
        inbox.handle_once_blocking(&event(1), |_, _| Err(error())).unwrap_err().is_retryable()
    };
    assert!(!fail(|| Own(Error::permanent("unreadable")).into()));
    assert!(fail(|| "timed out".into()));
}

#[tokio::test]
async fn an_inbox_works_inside_diesels_test_transaction_and_commits_nothing() {
    let (folder, db) = create_database().await;
    let connect =
        || diesel::SqliteConnection::establish(folder.path().join("db").to_str().unwrap());
    let mut connection = connect().unwrap();
    connection.begin_test_transaction().unwrap();
    let inbox = Inbox::new(Mutex::new(connection), "c");
    let results = [&format!("{EFFECT}; FAIL"), EFFECT, EFFECT]
        .map(|sql| inbox.handle_once_blocking(&event(1), |tx, _| tx.batch_execute(sql)).ok());
    assert_eq!(results, [None, Some(true), Some(false)]);
    drop(inbox);
    assert_eq!((count(&db, "effects"), count(&db, "postrider_inbox")), (0, 0));

    // In any other transaction, a result of true would not mean that the work is committed.
    let mut connection = connect().unwrap();
    <diesel::connection::AnsiTransactionManager as diesel::connection::TransactionManager<_>>
        ::begin_transaction(&mut connection).unwrap();
    let inbox = Inbox::new(Mutex::new(connection), "c");
    let error = inbox.handle_once_blocking(&event(1), |tx, _| tx.batch_execute(EFFECT));
    assert_eq!(error.unwrap_err().code_id(), Some("inbox.transaction"));
}

#[tokio::test]
#[ignore = "needs: postgres"]
async fn an_append_in_a_read_only_or_failed_transaction_is_not_retryable() {
    let database = postgres::shared(postgres::Version::V15).unwrap();
    PostgresStore::open(PostgresConfig::new(database.url())).await.unwrap();
    let mut connection = sqlx::PgConnection::connect(&database.url()).await.unwrap();
    let (key, topic) = (Key::new("k").unwrap(), Topic::new("t").unwrap());
    let events = [NewEvent::builder(key, topic, EventType::new("y").unwrap()).build().unwrap()];
    for (sql, is_retryable) in [
        ("SET TRANSACTION READ ONLY", false),
        ("SELECT 1 / 0", false),
        ("SELECT pg_terminate_backend(pg_backend_pid())", true),
    ] {
        let mut tx = connection.begin().await.unwrap();
        drop(sqlx::query(sql).execute(&mut *tx).await);
        let error = Outbox::new().append(&mut tx, &events).await.unwrap_err();
        assert_eq!(error.is_retryable(), is_retryable, "{sql}: {error:?}");
    }
}

#[tokio::test]
#[ignore = "needs: mysql"]
async fn the_example_of_an_adapter_appends_and_gets_its_id() {
    let database = mysql::shared(mysql::Version::MariaDb).unwrap();
    MySqlStore::open(MySqlConfig::new(database.url())).await.unwrap();
    let test = std::env::current_exe().unwrap();
    let mut places = test.ancestors().map(|folder| folder.join("examples/own_adapter"));
    let example = places.find(|file| file.is_file()).expect("the example is built");
    let output = Command::new(example).env("DATABASE_URL", database.url()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let id = String::from_utf8(output.stdout).unwrap().replace('-', "");
    assert_eq!(database.sql("SELECT lower(hex(id)) FROM postrider_outbox").unwrap(), id.trim());
}
