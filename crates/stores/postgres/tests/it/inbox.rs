//! What the shared suite leaves out of the inbox: `sqlx`, and careless handlers.

use postrider_conformance::samples::fresh_id;
use postrider_core::{Error, Handled, InboxOptions};
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresInbox, postgres_error};
use sqlx::Connection as _;

use crate::support::*;

on_both_versions! {
    a_note_shares_the_fate_of_its_sqlx_transaction
    an_ignored_error_fails_the_call_unless_a_savepoint_has_undone_it
    a_handler_that_commits_and_then_fails_runs_again
    a_handler_keeps_the_role_to_which_it_has_changed
}

async fn a_note_shares_the_fate_of_its_sqlx_transaction(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let connection = sqlx::PgConnection::connect(&fixture.database.url()).await;
    let mut connection = connection.expect("connect");
    let me = consumer("billing");
    let id = fresh_id();
    let outbox = fixture.store.outbox();
    for (commit, expected) in [(false, true), (true, true), (true, false)] {
        let mut tx = connection.begin().await.expect("begin");
        assert_eq!(outbox.first_time(&mut tx, &me, id).await.expect("note"), expected);
        if commit { tx.commit().await } else { tx.rollback().await }.expect("end");
    }
}

async fn an_ignored_error_fails_the_call_unless_a_savepoint_has_undone_it(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let inbox = PostgresInbox::new(fixture.store.clone(), InboxOptions::default()).expect("inbox");
    let me = consumer("billing");
    let id = fresh_id();
    let undo = "ROLLBACK TO s";
    for (after, expected) in [
        ("", None),
        ("ROLLBACK", None),
        (undo, Some(Handled::Now(()))),
        ("", Some(Handled::Before)),
    ] {
        let handled = inbox.handle(&me, id, move |tx| {
            Box::pin(async move {
                tx.batch_execute("SAVEPOINT s; SELECT 1 / 0").await.expect_err("a failure");
                tx.batch_execute(after).await.expect("the next statement");
                Ok::<_, Error>(())
            })
        });
        assert_eq!(handled.await.ok(), expected);
    }
    let ignores = fixture.store.transaction(|tx| {
        Box::pin(async { Ok::<_, Error>(tx.batch_execute("SELECT 1 / 0").await.is_ok()) })
    });
    ignores.await.expect_err("nothing is committed");
}

async fn a_handler_that_commits_and_then_fails_runs_again(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let inbox = PostgresInbox::new(fixture.store.clone(), InboxOptions::default()).expect("inbox");
    let me = consumer("billing");
    let id = fresh_id();
    for (sql, expected) in [
        ("COMMIT; SELECT 1 / 0", None),
        // This brings back the mark of the attempt before.
        ("ROLLBACK", None),
        ("COMMIT", Some(Handled::Now(()))),
        ("", Some(Handled::Before)),
    ] {
        let handled = inbox.handle(&me, id, move |tx| {
            Box::pin(
                async move { tx.batch_execute(sql).await.map_err(|e| postgres_error("work", e)) },
            )
        });
        assert_eq!(handled.await.ok(), expected, "{sql}");
    }
}

async fn a_handler_keeps_the_role_to_which_it_has_changed(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let tables = "CREATE TABLE work (); CREATE TABLE seen (name text DEFAULT current_user);
        GRANT INSERT ON work, seen TO pg_monitor;
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO seen DEFAULT VALUES; RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON work INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION note()";
    client.batch_execute(tables).await.expect("tables");
    let inbox = PostgresInbox::new(fixture.store.clone(), InboxOptions::default()).expect("inbox");
    let me = consumer("billing");
    let handled = inbox.handle(&me, fresh_id(), |tx| {
        let sql = "SET LOCAL ROLE pg_monitor; INSERT INTO work DEFAULT VALUES";
        Box::pin(async move { tx.batch_execute(sql).await.map_err(|e| postgres_error("work", e)) })
    });
    assert_eq!(handled.await.expect("handled"), Handled::Now(()));
    assert_eq!(query_value::<String>(&client, "SELECT name FROM seen").await, "pg_monitor");
    assert_eq!(query_value::<i64>(&client, "SELECT count(*) FROM postrider.inbox").await, 1);
}
