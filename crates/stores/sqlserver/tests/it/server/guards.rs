//! The client's calls belong to a live transaction, or fail.

use postrider_conformance::store::StoreHarness;
use postrider_core::{Error, ErrorKind, EventId};
use postrider_store_sqlserver::sqlserver_error;
use uuid::Uuid;

use super::harness::SqlServerHarness;
use crate::support::{consumer, event};

#[tokio::test]
async fn nothing_is_cancelled_or_handled_outside_a_transaction() {
    let harness = SqlServerHarness::fresh(1).await;
    let outbox = harness.store().outbox();
    let mut client = harness.store().connect().await.expect("a connection");
    let id = EventId::from_uuid(Uuid::from_u128(1));
    let cancelled = outbox.cancel(&mut client, id).await;
    for answer in [cancelled, outbox.first_time(&mut client, &consumer("c"), id).await] {
        let error = answer.expect_err("no transaction is open");
        assert_eq!(error.kind(), ErrorKind::Permanent, "{error}");
        assert!(error.to_string().contains("outside a transaction"), "{error}");
    }
}

#[tokio::test]
async fn a_transaction_that_ignores_an_error_saves_nothing() {
    let harness = SqlServerHarness::fresh(1).await;
    let store = harness.store();
    let outbox = store.outbox();
    let insert =
        format!("insert into [{}].application (id, value) values (@P1, N'')", harness.schema);
    let ended = store.transaction(move |client| {
        Box::pin(async move {
            let write = |error| sqlserver_error("write a row", error);
            client.execute(&insert, &[&"debit"]).await.map_err(write)?;
            client.execute(&insert, &[&"debit"]).await.expect_err("the key is taken");
            client.execute(&insert, &[&"credit"]).await.map_err(write)?;
            outbox.append(client, &[event("k", "{}")]).await?;
            Ok::<_, Error>(())
        })
    });
    let error = ended.await.expect_err("half of it is gone");
    assert!(error.to_string().contains("nothing was saved"), "{error}");
    assert_eq!([harness.read_row("debit").await, harness.read_row("credit").await], [None, None]);
}
