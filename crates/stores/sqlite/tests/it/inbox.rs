//! What the shared suite leaves out of the inbox: a handler that ends its transaction.

use std::sync::Mutex;

use postrider_app::Inbox;
use postrider_conformance::samples::fresh_id;
use postrider_core::Received;

use crate::support::Fixture;

#[tokio::test]
async fn a_handler_that_commits_and_then_fails_runs_again() {
    let fixture = Fixture::new(1).await;
    let inbox = Inbox::new(Mutex::new(fixture.connect()), "billing");
    let event = Received::new(fresh_id());
    for (sql, is_handled) in [
        ("ROLLBACK; BEGIN", None),
        ("COMMIT; SELECT missing", None),
        // This brings back the mark of the attempt before.
        ("ROLLBACK; BEGIN", None),
        ("COMMIT; BEGIN", Some(true)),
        ("", Some(false)),
    ] {
        let handled = inbox.handle_once_blocking(&event, |tx, _| tx.execute_batch(sql));
        assert_eq!(handled.ok(), is_handled, "{sql}");
    }
}
