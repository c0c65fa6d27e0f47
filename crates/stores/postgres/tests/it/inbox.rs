//! The inbox in a transaction of `sqlx`; the shared suite covers `tokio-postgres`.

use postrider_conformance::samples::fresh_id;
use postrider_servers::postgres::Version;
use sqlx::Connection as _;

use crate::support::*;

on_both_versions! { a_note_shares_the_fate_of_its_sqlx_transaction }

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
