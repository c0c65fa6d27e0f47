//! Rows of an adopted table that are deleted before the feed sees them are reported, and only they.

use postrider_core::Feed;
use postrider_servers::postgres::{Database, Version};
use postrider_servers::wait;
use postrider_store_postgres::PostgresStore;

use crate::copies::{init, run_cleanly};
use crate::support::{create_database, open_session};

const INSERT: &str = "INSERT INTO box DEFAULT VALUES;";
/// Makes the session report its deletes to the statistics before it answers.
const FLUSH: &str = "SELECT pg_stat_force_next_flush();";

async fn adopt(add_columns: bool) -> (Database, PostgresStore) {
    let database = create_database(Version::V15).await;
    init(&database.url(), "outbox").await;
    let sql = format!(
        "CREATE TABLE box (id bigserial PRIMARY KEY, key text DEFAULT 'k', topic text DEFAULT 't',
            type text DEFAULT 'T', payload text DEFAULT '');
        {INSERT} DELETE FROM box; {INSERT} {INSERT}
        SELECT postrider.adopt_table('box', add_columns => {add_columns})"
    );
    run_cleanly(&database.url(), &sql);
    let store = init(&database.url(), "box").await;
    (database, store)
}

async fn report(store: &PostgresStore) -> String {
    store.head(&store.whole().expect("it has one")).await.expect("a tick");
    store.warnings().await.expect("checked").concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_deleted_at_once_is_reported_until_the_printed_call() {
    for add_columns in [true, false] {
        let (database, store) = adopt(add_columns).await;
        let brief =
            format!("BEGIN; {INSERT} DELETE FROM box WHERE id = currval('box_id_seq'); COMMIT;");
        run_cleanly(&database.url(), &(format!("{INSERT} {brief}").repeat(3) + FLUSH));
        wait::until("the loss is reported", async || !report(&store).await.is_empty()).await;
        let text = report(&store).await;
        assert!(text.contains("about 3 rows") && text.contains("postgres-wal"), "{text}");
        run_cleanly(&database.url(), text.rsplit_once(", run ").expect("a call").1);
        assert_eq!(report(&store).await, "");
        run_cleanly(&database.url(), INSERT);
        assert_eq!(report(&store).await, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollbacks_beside_a_job_that_deletes_old_rows_are_not_reported() {
    for add_columns in [true, false] {
        let (database, store) = adopt(add_columns).await;
        let url = database.url();
        let write = async |end: &str| {
            let session = open_session(&url).await;
            for _ in 0..150 {
                let sql = format!("BEGIN; {INSERT} SELECT pg_sleep(0.01); {end}");
                session.batch_execute(&sql).await.expect("written");
            }
        };
        let clean = async {
            let session = open_session(&url).await;
            let number = if add_columns { "postrider_seq" } else { "id" };
            let sql = format!(
                "WITH t AS (SELECT * FROM postrider.box_tick ORDER BY stamp DESC LIMIT 1)
                DELETE FROM box WHERE {number} IN (SELECT l.seq FROM postrider.box AS l, t
                    WHERE l.seq <= t.seq_hi AND pg_visible_in_snapshot(l.xid, t.snap) IS NOT FALSE);
                {FLUSH}"
            );
            for _ in 0..20 {
                assert_eq!(report(&store).await, "");
                session.batch_execute(&sql).await.expect("deleted");
            }
        };
        tokio::join!(write("COMMIT"), write("COMMIT"), write("ROLLBACK"), clean);
        assert_eq!(report(&store).await, "");
    }
}
