//! Copies of a database that share its system identifier, or lack some of its state.
//!
//! Invariant: appends work before any repair, and every pending event is read after it.

use std::process::Command;
use std::time::Duration;

use postrider_core::{BatchLimit, ErrorKind, Feed, Position, Result};
use postrider_servers::dumps;
use postrider_servers::postgres::{Database, Options, Version};
use postrider_store_postgres::tables::{Database as Internals, Removal};
use postrider_store_postgres::{PostgresConfig, PostgresStore, SchemaOnOpen};

use crate::roles::{Role, grant};
use crate::support::{consumer, create_database, record};

const TABLE: &str = "CREATE TABLE box (id uuid DEFAULT gen_random_uuid(), n serial,
    key text DEFAULT 'k', topic text DEFAULT 't', type text DEFAULT 'T', payload text);
    CREATE INDEX ON box (n)";
const USE_UP: &str = "DO $$ BEGIN
    FOR i IN 1..5000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";
const TRUNCATE_ALL: &str = "DO $$ BEGIN EXECUTE (SELECT 'TRUNCATE ' || string_agg(format('%I.%I',
    schemaname, tablename), ', ') || ' RESTART IDENTITY' FROM pg_tables
    WHERE schemaname IN ('postrider', 'public')); END $$";

/// Runs a script as `psql` does by default: it goes on after an error.
fn run(url: &str, script: &str) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("script.sql");
    std::fs::write(&file, script).expect("written");
    let mut psql = Command::new(Version::V15.find_program("psql").expect("installed"));
    let output = psql.arg("-qX").arg("--file").arg(&file).arg(url).output().expect("started");
    assert!(output.status.success());
    String::from_utf8(output.stderr).expect("text")
}

pub(crate) fn run_cleanly(url: &str, script: &str) {
    let messages = run(url, script);
    assert!(!messages.contains("ERROR"), "{messages}");
}

pub(crate) fn dump(url: &str, options: &[&str]) -> String {
    let mut dump = Command::new(Version::V15.find_program("pg_dump").expect("installed"));
    let output = dump.args(options).arg(url).output().expect("started");
    assert!(output.status.success());
    String::from_utf8(output.stdout).expect("text")
}

/// What logical replication copies: the schema and the rows, but no value of a sequence.
fn dump_without_sequences(url: &str) -> String {
    dump(url, &[]).replace("\nSELECT pg_catalog.setval", "\n--")
}

fn config(url: &str, outbox: &str) -> PostgresConfig {
    PostgresConfig::new(url).outbox(outbox).tick_interval(Duration::ZERO)
}

pub(crate) async fn init(url: &str, outbox: &str) -> PostgresStore {
    PostgresStore::open(config(url, outbox)).await.expect("init")
}

pub(crate) async fn open(url: &str, outbox: &str) -> Result<PostgresStore> {
    PostgresStore::open(config(url, outbox).on_open(SchemaOnOpen::Require)).await
}

fn list_changes(store: &PostgresStore) -> String {
    Internals(store.clone()).list_changes().join("\n")
}

fn append(url: &str, payload: &str) {
    run_cleanly(url, &format!("SELECT postrider.append('k', 't', 'T', '{payload}')"));
}

async fn read(store: &PostgresStore, after: &mut Position) -> Result<Vec<String>> {
    let whole = store.whole().expect("it has one");
    let mut found = Vec::new();
    loop {
        let page = store.read(&whole, after, BatchLimit { records: 2, bytes: 1 << 20 }).await?;
        *after = page.position;
        if page.entries.is_empty() {
            return Ok(found);
        }
        let payloads = page.entries.iter().map(|entry| record(entry).event.payload());
        found.extend(payloads.map(|payload| String::from_utf8_lossy(payload).into_owned()));
    }
}

async fn read_all(store: &PostgresStore) -> Vec<String> {
    read(store, &mut Position::START.clone()).await.expect("readable")
}

/// A database with one event that was read, and the position after it.
async fn create_original() -> (Database, PostgresStore, Position) {
    let database = create_database(Version::V15).await;
    let store = init(&database.url(), "outbox").await;
    append(&database.url(), "read");
    let mut after = Position::START;
    assert_eq!(read(&store, &mut after).await.expect("readable"), ["read"]);
    (database, store, after)
}

/// The clone's ids lie between those of the last tick and of the pending event.
#[tokio::test(flavor = "multi_thread")]
async fn a_dump_in_a_clone_of_its_cluster_keeps_the_pending_events() {
    let original = Options::new(Version::V15).launch().expect("a server");
    let url = original.url("postgres", "postgres");
    let mut after = Position::START;
    let store = init(&url, "outbox").await;
    append(&url, "read");
    assert_eq!(read(&store, &mut after).await.expect("readable"), ["read"]);
    let clone = original.restore_backup().expect("a clone");
    run_cleanly(&url, USE_UP);
    append(&url, "pending");
    let copy = clone.create_database().expect("a database");
    run_cleanly(&copy.url(), &dump(&url, &[]));
    append(&copy.url(), "new");
    let store = open(&copy.url(), "outbox").await.expect("open");
    assert_eq!(read(&store, &mut after).await.expect("readable"), ["pending", "new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_reader_goes_on_after_a_restore_in_place() {
    let (database, store, restored) = create_original().await;
    let url = database.url();
    let older = dump(&url, &["--clean"]);
    for is_refused_first in [false, true] {
        append(&url, "lost");
        let mut lost = restored.clone();
        read(&store, &mut lost).await.expect("readable");
        run_cleanly(&url, &older);
        append(&url, "new");
        if is_refused_first {
            assert_eq!(read(&store, &mut lost).await.expect_err("gone").kind(), ErrorKind::Fenced);
        } else {
            // Drops the cached chunks, but not the newest tick that the store knows of.
            tokio::time::sleep(Duration::from_millis(2_100)).await;
        }
        assert_eq!(read(&store, &mut restored.clone()).await.expect("readable"), ["new"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_that_is_loaded_after_init_is_read() {
    let (original, _store, mut after) = create_original().await;
    append(&original.url(), "pending");
    let copy = create_database(Version::V15).await;
    let store = init(&copy.url(), "outbox").await;
    run(&copy.url(), &dump(&original.url(), &["--data-only"]));
    append(&copy.url(), "new");
    assert_eq!(read(&store, &mut after).await.expect("readable"), ["read", "pending", "new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tick_after_a_savepoint_is_not_taken_for_a_copy() {
    let (database, _store, _) = create_original().await;
    append(&database.url(), "1");
    run_cleanly(&database.url(), "BEGIN; SAVEPOINT s; SELECT postrider.outbox_tick(0); COMMIT");
    append(&database.url(), "2");
    run_cleanly(&database.url(), "SELECT postrider.outbox_tick(0)");
    let ticks = "SELECT count(*), bool_or(anchor) FROM postrider.outbox_tick";
    assert_eq!(database.psql(ticks).expect("counted"), "4|f");
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_work_in_empty_tables_and_init_repairs_them() {
    let (original, running, _) = create_original().await;
    let writer = Role::new(&original, "w");
    grant(&original, "grant_writer", &writer.name);
    let setup = "SELECT postrider.adopt_table('box', '{\"id\": \"n\"}', true, partitions => 3);
        CREATE TABLE old (id int PRIMARY KEY); SELECT postrider.setup_feed('old');
        SELECT postrider.setup_serialised_feed('s', 2); ALTER TABLE old RENAME TO fed";
    run_cleanly(&original.url(), &format!("{TABLE}; {setup}"));
    let copy = create_database(Version::V15).await;
    run_cleanly(&copy.url(), &dump(&original.url(), &["--schema-only"]));
    run_cleanly(&original.url(), TRUNCATE_ALL);
    let error = running.partitions(&consumer("sink")).await.expect_err("it has none");
    assert!(error.to_string().contains("postrider init"), "{error}");
    for database in [&copy, &original] {
        let url = database.url();
        let writes = "INSERT INTO postrider.outbox (key, topic, type, payload)
            VALUES ('k', 't', 'T', 'plain'); INSERT INTO fed VALUES (1);
            INSERT INTO box (payload) VALUES ('adopted'); SELECT postrider.lock_feed('s', 1)";
        run_cleanly(&url, writes);
        append(&database.url_as(&writer.name, None), "appended");
        let error = open(&url, "outbox").await.expect_err("no setup").to_string();
        assert!(error.contains("are empty") && error.contains("postrider init"), "{error}");

        let store = init(&url, "outbox").await;
        assert!(list_changes(&store).contains("repaired"));
        assert_eq!(read_all(&store).await, ["plain", "{ \"id\" : 1 }", "appended"]);
        let adopted = open(&url, "box").await.expect("open");
        assert_eq!(read_all(&adopted).await, ["adopted"]);
        assert_eq!(adopted.list_partitions().await.expect("listed").len(), 3);
        assert_eq!(
            database.psql("SELECT part FROM postrider.role_grant").expect("a row"),
            "writer"
        );
        assert_eq!(list_changes(&init(&url, "outbox").await), "");
        run_cleanly(&url, "SELECT postrider.teardown_serialised_feed('s')");
        for outbox in ["box", "outbox"] {
            Removal::new(&config(&url, outbox), "", "").run(None).await.expect("removed");
        }
        assert_eq!(
            database.psql("SELECT to_regnamespace('postrider') IS NULL").expect("a row"),
            "t"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sequences_that_were_left_behind_lose_nothing() {
    let (original, _store, mut after) = create_original().await;
    let adopt = "INSERT INTO box (payload) VALUES ('1'), ('2');
        SELECT postrider.adopt_table('box', '{}', true, 'with_ids');
        SELECT postrider.adopt_table('box', '{\"number\": \"n\"}', false, 'without_ids');
        SELECT postrider.without_ids_tick(0); INSERT INTO box (payload) VALUES ('3')";
    run_cleanly(&original.url(), &format!("{TABLE}; {adopt}"));
    append(&original.url(), "pending");
    let copy = create_database(Version::V15).await;
    let url = copy.url();
    run_cleanly(&url, &dump_without_sequences(&original.url()));

    append(&url, "new");
    let store = open(&url, "outbox").await.expect("open");
    assert_eq!(read(&store, &mut after).await.expect("no repair"), ["pending", "new"]);

    // More rows than there were, so the sequence alone shows nothing.
    run_cleanly(&url, "INSERT INTO box (payload) SELECT generate_series(4, 7)");
    for outbox in ["with_ids", "without_ids"] {
        let store = open(&url, outbox).await.expect("open");
        let error = store.head(&store.whole().expect("it has one")).await.expect_err("stopped");
        assert!(error.to_string().contains("postrider init"), "{error}");
        let mut found = read_all(&init(&url, outbox).await).await;
        if outbox == "without_ids" {
            found.sort();
        }
        assert_eq!(found, ["1", "2", "3", "4", "5", "6", "7"], "{outbox}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_whose_numbers_start_again_gets_new_event_ids() {
    let (database, _store, _) = create_original().await;
    let url = database.url();
    let insert = "INSERT INTO box (payload) VALUES ('new')";
    let read_id = || database.psql("SELECT id FROM postrider.box").expect("one row");
    for add_columns in [false, true] {
        let mapping = r#"{"id": "n", "number": "n"}"#;
        let adopt = format!("SELECT postrider.adopt_table('box', '{mapping}', {add_columns})");
        run_cleanly(&url, &format!("{TABLE}; {insert}; {adopt}; SELECT postrider.box_tick(0)"));
        let old_id = read_id();
        // The first row counts as delivered.
        let truncate = "TRUNCATE box RESTART IDENTITY; DELETE FROM postrider.box_kept";
        run_cleanly(&url, &format!("{truncate}; {insert}"));
        assert_eq!(read_all(&init(&url, "box").await).await, ["new"]);
        assert_ne!(read_id(), old_id);
        run_cleanly(&url, "SELECT postrider.release_table('box'); DROP TABLE box");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn init_restores_the_privileges_that_a_dump_left_out() {
    let (original, _store, _) = create_original().await;
    let writer = Role::new(&original, "w");
    grant(&original, "grant_writer", &writer.name);
    let copy = create_database(Version::V15).await;
    run_cleanly(&copy.url(), &dump(&original.url(), &["--no-acl", "--no-owner"]));
    let store = open(&copy.url(), "outbox").await.expect("open");
    assert!(store.warnings().await.expect("checked").concat().contains("PUBLIC may run"));

    assert!(list_changes(&init(&copy.url(), "outbox").await).contains("PUBLIC"));
    let open_to_all = "SELECT count(*) FROM pg_proc WHERE pronamespace = 'postrider'::regnamespace
        AND has_function_privilege('public', oid, 'EXECUTE')";
    assert_eq!(copy.psql(open_to_all).expect("counted"), "0");
    append(&copy.url_as(&writer.name, None), "new");
    assert_eq!(read_all(&store).await, ["read", "new"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_renamed_writer_keeps_its_ids_and_its_grant() {
    let (database, _store, _) = create_original().await;
    let mut writer = Role::new(&database, "w");
    grant(&database, "grant_writer", &writer.name);
    let repeat = "SELECT postrider.append('k', 't', 'T', 'x', id => md5('')::uuid,
        on_duplicate => 'ignore')";
    run_cleanly(&writer.url(), repeat);
    run_cleanly(&database.url(), &format!("ALTER ROLE {0} RENAME TO {0}2", writer.name));
    writer.name.push('2');
    run_cleanly(&writer.url(), repeat);
    init(&database.url(), "later").await;
    run_cleanly(&writer.url(), "SELECT postrider.later_append('k', 't', 'T', 'x')");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn only_the_owner_upgrades_and_init_reports_it() {
    let schema = &dumps::read("1516d68", "postgres-schema.psql");
    let database = create_database(Version::V15).await;
    run_cleanly(&database.url(), schema);
    let rows = "INSERT INTO postrider.migration VALUES ('', 19), ('outbox', 19);
        INSERT INTO postrider.feed (outbox, payload) VALUES ('outbox', 'bytea');
        INSERT INTO postrider.generation VALUES ('outbox', 0, 8, 0); SET search_path = '';
        SELECT postrider.note_routines('{}')";
    run_cleanly(&database.url(), rows);
    let relay = Role::new(&database, "r");
    grant(&database, "grant_relay", &relay.name);
    let copy = create_database(Version::V15).await;
    run_cleanly(&copy.url(), &dump(&database.url(), &["--schema-only", "--no-acl"]));

    let error = PostgresStore::open(config(&relay.url(), "outbox")).await.expect_err("no owner");
    assert!(error.to_string().ends_with("`postrider init` as role \"postgres\""), "{error}");
    let changes = list_changes(&init(&database.url(), "outbox").await);
    assert_eq!(changes.lines().next(), Some("upgraded the tables from version 19 to 24"));
    assert_eq!(list_changes(&init(&relay.url(), "outbox").await), "");

    let store = init(&copy.url(), "outbox").await;
    append(&copy.url(), "new");
    assert_eq!(read_all(&store).await, ["new"], "empty tables of that version are repaired too");
}
