//! Upgrades by a migration tool's script, and beside programs that still run.

use postrider_adapter::Migration;
use postrider_servers::dumps;
use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::kind::format_tool_script;
use postrider_store_postgres::{PayloadType, PostgresConfig, PostgresStore};

use crate::catalogue::{RELEASES, assert_same, describe};
use crate::copies::init;
use crate::roles::{Role, grant};
use crate::support::{create_database, open_session, query_value};

/// The release whose schema has version 19.
pub(crate) const VERSION_19: &str = "1516d68";
const VERSION_23: &str = "bf56379";

const APPEND: &str = "SET lock_timeout = '1s';
    SELECT postrider.append('k', 't', 'T', '', id => gen_random_uuid())";
const VERSION: &str = "SELECT max(version) FROM postrider.migration";

async fn restore(release: &str) -> Database {
    let database = create_database(Version::V15).await;
    database.psql(&dumps::read_postgres(release)).expect("restored");
    database
}

/// Returns the scripts for all outboxes of the schema.
fn format_scripts(database: &Database, from: u16) -> String {
    let own = "SELECT outbox, payload FROM postrider.feed
        WHERE outbox IN (SELECT part FROM postrider.migration)";
    let outboxes = database.psql(own).expect("listed");
    let format = |(outbox, payload)| {
        let payload = if payload == "json" { PayloadType::Json } else { PayloadType::Bytea };
        let config = PostgresConfig::new("").outbox(outbox).payload(payload);
        format_tool_script(&config, Migration { from, statements: &[] }).expect("a script")
    };
    outboxes.lines().filter_map(|line| line.split_once('|')).map(format).collect()
}

#[tokio::test]
async fn the_script_upgrades_each_release_as_init_does() {
    for (release, from) in RELEASES {
        let [by_script, by_init] = [restore(release).await, restore(release).await];
        by_script.psql(&format_scripts(&by_script, from)).expect(release);
        init(&by_init.url(), "outbox").await;
        let [by_script, by_init] = [by_script, by_init].map(|database| describe(&database));
        assert_same(&by_script, &by_init);
    }
}

#[tokio::test]
async fn an_upgrade_from_the_last_release_neither_waits_for_appends_nor_makes_them_wait() {
    let database = restore(VERSION_23).await;
    let relay = Role::new(&database, "_relay");
    grant(&database, "grant_relay", &relay.name);
    let writer = open_session(&database.url()).await;
    let load = |prefix: &str| {
        format!(
            "SET lock_timeout = '1s'; SELECT postrider.append('{prefix}' || n, 't', 'T', '')
            FROM generate_series(1, 150) AS n"
        )
    };
    writer.batch_execute(&format!("BEGIN; {}", load("before"))).await.expect("appended");
    let tool = open_session(&database.url()).await;
    let script = format_scripts(&database, 23);
    let upgrade = format!("BEGIN; SET LOCAL lock_timeout = '1s'; {script}");
    tool.batch_execute(&upgrade).await.expect("it does not wait");
    database.psql(&format!("{APPEND}; {}", load("during"))).expect("it does not wait");
    tool.batch_execute("COMMIT").await.expect("committed");
    writer.batch_execute(&format!("{}; COMMIT", load("after"))).await.expect("appended");

    // That release's relay asks this when it starts, and calls the function for an adopted table.
    let relay = relay.connect().await;
    let may_call = "SELECT has_function_privilege('postrider.finish_upgrade()', 'EXECUTE')";
    assert!(query_value::<bool>(&relay, may_call).await);
    relay.batch_execute("SELECT postrider.finish_upgrade()").await.expect("called");
    let oldest = "SELECT compatible_from FROM postrider.compatibility WHERE version = 24";
    assert_eq!(query_value::<i32>(&relay, oldest).await, 23);
}

/// A tool's script for version 23 left the outbox's default and trigger to the first relay.
#[tokio::test]
async fn an_outbox_that_no_relay_has_finished_gets_its_trigger_once_writers_stop() {
    let [database, finished] = [restore(VERSION_23).await, restore(VERSION_23).await];
    let unfinished = "DROP TRIGGER note_moved_keys ON postrider.outbox;
        ALTER TABLE ONLY postrider.outbox ALTER segment
            SET DEFAULT pg_sequence_last_value('postrider.outbox_segment'::regclass);
        INSERT INTO postrider.key_lock VALUES (1), (2)";
    database.psql(unfinished).expect("changed");
    let writer = open_session(&database.url()).await;
    writer.batch_execute(&format!("BEGIN; {APPEND}")).await.expect("appended");
    let opened = PostgresStore::open(PostgresConfig::new(database.url())).await;
    let error = opened.expect_err("a writer is running");
    assert!(error.remedy().is_some_and(|it| it.starts_with("stop its writers")), "{error}");
    assert_eq!(database.psql(VERSION).expect("read"), "23");
    writer.batch_execute("COMMIT").await.expect("committed");

    for one in [&database, &finished] {
        init(&one.url(), "outbox").await;
    }
    assert_same(&describe(&database), &describe(&finished));
    assert_eq!(database.psql("SELECT count(*) FROM postrider.key_lock").expect("read"), "0");
}

#[tokio::test]
async fn an_upgrade_drops_its_own_function_with_the_suffix_and_keeps_the_applications() {
    let database = restore(VERSION_23).await;
    let taken = "ALTER FUNCTION postrider.watch_keys RENAME TO watch_keys$pr;
        UPDATE postrider.routine SET signature = 'postrider.\"watch_keys$pr\"(text)'
            WHERE signature = 'postrider.watch_keys(text)';
        CREATE FUNCTION postrider.watch_keys(text) RETURNS text RETURN $1";
    database.psql(taken).expect("renamed");
    init(&database.url(), "outbox").await;
    let left = "SELECT proname FROM pg_proc WHERE proname LIKE 'watch_keys%'";
    assert_eq!(database.psql(left).expect("listed"), "watch_keys");
}
