//! The owner's migrations of an adopted table work. The feed then continues, or names the remedy.

use std::process::Command;
use std::time::Duration;

use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio_postgres::Client;

use crate::by_sql::{collect_notices, create_database, expect_error};
use crate::support::{Follower, on_both_versions, open_session, query_value, record};
use crate::upgrade::VERSION_12;

on_both_versions! {
    every_column_can_change_and_no_event_is_lost
    renamed_columns_are_followed_and_no_event_changes
    a_read_only_reader_follows_a_rename_and_gets_no_other_column
    a_restored_table_is_read_by_names_and_then_follows_a_rename
    a_dropped_table_is_named_and_a_new_one_is_adopted
    an_upgrade_frees_the_columns_and_changes_no_event
    a_local_time_is_reported_until_its_zone_is_named
    outside_utc_a_local_time_is_not_used_until_its_zone_is_named
    rows_wait_while_the_added_columns_are_changed
    a_renamed_key_of_a_fed_table_is_reported
    only_a_call_that_omits_a_mapped_field_gets_a_warning
}

const TABLE: &str = "CREATE TABLE box (id serial PRIMARY KEY, key varchar(9) DEFAULT 'k',
    topic text DEFAULT 't', type text DEFAULT 'T', payload json DEFAULT '1', note int,
    created_at timestamp DEFAULT '2026-07-01 12:00')";
const INSERT: &str = "INSERT INTO box DEFAULT VALUES";
const TICK: &str = "SELECT postrider.tick('box', 0)";
const WARNINGS: &str = "SELECT string_agg(w, chr(10)) FROM postrider.adopted_warnings('box') AS w";

async fn run(client: &Client, sql: &str) {
    client.batch_execute(sql).await.expect(sql);
}

async fn open(database: &Database) -> postrider_core::Result<PostgresStore> {
    let options = PostgresConfig::new(database.url()).outbox("box");
    PostgresStore::open(options.tick_interval(Duration::ZERO)).await
}

/// Returns the statements at the end of a message.
fn find_remedy(message: &str) -> &str {
    &message[message.find("SELECT postrider.").expect(message)..]
}

async fn every_column_can_change_and_no_event_is_lost(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    for add_columns in [true, false] {
        run(
            &client,
            &format!("{TABLE}; SELECT postrider.adopt_table('box', '{{}}', {add_columns})"),
        )
        .await;
        let mut follower = Follower::new(open(&database).await.expect("open"));
        for (change, stops) in [
            ("ALTER key TYPE varchar(255), ALTER type TYPE varchar(20)", false),
            ("ALTER id TYPE bigint, ALTER key TYPE text, ALTER payload TYPE jsonb", false),
            ("RENAME note TO remark", false),
            ("DROP remark, ADD other text", false),
            ("ALTER created_at TYPE timestamptz", true),
            ("ALTER payload TYPE text", true),
            ("RENAME key TO aggregateid", false),
            ("DROP created_at", true),
        ] {
            run(&client, &format!("{INSERT}; ALTER TABLE box {change}; {INSERT}")).await;
            if stops {
                let error = follower.read_entries().await.expect_err(change);
                assert!(error.is_retryable(), "{error}");
                let warnings = follower.store.warnings().await.expect("warnings");
                assert!(error.to_string().ends_with(&warnings[0]), "{error}: {warnings:?}");
                run(&client, find_remedy(&warnings[0])).await;
            }
            assert_eq!(follower.read_entries().await.expect(change).len(), 2, "{change}");
        }
        run(&client, "SELECT postrider.release_table('box'); DROP TABLE box").await;
    }
}

const SWAP: &str = "ALTER TABLE box RENAME key TO x; ALTER TABLE box RENAME topic TO key;
    ALTER TABLE box RENAME x TO topic";
const FIELDS: &str = "SELECT string_agg(DISTINCT key || topic || type, ',') FROM postrider.box";

async fn renamed_columns_are_followed_and_no_event_changes(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    for add_columns in [true, false] {
        let adopt = format!("SELECT postrider.adopt_table('box', '{{}}', {add_columns})");
        run(&client, &format!("{TABLE}; {adopt}")).await;
        let mut follower = Follower::new(open(&database).await.expect("open"));
        for change in [
            SWAP,
            "ALTER TABLE box RENAME topic TO k1; ALTER TABLE box ADD topic text DEFAULT 'other'",
            "ALTER TABLE box RENAME k1 TO k2; ALTER TABLE box ADD k1 integer DEFAULT 7",
            "ALTER TABLE box DROP note; ALTER TABLE box RENAME created_at TO \"At\"",
            "ALTER TABLE box RENAME payload TO body; ALTER TABLE box ALTER k2 TYPE text",
            "ALTER TABLE box RENAME id TO n; ALTER TABLE box ADD id uuid",
            "ALTER TABLE box ALTER body TYPE text",
        ] {
            run(&client, &format!("{INSERT}; {change}; {INSERT}")).await;
            if change.contains("body TYPE") {
                // The remedy must have the present names.
                run(&client, find_remedy(&expect_error(&client, TICK).await.1)).await;
            }
            let entries = follower.read_entries().await.expect(change);
            let keys =
                Vec::from_iter(entries.iter().map(|entry| record(entry).event.key().as_str()));
            assert_eq!(keys, ["k", "k"], "{change}");
            assert_eq!(query_value::<String>(&client, FIELDS).await, "ktT", "{change}");
        }
        run(&client, "SELECT postrider.release_table('box'); DROP TABLE box").await;
    }
}

async fn a_read_only_reader_follows_a_rename_and_gets_no_other_column(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    let adopt = "SELECT postrider.adopt_table('box', partitions => 1, add_columns => false)";
    run(&client, &format!("{TABLE}; {INSERT}; {adopt}")).await;
    run(&client, TICK).await;
    let reader = open_session(&database.url()).await;
    run(&reader, "SET default_transaction_read_only = on").await;
    let read = "SELECT key || topic || type FROM postrider.read_feed('box', 0, NULL)";
    for change in ["DROP note", "RENAME type TO kind"] {
        run(&client, &format!("ALTER TABLE box {change}")).await;
        assert_eq!(query_value::<String>(&reader, read).await, "ktT", "{change}");
        run(&client, TICK).await;
    }
    run(&client, SWAP).await;
    for sql in [read, FIELDS] {
        assert_eq!(expect_error(&reader, sql).await.0, "PR010");
    }
    run(&client, TICK).await;
    assert_eq!(query_value::<String>(&reader, read).await, "ktT");

    // The new column would get the numbers, and the old one none.
    let replace = "ALTER TABLE box RENAME id TO old; ALTER TABLE box ADD id bigint;
        ALTER SEQUENCE box_id_seq OWNED BY box.id";
    run(&client, replace).await;
    assert!(expect_error(&client, TICK).await.1.contains("has its sequence"));
}

async fn a_restored_table_is_read_by_names_and_then_follows_a_rename(version: Version) {
    let original = create_database(version);
    let copy = create_database(version);
    let client = open_session(&original.url()).await;
    // Each column gets the number of its neighbour in the copy.
    let table = TABLE.replace("(id serial", "(gone int, id serial");
    let adopt =
        "ALTER TABLE box DROP gone; SELECT postrider.adopt_table('box', add_columns => false)";
    run(&client, &format!("{table}; {adopt}; {INSERT}; {SWAP}")).await;
    run(&client, TICK).await;
    run(&open_session(&copy.url()).await, "DROP SCHEMA postrider CASCADE").await;
    let dump = tempfile::NamedTempFile::new().expect("a file");
    for (program, url) in [("pg_dump", original.url()), ("psql", copy.url())] {
        let mut command = Command::new(version.find_program(program).expect(program));
        let output = command.arg("-f").arg(dump.path()).arg("-d").arg(url).output();
        assert!(output.expect(program).status.success(), "{program}");
    }
    let client = open_session(&copy.url()).await;
    assert_eq!(query_value::<String>(&client, FIELDS).await, "ktT");
    for sql in [TICK, SWAP, TICK] {
        run(&client, sql).await;
    }
    assert_eq!(query_value::<String>(&client, FIELDS).await, "ktT");
}

async fn a_dropped_table_is_named_and_a_new_one_is_adopted(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    run(&client, &format!("{TABLE}; {INSERT}; SELECT postrider.adopt_table('box', '{{}}', true)"))
        .await;
    run(&client, &format!("DROP TABLE box CASCADE; {TABLE}; {INSERT}; {INSERT}")).await;
    let refused = open(&database).await.expect_err("refused").to_string();
    assert_eq!(expect_error(&client, TICK).await.0, "PR010");
    run(&client, find_remedy(&refused)).await;
    let mut follower = Follower::new(open(&database).await.expect("open"));
    assert_eq!(follower.read_entries().await.expect("read").len(), 2);
}

async fn an_upgrade_frees_the_columns_and_changes_no_event(version: Version) {
    let database = crate::support::create_database(version).await;
    let client = open_session(&database.url()).await;
    run(&client, VERSION_12).await;
    // After these changes, the mapping alone would choose other columns than the view has.
    let before = format!(
        r#"{TABLE}; ALTER TABLE box ADD at timestamptz DEFAULT now(); {INSERT};
        SELECT postrider.adopt_table('box', '{{"key": "at", "topic": {{"value": "a\\b''c"}}}}',
            add_columns => false);
        ALTER TABLE box RENAME payload TO body; ALTER TABLE box ADD headers json DEFAULT '{{}}';
        SELECT postrider.adopt_table('box', '{{"payload": "body"}}', false, outbox => 'plain')"#
    );
    run(&client, &before).await;
    let rows = "SELECT b::text FROM postrider.box AS b";
    let expected: String = query_value(&client, rows).await;
    open(&database).await.expect("upgrade");
    run(&client, "ALTER TABLE box ALTER id TYPE bigint, ALTER type TYPE varchar(9)").await;
    run(&client, &format!("SET standard_conforming_strings = off; {TICK}")).await;
    assert_eq!(query_value::<String>(&client, rows).await, expected);

    let follows = "the text of its key at follows the settings";
    assert!(query_value::<String>(&client, WARNINGS).await.contains(follows));
}

async fn a_local_time_is_reported_until_its_zone_is_named(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    run(
        &client,
        &format!("{TABLE}; {INSERT}; SELECT postrider.adopt_table('box', add_columns => false)"),
    )
    .await;
    run(&client, "SET timezone = 'America/Los_Angeles'").await;
    let warnings: String = query_value(&client, WARNINGS).await;
    run(&client, find_remedy(&warnings)).await;
    let is_right = "SELECT created_at = '2026-07-01 19:00+00' FROM postrider.box";
    assert!(query_value::<bool>(&client, is_right).await);
    assert!(!query_value::<String>(&client, WARNINGS).await.contains("time zone"));
    for zone in [r#""+02:00""#, r#""Mars""#, "2"] {
        let adopt = format!(r#"SELECT postrider.adopt_table('box', '{{"time_zone": {zone}}}')"#);
        assert_eq!(expect_error(&client, &adopt).await.0, "22023", "{zone}");
    }
}

async fn outside_utc_a_local_time_is_not_used_until_its_zone_is_named(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    let adopt = "SELECT postrider.adopt_table('box', add_columns => false)";
    let is_unused = "SELECT created_at IS NULL FROM postrider.box";
    run(&client, &format!("{TABLE}; {INSERT}")).await;
    // London is in UTC for half of the year. A later call from another zone changes nothing.
    for zone in ["Europe/London", "UTC"] {
        run(&client, &format!("SET timezone = '{zone}'; {adopt}")).await;
        assert!(query_value::<bool>(&client, is_unused).await, "{zone}");
    }
    let mut follower = Follower::new(open(&database).await.expect("open"));
    assert_eq!(follower.read_entries().await.expect("read").len(), 1);
    run(&client, "SET timezone = 'Europe/London'").await;
    let warnings: String = query_value(&client, WARNINGS).await;
    assert!(warnings.contains("is not used"), "{warnings}");
    run(&client, find_remedy(&warnings)).await;
    let is_right = "SELECT created_at = '2026-07-01 11:00+00' FROM postrider.box";
    assert!(query_value::<bool>(&client, is_right).await);

    // A table that was adopted in UTC keeps its times.
    let again = format!("SET timezone = 'UTC'; {adopt}; SET timezone = 'Asia/Tokyo'; {adopt}");
    run(&client, &format!("SELECT postrider.release_table('box'); {again}")).await;
    assert!(!query_value::<bool>(&client, is_unused).await);
}

async fn rows_wait_while_the_added_columns_are_changed(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    run(&client, &format!("{TABLE}; SELECT postrider.adopt_table('box', '{{}}', true)")).await;
    let mut follower = Follower::new(open(&database).await.expect("open"));
    for (column, change, repair) in [
        ("postrider_xid", "SET DEFAULT '3'", "SET DEFAULT pg_current_xact_id()"),
        ("postrider_xid", "DROP NOT NULL", "SET NOT NULL"),
        ("postrider_seq", "SET GENERATED BY DEFAULT", "SET GENERATED ALWAYS"),
    ] {
        run(&client, &format!("ALTER TABLE box ALTER {column} {change}; {INSERT}")).await;
        let error = follower.read_entries().await.expect_err(change);
        assert_eq!(error.code().map(|code| code.id), Some("adopted.columns"), "{error}");
        run(&client, &format!("ALTER TABLE box ALTER {column} {repair}")).await;
        assert_eq!(follower.read_entries().await.expect(repair).len(), 1);
    }
}

async fn only_a_call_that_omits_a_mapped_field_gets_a_warning(version: Version) {
    let database = create_database(version);
    run(&open_session(&database.url()).await, TABLE).await;
    for (mapping, warnings) in [(r#"{"key": "type"}"#, 0), (r#"{"key": "key"}"#, 0), ("{}", 1)] {
        let adopt =
            format!("SELECT postrider.adopt_table('box', '{mapping}', add_columns => false)");
        let notices = collect_notices(&database.url(), &adopt).await;
        let found = notices.iter().filter(|text| text.starts_with("the mapping of outbox"));
        assert_eq!(found.count(), warnings, "{mapping}: {notices:?}");
    }
}

async fn a_renamed_key_of_a_fed_table_is_reported(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    let feed = "SELECT postrider.setup_feed('box')";
    let warnings = "SELECT ARRAY(SELECT postrider.table_feed_warnings('outbox'))";
    let changes = "ALTER TABLE box ALTER id TYPE bigint, DROP note";
    run(&client, &format!("{TABLE}; {feed}; {changes}; {INSERT}")).await;
    run(&client, "ALTER TABLE box RENAME id TO number").await;
    let found: Vec<String> = query_value(&client, warnings).await;
    assert!(matches!(&found[..], [one] if one.contains("has lost the column id")), "{found:?}");
    run(&client, &format!("{feed}; {INSERT}")).await;
    assert_eq!(query_value::<Vec<String>>(&client, warnings).await, [""; 0]);
}
