//! What the shared suite leaves out of the inbox: a handler that ends its transaction.

use postrider_conformance::samples::{consumer, fresh_id};
use postrider_core::{Handled, InboxOptions};
use postrider_store_sqlite::{SqliteInbox, sqlite_error};

use crate::support::Fixture;

#[tokio::test]
async fn a_handler_that_commits_and_then_fails_runs_again() {
    let fixture = Fixture::new(1).await;
    let inbox = SqliteInbox::new(fixture.store.clone(), InboxOptions::default()).expect("inbox");
    let me = consumer("billing");
    let id = fresh_id();
    for (sql, expected) in [
        ("ROLLBACK; BEGIN", None),
        ("COMMIT; SELECT missing", None),
        // This brings back the mark of the attempt before.
        ("ROLLBACK; BEGIN", None),
        ("COMMIT; BEGIN", Some(Handled::Now(()))),
        ("", Some(Handled::Before)),
    ] {
        let handled = inbox.handle(&me, id, move |tx| {
            tx.execute_batch(sql).map_err(|error| sqlite_error("work", error))
        });
        assert_eq!(handled.await.ok(), expected, "{sql}");
    }
}
