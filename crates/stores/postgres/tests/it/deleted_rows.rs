//! An adopted table delivers each row once, whatever the application does to it afterwards.
//!
//! Invariant: no statement of the application fails because of the triggers.

use std::collections::BTreeSet;

use postrider_core::{BatchLimit, Entry, Feed, Position, Record, Result};
use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::PostgresStore;
use tokio_postgres::Client;

use crate::copies::{dump, init, run_cleanly};
use crate::roles::Role;
use crate::support::{create_database, on_both_versions, open_session, query_value, record};

on_both_versions! {
    every_way_to_remove_a_row_delivers_it_once
    partitions_deliver_each_row_once
    a_deleted_row_survives_a_migration_of_any_column
    a_batch_reads_only_its_own_rows
}

const COLUMNS: &str = "id bigserial, key varchar(2000) DEFAULT 'k', topic text DEFAULT 't',
    type text DEFAULT 'T', payload json DEFAULT '0', note int DEFAULT 1";

/// The adopted table `box`, a session of its application, and a consumer.
pub(crate) struct Adopted {
    pub(crate) app: Client,
    pub(crate) store: PostgresStore,
    pub(crate) position: Position,
    pub(crate) database: Database,
}

impl Adopted {
    pub(crate) async fn create(version: Version, add_columns: bool) -> Self {
        let table = format!("CREATE TABLE box ({COLUMNS}, PRIMARY KEY (id))");
        Self::create_with(version, &table, &format!("'{{}}', {add_columns}")).await
    }

    pub(crate) async fn create_partitioned(version: Version) -> Self {
        let table = format!(
            "CREATE TABLE box ({COLUMNS}) PARTITION BY LIST (note); CREATE INDEX ON box (id);
            CREATE TABLE box_1 PARTITION OF box FOR VALUES IN (1)"
        );
        Self::create_with(version, &table, "'{}', false").await
    }

    pub(crate) async fn create_with(version: Version, table: &str, arguments: &str) -> Self {
        let database = create_database(version).await;
        init(&database.url(), "outbox").await;
        let app = open_session(&database.url()).await;
        let sql =
            format!("{table}; SELECT postrider.adopt_table('box', {arguments}, partitions => 1)");
        app.batch_execute(&sql).await.expect("adopted");
        let store = init(&database.url(), "box").await;
        Self { app, store, position: Position::START, database }
    }

    /// Runs each statement as its own transaction. A number alone inserts a row with that payload.
    pub(crate) async fn run(&self, script: &str) {
        for statement in script.split(';').map(str::trim) {
            let sql = match statement.parse::<u32>() {
                Ok(number) => format!("INSERT INTO box (payload) VALUES ('{number}')"),
                Err(_) => statement.to_owned(),
            };
            self.app.batch_execute(&sql).await.expect(&sql);
        }
    }

    /// Reads what is new in pages of two, and stores the consumer's checkpoint.
    pub(crate) async fn read_entries(&mut self) -> Result<Vec<Entry>> {
        let whole = self.store.whole().expect("it has one");
        let mut found = Vec::new();
        loop {
            let limit = BatchLimit { records: 2, bytes: 1 << 20 };
            let page = self.store.read(&whole, &self.position, limit).await?;
            self.position = page.position;
            if page.entries.is_empty() {
                break;
            }
            found.extend(page.entries);
        }
        let sql = "INSERT INTO postrider.checkpoint (outbox, consumer, partition, position)
            VALUES ('box', 'c', '0/1', $1) ON CONFLICT (outbox, consumer, partition)
            DO UPDATE SET position = $1";
        self.app.execute(sql, &[&self.position.as_bytes()]).await.expect("saved");
        Ok(found)
    }

    pub(crate) async fn read_records(&mut self) -> Vec<Record> {
        self.read_entries().await.expect("readable").iter().map(record).cloned().collect()
    }

    /// Returns the payloads of what is new, with spaces between them.
    pub(crate) async fn read(&mut self) -> String {
        format_payloads(&self.read_records().await)
    }

    pub(crate) async fn count_kept(&self) -> i64 {
        query_value(&self.app, "SELECT count(*) FROM postrider.box_kept").await
    }

    pub(crate) async fn list_problems(&self) -> String {
        self.store.warnings().await.expect("checked").concat()
    }
}

pub(crate) fn format_payloads(records: &[Record]) -> String {
    let texts = records.iter().map(|it| String::from_utf8_lossy(it.event.payload()));
    Vec::from_iter(texts).join(" ")
}

async fn every_way_to_remove_a_row_delivers_it_once(version: Version) {
    for add_columns in [true, false] {
        let mut table = Adopted::create(version, add_columns).await;
        let role = Role::new(&table.database, "app").name.clone();
        let without_rights = format!(
            "CREATE ROLE {role}; GRANT ALL ON box, box_id_seq TO {role}; SET ROLE {role};
            BEGIN ISOLATION LEVEL SERIALIZABLE; 1; DELETE FROM box; 2; TRUNCATE box; COMMIT;
            RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}"
        );
        for (script, expected) in [
            ("BEGIN; 1; DELETE FROM box; COMMIT; BEGIN; 2; DELETE FROM box; COMMIT", "1 2"),
            ("1; 2; 3; TRUNCATE box; 4", "1 2 3 4"),
            ("INSERT INTO box (payload) VALUES ('1'), ('2'), ('3'); DELETE FROM box", "1 2 3"),
            ("BEGIN; 1; DELETE FROM box; ROLLBACK; 2; BEGIN; DELETE FROM box; ROLLBACK", "2"),
            ("BEGIN; SAVEPOINT s; 1; DELETE FROM box; RELEASE s; COMMIT", "1"),
            ("ALTER TABLE box DISABLE TRIGGER ALL; 1; ALTER TABLE box ENABLE TRIGGER ALL", "1"),
            ("SELECT postrider.keep_deleted_rows('box')", ""),
            (
                "SET session_replication_role = replica; 1; DELETE FROM box; 2; TRUNCATE box;
                RESET ALL",
                "1 2",
            ),
            (
                "BEGIN; INSERT INTO box (payload) VALUES (NULL); UPDATE box SET payload = '7';
                DELETE FROM box; COMMIT",
                "7",
            ),
            (
                "1; INSERT INTO box (id) SELECT id FROM box ON CONFLICT (id)
                DO UPDATE SET payload = '2'; DELETE FROM box",
                "2",
            ),
            (&without_rights, "1 2"),
        ] {
            table.run(script).await;
            assert_eq!(table.read().await, expected, "{script}");
            assert_eq!(table.list_problems().await, "", "{script}");
        }
        run_cleanly(&table.database.url(), "COPY box (payload) FROM STDIN;\n1\n2\n\\.\n");
        table.run("DELETE FROM box").await;
        assert_eq!(table.read().await, "1 2");

        table
            .run("INSERT INTO box (key) VALUES (NULL), (repeat('k', 1500)); DELETE FROM box")
            .await;
        let entries = table.read_entries().await.expect("readable");
        assert!(matches!(entries[..], [Entry::Malformed(_), Entry::Malformed(_)]), "{entries:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_loaded_again_repeats_no_row() {
    for add_columns in [true, false] {
        let mut table = Adopted::create(Version::V15, add_columns).await;
        table.run("1; 2; 3").await;
        assert_eq!(table.read().await, "1 2 3");
        table.run("4; 5; 6").await;
        let rows = dump(&table.database.url(), &["--data-only", "--table", "public.box"]);
        run_cleanly(&table.database.url(), &format!("TRUNCATE box; {rows}"));
        assert_eq!(table.read().await, "4 5 6");
        table.run("7; DELETE FROM box").await;
        table.position = Position::START;
        assert_eq!(table.read().await, "1 2 3 4 5 6 7");
        assert_eq!(table.list_problems().await, "");
    }
}

async fn partitions_deliver_each_row_once(version: Version) {
    let mut table = Adopted::create_partitioned(version).await;
    for (script, expected) in [
        ("1; INSERT INTO box_1 (payload) VALUES ('2'); DELETE FROM box_1", "1 2"),
        ("1; TRUNCATE box_1; 2; TRUNCATE box", "1 2"),
        (
            "CREATE TABLE box_2 (LIKE box INCLUDING DEFAULTS);
            INSERT INTO box_2 (payload, note) VALUES ('1', 2), ('2', 2);
            ALTER TABLE box ATTACH PARTITION box_2 FOR VALUES IN (2);
            DELETE FROM box_2 WHERE payload::text = '1'; TRUNCATE box",
            "1 2",
        ),
        ("1; 2; 3; UPDATE box SET note = 2", "1 2 3"),
        (
            "1; ALTER TABLE box ALTER key TYPE text, ADD extra int; 2; DELETE FROM box;
            ALTER TABLE box RENAME type TO kind; 3; DELETE FROM box; ALTER TABLE box DROP extra; 4",
            "1 2 3 4",
        ),
        ("0; UPDATE box SET note = 3 - note, payload = '5'; UPDATE box SET payload = '6'", "6"),
        ("UPDATE box SET note = 1; 4; UPDATE box SET note = 2; DELETE FROM box", "4"),
        // A detached partition keeps a trigger, but its later rows are no events.
        (
            "SELECT postrider.keep_deleted_rows('box'); ALTER TABLE box DETACH PARTITION box_2;
            INSERT INTO box_2 (note) VALUES (2); TRUNCATE box_2",
            "",
        ),
        // No trigger fires for a dropped partition, as the manual says.
        ("1; DROP TABLE box_1", ""),
    ] {
        table.run(script).await;
        assert_eq!(table.read().await, expected, "{script}");
    }
}

async fn a_deleted_row_survives_a_migration_of_any_column(version: Version) {
    for add_columns in [true, false] {
        let mut table = Adopted::create(version, add_columns).await;
        let number = if add_columns { "postrider_seq" } else { "id" };
        let insert = "INSERT INTO box DEFAULT VALUES; DELETE FROM box";
        for (change, mapping) in [
            ("ALTER key TYPE text, ALTER payload TYPE jsonb", None),
            ("DROP note, ADD other text", None),
            ("ALTER id TYPE integer", None),
            (&format!("RENAME {number} TO place"), None),
            (&format!("RENAME place TO {number}"), None),
            ("RENAME payload TO body", None),
            ("RENAME key TO x; ALTER TABLE box RENAME topic TO key", None),
            ("RENAME key TO topic; ALTER TABLE box RENAME x TO key", None),
            ("DROP type", Some(r#"{"payload": "body", "type": {"value": "T"}}"#)),
        ] {
            // The session has planned the trigger's queries before the change.
            table.run(&format!("{insert}; ALTER TABLE box {change}; {insert}")).await;
            if let Some(mapping) = mapping {
                assert!(table.read_entries().await.expect_err(change).is_retryable());
                table.run(&format!("SELECT postrider.adopt_table('box', '{mapping}')")).await;
            }
            table.run(&format!("{insert}; INSERT INTO box DEFAULT VALUES; TRUNCATE box")).await;
            let records = table.read_records().await;
            let ids = BTreeSet::from_iter(records.iter().map(|it| it.event.id()));
            assert_eq!((records.len(), ids.len()), (4, 4), "{change}");
            for Record { event, .. } in &records {
                let fields = [event.key().as_str(), event.topic().as_str()];
                assert_eq!((fields, &event.payload()[..]), (["k", "t"], &b"0"[..]), "{change}");
            }
        }
        // Nothing can be delivered without a number, but the application goes on.
        let drop = format!("ALTER TABLE box DROP {number}, DROP key, DROP topic, DROP body");
        table.run(&format!("{drop}; {insert}; INSERT INTO box DEFAULT VALUES; TRUNCATE box")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_row_is_the_same_event_whatever_the_settings_of_the_session() {
    for (kind, value) in
        [("json", r#"{ "b":1,  "a":1e2}"#), ("text", r"a\b é"), ("bytea", r"\x00ff80")]
    {
        let sql = format!(
            r#"CREATE TABLE box (id bigserial, key timestamptz DEFAULT '2026-01-02 03:04+00',
            topic text DEFAULT 't', type text DEFAULT 'T', payload {kind} DEFAULT '{value}',
            headers jsonb DEFAULT '{{"n": 1}}', created_at timestamptz DEFAULT now())"#
        );
        let mut table = Adopted::create_with(Version::V15, &sql, "'{}', true").await;
        let mut in_place = Vec::new();
        for removal in
            ["DELETE FROM box", "TRUNCATE box", "ALTER TABLE box RENAME type TO kind; TRUNCATE box"]
        {
            table.run("RESET ALL; INSERT INTO box DEFAULT VALUES").await;
            in_place.extend(table.read_records().await);
            let settings = "SET timezone = 'Asia/Tokyo'; SET datestyle = 'German'";
            table.run(&format!("{settings}; {removal}")).await;
        }
        let unmapped = "SELECT count(unmapped) FROM postrider.box_kept";
        assert_eq!(query_value::<i64>(&table.app, unmapped).await, 1);
        table.position = Position::START;
        table.store = init(&table.database.url(), "box").await;
        assert_eq!(table.read_records().await, in_place);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_payload_can_be_fetched_after_its_row_was_deleted() {
    let mut table = Adopted::create(Version::V15, true).await;
    table.run("INSERT INTO box (payload) VALUES (to_json(repeat('x', 5000000)))").await;
    let id: String = query_value(&table.app, "SELECT id::text FROM postrider.box").await;
    table.run("DELETE FROM box").await;
    let length = format!("SELECT octet_length(postrider.box_payload(1, '{id}'))");
    assert_eq!(query_value::<i32>(&table.app, &length).await, 5_000_002);
    assert_eq!(table.read().await.len(), 5_000_002);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_delete_uses_no_subtransaction_ids() {
    let table = Adopted::create(Version::V15, true).await;
    table.run("INSERT INTO box (key) SELECT 'k' FROM generate_series(1, 200)").await;
    table.run("DELETE FROM box").await;
    let writers = "SELECT count(DISTINCT xmin::text) FROM postrider.box_kept";
    assert_eq!(query_value::<i64>(&table.app, writers).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_saves_its_rows_in_one_statement() {
    let mut table = Adopted::create(Version::V15, true).await;
    table.run("1; 2; 3; SET track_functions = 'pl'; BEGIN; TRUNCATE box").await;
    let calls = "SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_xact_user_functions
        WHERE funcname = 'box_save'";
    assert_eq!(query_value::<i64>(&table.app, calls).await, 0);
    table.run("4; DELETE FROM box").await;
    assert_eq!(query_value::<i64>(&table.app, calls).await, 1);
    table.run("COMMIT").await;
    assert_eq!(table.read().await, "1 2 3 4");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_saves_its_rows_one_by_one_if_that_statement_fails() {
    let mut table = Adopted::create(Version::V15, true).await;
    let refuse_several = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM 1 / (count(*) = 1)::int FROM added; RETURN NULL; END';
        CREATE TRIGGER refuse AFTER INSERT ON postrider.box_kept REFERENCING NEW TABLE AS added
            EXECUTE FUNCTION refuse()";
    table.app.batch_execute(refuse_several).await.expect("created");
    table.run("1; 2; 3; TRUNCATE box; 4").await;
    assert_eq!((table.count_kept().await, &*table.read().await), (3, "1 2 3 4"));
}

async fn a_batch_reads_only_its_own_rows(version: Version) {
    for add_columns in [Some(true), Some(false), None] {
        let table = match add_columns {
            Some(add_columns) => Adopted::create(version, add_columns).await,
            None => Adopted::create_partitioned(version).await,
        };
        let read = "SELECT count(id) FROM postrider.box_read(0, 0, 100, 1000000)";
        // The plans are made while the tables are empty.
        table.run(&format!("1; ANALYZE; SELECT postrider.tick('box', 0); {read}")).await;
        table
            .run(
                "INSERT INTO box (key) SELECT 'k' FROM generate_series(1, 4000);
                DELETE FROM box WHERE id % 2 = 0; SELECT postrider.tick('box', 0); BEGIN",
            )
            .await;
        let touched = "SELECT sum(pg_stat_get_xact_tuples_returned(oid))::bigint FROM pg_class
            WHERE relname ~ '^box(_kept|_1)?($|_.*(idx|pkey)$)'";
        // An index that is scanned whole returns few rows, and shows only in its pages.
        let pages = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid))::bigint FROM pg_class
            WHERE relname ~ '^box_kept_.*idx$'";
        let pages_before: i64 = query_value(&table.app, pages).await;
        let before: i64 = query_value(&table.app, touched).await;
        assert_eq!(query_value::<i64>(&table.app, read).await, 100);
        let touched = query_value::<i64>(&table.app, touched).await - before;
        assert!((100..500).contains(&touched), "{touched}");
        let pages = query_value::<i64>(&table.app, pages).await - pages_before;
        assert!((100..400).contains(&pages), "{pages}");
    }
}
