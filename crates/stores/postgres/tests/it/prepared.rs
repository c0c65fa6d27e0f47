//! Appends by a prepared statement.
//!
//! Invariant: the server itself lists the statements and counts their runs.

use postrider_core::{Error, ErrorKind, Result};
use postrider_servers::postgres::Version;
use postrider_store_postgres::Outbox;
use postrider_store_postgres::deadpool_postgres::ClientWrapper;
use tokio_postgres::{Client, NoTls};

use crate::support::{Fixture, event, on_both_versions, p, payloads, query_value};

on_both_versions! {
    the_stores_transaction_prepares_an_append_once
    another_connection_does_not_get_the_stores_statement
    a_removed_statement_fails_one_append_and_is_prepared_again
    a_pool_of_the_application_prepares_only_if_asked
}

/// Returns how often each prepared append of this session has run.
async fn count_runs(client: &Client) -> Vec<i64> {
    let sql = "SELECT ARRAY(SELECT generic_plans + custom_plans FROM pg_prepared_statements
        WHERE statement ~ '_append_(one|all)' ORDER BY prepare_time)";
    query_value(client, sql).await
}

async fn open_with_one_connection(version: Version) -> Fixture {
    Fixture::with(version, |options| options.partitions(1).connections(1)).await
}

async fn the_stores_transaction_prepares_an_append_once(version: Version) {
    let fixture = open_with_one_connection(version).await;
    for payload in ["a", "b", "c"] {
        fixture.append(vec![event("k", payload)]).await;
    }
    fixture.append(vec![event("k", "d"), event("l", "e")]).await;
    let runs: Result<_> =
        fixture.store.transaction(|tx| Box::pin(async { Ok(count_runs(tx.client()).await) })).await;
    assert_eq!(runs.expect("counted"), [3, 1]);
    assert_eq!(payloads(&fixture.read_records(&p(0, 1)).await), ["a", "b", "c", "d", "e"]);
}

async fn another_connection_does_not_get_the_stores_statement(version: Version) {
    let fixture = open_with_one_connection(version).await;
    fixture.append(vec![event("k", "a")]).await;
    let mut client = fixture.connect().await;
    let runs = fixture.store.transaction(|_| {
        Box::pin(async move {
            let other = client.transaction().await.expect("begin");
            Outbox::default().append(&other, &[event("k", "b")]).await?;
            other.commit().await.expect("commit");
            Ok::<_, Error>(count_runs(&client).await)
        })
    });
    assert!(runs.await.expect("appended").is_empty());
    assert_eq!(payloads(&fixture.read_records(&p(0, 1)).await), ["a", "b"]);
}

async fn a_removed_statement_fails_one_append_and_is_prepared_again(version: Version) {
    let fixture = open_with_one_connection(version).await;
    fixture.append(vec![event("k", "a")]).await;
    let failed = fixture.store.transaction(|tx| {
        Box::pin(async move {
            tx.batch_execute("DEALLOCATE ALL").await.expect("removed");
            Outbox::default().append(tx, &[event("k", "b")]).await
        })
    });
    let error = failed.await.expect_err("the statement is gone");
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    fixture.append(vec![event("k", "c")]).await;
    assert_eq!(payloads(&fixture.read_records(&p(0, 1)).await), ["a", "c"]);
}

async fn a_pool_of_the_application_prepares_only_if_asked(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let connected = tokio_postgres::connect(&fixture.database.url(), NoTls).await;
    let (client, wire) = connected.expect("connect");
    let mut client = ClientWrapper::new(client, tokio::spawn(async { drop(wire.await) }));
    let append = async |client: &mut ClientWrapper, outbox: &Outbox, payload| {
        let tx = client.transaction().await.expect("begin");
        outbox.append(&tx, &[event("k", payload)]).await?;
        tx.commit().await.expect("commit");
        Ok::<_, Error>(count_runs(client).await)
    };
    let unprepared = Outbox::default();
    let prepared = Outbox::default().keep_prepared();
    assert!(append(&mut client, &unprepared, "a").await.expect("append").is_empty());
    assert_eq!(append(&mut client, &prepared, "b").await.expect("append"), [1]);
    assert_eq!(append(&mut client, &prepared, "c").await.expect("append"), [2]);
    client.batch_execute("DEALLOCATE ALL").await.expect("removed");
    let error = append(&mut client, &prepared, "d").await.expect_err("the statement is gone");
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    assert_eq!(append(&mut client, &prepared, "e").await.expect("append"), [1]);
    assert_eq!(payloads(&fixture.read_records(&p(0, 1)).await), ["a", "b", "c", "e"]);
}
