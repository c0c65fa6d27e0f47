//! A server whose WAL and control functions raise errors, from the start or for a while.

use postrider_core::Position;
use postrider_servers::postgres::Options;
use postrider_servers::postgres::Version;

use crate::by_sql::{create_database, expect_error};
use crate::copies::{dump, init, run_cleanly};
use crate::support::{
    Fixture, event, on_both_versions, open_session, p, payloads, query_value, record,
};

on_both_versions! {
    a_late_commit_is_read_once_when_the_functions_go_and_come
    an_adopted_table_keeps_its_checks_when_the_functions_go_and_come
}

/// Makes them fail in this database, as Aurora's WAL functions do.
///
/// Cached plans keep calling a built-in function after it is renamed. Creating a schema invalidates
/// them, so that all open sessions see the change when it commits.
pub(crate) const WITHHOLD: &str = "ALTER FUNCTION pg_current_wal_lsn RENAME TO hidden_lsn;
    ALTER FUNCTION pg_control_system RENAME TO hidden_system;
    CREATE FUNCTION pg_catalog.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql
        AS $$ BEGIN RAISE SQLSTATE '55000'; END $$;
    CREATE SCHEMA replan; DROP SCHEMA replan";
const GIVE_BACK: &str = "DROP FUNCTION pg_current_wal_lsn;
    ALTER FUNCTION hidden_lsn RENAME TO pg_current_wal_lsn;
    ALTER FUNCTION hidden_system RENAME TO pg_control_system;
    CREATE SCHEMA replan; DROP SCHEMA replan";

async fn a_late_commit_is_read_once_when_the_functions_go_and_come(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let late = fixture.connect().await;
    let mut after = Position::START;
    for change in [WITHHOLD, GIVE_BACK, WITHHOLD] {
        late.batch_execute("BEGIN; SELECT postrider.append('late', 't', 'T', '')")
            .await
            .expect("begun");
        for (sql, keys) in [("", &["k"][..]), (&format!("{change}; COMMIT"), &["late", "k"])] {
            late.batch_execute(sql).await.expect(sql);
            fixture.append(vec![event("k", "1")]).await;
            let page = fixture.read_page(&p(0, 1), &after).await;
            let found = page.entries.iter().map(|entry| record(entry).event.key().as_str());
            assert_eq!(Vec::from_iter(found), keys);
            after = page.position;
        }
        let withheld = "SELECT system = -1 FROM postrider.outbox_tick ORDER BY stamp DESC LIMIT 1";
        assert_eq!(query_value::<bool>(&late, withheld).await, change == WITHHOLD);
    }
}

async fn an_adopted_table_keeps_its_checks_when_the_functions_go_and_come(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    let create = "CREATE TABLE box (id serial PRIMARY KEY, key text DEFAULT 'k',
        topic text DEFAULT 't', type text DEFAULT 'T', payload text DEFAULT '');
        SELECT postrider.adopt_table('box', add_columns => false)";
    let insert = "INSERT INTO box (type) SELECT 'T' FROM generate_series(1, 3)";
    let swap = "ALTER TABLE box RENAME key TO x; ALTER TABLE box RENAME topic TO key;
        ALTER TABLE box RENAME x TO topic";
    let tick = "SELECT postrider.tick('box', 0)";
    let read = "SELECT string_agg(key || id, '') FROM postrider.box_read(0, 0, 99, 99999)";
    let mut before = String::new();
    for change in [&format!("{WITHHOLD}; {create}"), GIVE_BACK, WITHHOLD] {
        for sql in [change, swap, insert, tick, tick] {
            client.batch_execute(sql).await.expect(sql);
        }
        let events: String = query_value(&client, read).await;
        assert_eq!(events.strip_prefix(&before).expect("same events").matches('k').count(), 3);
        before = events;
    }
    for sql in ["TRUNCATE box RESTART IDENTITY", insert, insert, insert, insert] {
        client.batch_execute(sql).await.expect(sql);
    }
    let (code, message) = expect_error(&client, tick).await;
    assert!(code == "PR006" && message.contains("would skip rows"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_in_a_cluster_with_lower_transaction_ids_loses_nothing() {
    let mut script = "DO $$ BEGIN
        FOR i IN 1..5000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"
        .to_owned();
    for expected in [&["1"][..], &["1", "2", "1"]] {
        let server = Options::new(Version::V15).launch().expect("a server");
        let database = server.create_database().expect("a database");
        let url = database.url();
        run_cleanly(&url, &format!("{WITHHOLD};\n{script}"));
        let fixture = Fixture { store: init(&url, "outbox").await, database };
        fixture.append(vec![event("k", "1")]).await;
        let whole = postrider_core::Feed::whole(&fixture.store).expect("it has one");
        assert_eq!(payloads(&fixture.read_records(&whole).await), expected);
        fixture.append(vec![event("k", "2")]).await;
        script = dump(&url, &["--schema=postrider"]);
    }
}
