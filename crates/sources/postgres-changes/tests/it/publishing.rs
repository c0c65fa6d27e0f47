//! What the publications hold: upgrades, locks, `exclude`, children, new tables.
//!
//! Invariant: each test checks what a consumer gets, or what the application can still do.

use postrider_core::Notice;
use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use serde_json::json;

use crate::support::*;

const PERSON: &str = "CREATE TABLE person (id int PRIMARY KEY, name text, age int, password text);
    INSERT INTO person VALUES (1, 'Ada', 36, 'secret');";
const READINGS: &str = "CREATE TABLE reading (id int PRIMARY KEY, pin text); CREATE SCHEMA parts;
    CREATE TABLE parts.\"One's\" (PRIMARY KEY (id)) INHERITS (reading);
    CREATE TABLE parts.two (PRIMARY KEY (id)) INHERITS (parts.\"One's\");";
const PUBLISHED: &str = "SELECT string_agg(prrelid::regclass::text, ' '
    ORDER BY prrelid::regclass::text COLLATE \"C\") FROM pg_publication_rel";
const RESTRICTED: &str = "SELECT count(prattrs) || ' ' || count(prqual) FROM pg_publication_rel";
const COMMENT: &str = "SELECT min(obj_description(oid, 'pg_publication')) FROM pg_publication";
/// The comment while no filter applies in the relay alone.
const PLAIN_COMMENT: &str = r#"Made by postrider init for "postrider"."outbox""#;

async fn create(tables: &str) -> Fixture {
    Fixture::with(Options::new(Version::V15), tables).await
}

fn person() -> TableConfig {
    TableConfig::new("public.person").hide(texts(&["password"]))
}

fn reading() -> TableConfig {
    TableConfig::new("public.reading").hide(texts(&["pin"]))
}

async fn plan(fixture: &Fixture, config: &ChangesConfig) -> Plan {
    plan_tables(&PostgresConfig::new(fixture.database.url()), config).await.unwrap()
}

/// Leaves a column list, a row filter about which nothing is stored, and a sink that has read the
/// table.
async fn start_with_unrecorded_filter(
    fixture: &Fixture,
    entry: TableConfig,
    mode: SnapshotMode,
) -> TestConsumer {
    let member = format!("person (id, name, age) WHERE ({}\n)", entry.filter.as_ref().unwrap());
    let source = fixture.open(configure([entry]).snapshot(mode)).await;
    source.prepare().await.unwrap();
    fixture.restrict(&member).await;
    let mut consumer = TestConsumer::new(source).await;
    consumer.step().await.unwrap();
    consumer.finish_snapshots().await;
    consumer.entries.clear();
    consumer.kill();
    fixture.sql.wait_until("SELECT NOT bool_or(active) FROM pg_replication_slots").await;
    consumer
}

#[tokio::test]
async fn hiding_a_column_blocks_no_migration() {
    let fixture = create(PERSON).await;
    let mut consumer = fixture.start(configure([person()])).await;
    consumer.finish_snapshots().await;
    let migration = "ALTER TABLE person ALTER name TYPE varchar(200);
        ALTER TABLE person DROP age CASCADE; ALTER TABLE person REPLICA IDENTITY FULL;
        UPDATE person SET name = 'Bob'";
    fixture.sql.run(migration).await;
    assert_eq!(consumer.take(2).await[1]["after"], json!({"id": 1, "name": "Bob"}));
    assert_eq!(fixture.sql.read(COMMENT).await, PLAIN_COMMENT);
}

#[tokio::test]
async fn a_full_identity_is_advised_only_where_updates_work_with_it() {
    let more = "CREATE TABLE virtual (n int PRIMARY KEY, v int GENERATED ALWAYS AS (n) VIRTUAL);
        CREATE TABLE stored (id int PRIMARY KEY, s int GENERATED ALWAYS AS (id) STORED);
        CREATE PUBLICATION theirs FOR TABLE stored;
        CREATE PUBLICATION listed FOR TABLE person (id, name)";
    let fixture = Fixture::new(&[PERSON, more].concat()).await;
    let config =
        configure([person(), TableConfig::new("public.*")].map(|it| it.changed_only(true)));
    let tables = plan(&fixture, &config).await.tables;
    let notes: Vec<_> =
        tables.into_iter().map(|table| Notice::into_texts(table.notes).join("\n")).collect();
    for (notes, words) in notes.iter().zip(["listed", "theirs", "virtual"]) {
        assert!(notes.contains(words) && !notes.contains("IDENTITY FULL"), "{notes}");
    }
    fixture.open(config).await.prepare().await.unwrap();
    let source = fixture.open(configure([person().filter("age > 17")])).await;
    let error = source.prepare().await.unwrap_err().chain();
    assert!(error.contains("replica identity") && !error.contains("IDENTITY FULL"), "{error}");
    fixture.sql.run("UPDATE person SET age = 37").await;
}

#[tokio::test]
async fn init_moves_lists_and_filters_to_the_relay_with_a_backlog_and_no_snapshot() {
    let fixture = create(PERSON).await;
    let entry = person().filter("id in (1, 2, 3) -- few");
    let mut consumer =
        start_with_unrecorded_filter(&fixture, entry.clone(), SnapshotMode::Initial).await;
    assert_eq!(fixture.sql.read(RESTRICTED).await, "1 1");
    assert_eq!(fixture.sql.read(COMMENT).await, PLAIN_COMMENT);
    let writer = connect(&fixture.database.url()).await;
    writer.run("BEGIN; INSERT INTO person (id, password) VALUES (12, 'x'), (2, 'x')").await;
    consumer.source = fixture.open(configure([entry.clone()])).await;
    consumer.source.prepare().await.unwrap();
    writer.run("INSERT INTO person (id, password) VALUES (13, 'x'), (3, 'x'); COMMIT").await;
    assert_eq!(fixture.sql.read(RESTRICTED).await, "0 0");
    assert_ne!(fixture.sql.read(COMMENT).await, PLAIN_COMMENT);
    let row = |id: i32| json!({"id": id, "name": null, "age": null});
    let events = consumer.take(2).await;
    assert_eq!([&events[0]["after"], &events[1]["after"]], [&row(2), &row(3)]);
    consumer.finish_snapshots().await;
    fixture.sql.run("DELETE FROM person WHERE id = 1").await;
    assert_eq!(consumer.take_ops(1).await, ["delete 1"]);
    consumer.kill();
    let database = PostgresConfig::new(fixture.database.url());
    let removal = prepare_removal(&database, &configure([entry])).unwrap();
    fixture.sql.run(&removal.to_sql()).await;
    assert_eq!(fixture.sql.read("SELECT count(*) FROM pg_publication").await, "0");
}

#[tokio::test]
async fn a_filter_that_changes_while_it_moves_causes_a_snapshot() {
    let fixture = create(PERSON).await;
    let entry = person().filter("id > 1");
    let mut consumer = start_with_unrecorded_filter(&fixture, entry, SnapshotMode::Initial).await;
    consumer.source = fixture.open(configure([person().filter("id > 0")])).await;
    consumer.source.prepare().await.unwrap();
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
}

#[tokio::test]
async fn a_reader_holds_the_lock_by_which_the_last_release_recognises_it() {
    let fixture = create(PERSON).await;
    let mut consumer = fixture.start(configure([person()])).await;
    consumer.finish_snapshots().await;
    let locks = "SELECT count(*)::text FROM pg_locks AS l, pg_replication_slots AS r
        WHERE l.classid = 1886352244 AND l.objid = hashtext(r.slot_name::text)::oid";
    assert_eq!(fixture.sql.read(locks).await, "1");
}

#[tokio::test]
async fn an_unrecorded_row_filter_stays_on_the_server_until_init_moves_it() {
    let fixture = create(PERSON).await;
    let entry = person().filter("id > 0");
    let mut consumer =
        start_with_unrecorded_filter(&fixture, entry.clone(), SnapshotMode::Never).await;
    let row = fixture.sql.read("SELECT oid FROM pg_publication_rel").await;
    consumer.source = fixture.open(configure([entry.clone()])).await;
    fixture.sql.run("INSERT INTO person (id) VALUES (-1), (2)").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 2"]);
    assert_eq!(fixture.sql.read("SELECT oid FROM pg_publication_rel").await, row);
    assert_eq!(fixture.sql.read(COMMENT).await, PLAIN_COMMENT);
    let notes = &plan(&fixture, &configure([entry])).await.tables[0].notes;
    let remedy = Some("run postrider init to apply the settings in the relay instead");
    assert!(notes.iter().any(|note| note.remedy() == remedy), "{notes:?}");
    consumer.source.prepare().await.unwrap();
    assert_eq!(fixture.sql.read(RESTRICTED).await, "0 0");
    fixture.sql.run("INSERT INTO person (id) VALUES (-2), (3)").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 3"]);
}

#[tokio::test]
async fn init_locks_only_the_tables_that_change() {
    let fixture = create(&[PERSON, ITEMS].concat()).await;
    let config = configure([person().filter("id > 0"), TableConfig::new("public.*")]);
    let source = fixture.open(config.clone()).await;
    source.prepare().await.unwrap();
    let many = "DO $$ BEGIN FOR n IN 1..60 LOOP
        EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY)', n); END LOOP; END $$";
    fixture.sql.run(many).await;
    let migration = connect(&fixture.database.url()).await;
    migration.run("BEGIN; LOCK person, items").await;
    approve_all(&source).await;
    assert_eq!(fixture.sql.read("SELECT count(*) FROM pg_publication_rel").await, "62");
    let statements = plan(&fixture, &config).await.statements;
    assert!(!statements.iter().any(|sql| sql.contains("ALTER PUBLICATION")), "{statements:?}");
}

#[tokio::test]
async fn children_keep_their_parents_protection_also_under_a_pattern_and_after_they_leave() {
    let fixture = create(&format!("{READINGS} INSERT INTO parts.two VALUES (1, 'x')")).await;
    let config = configure([TableConfig::new("parts.*"), reading()]);
    let mut consumer = fixture.start(config.clone()).await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!((&event["table"], &event["after"]), (&json!("parts.two"), &json!({"id": 1})));
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("CREATE TABLE parts.brief (PRIMARY KEY (id)) INHERITS (reading)").await;
    approve_all(&consumer.source).await;
    let changes = "INSERT INTO parts.brief VALUES (2, 'x'); DROP TABLE parts.brief;
        ALTER TABLE parts.two NO INHERIT parts.\"One's\"; INSERT INTO parts.two VALUES (3, 'x')";
    fixture.sql.run(changes).await;
    consumer.source.prepare().await.unwrap();
    let rows: Vec<_> = consumer.take(2).await.iter().map(|event| event["after"].clone()).collect();
    assert_eq!(rows, [json!({"id": 2}), json!({"id": 3})]);
}

#[tokio::test]
async fn exclude_wins_over_entries_parents_and_partitioned_tables() {
    let more = "CREATE TABLE log (id int PRIMARY KEY) PARTITION BY LIST (id);
        CREATE TABLE log_1 PARTITION OF log FOR VALUES IN (1);
        CREATE TABLE tmp_log PARTITION OF log DEFAULT; CREATE TABLE tmp_copy (id int)";
    let fixture = create(&[READINGS, more].concat()).await;
    let exclude = texts(&["public.tmp_*", "parts.One*"]);
    let config = configure([TableConfig::new("public.*")]).exclude(exclude.clone());
    let skipped = plan(&fixture, &config).await.skipped;
    assert!(matches!(&skipped[..], [one] if one.contains("\"leaf\"")), "{skipped:?}");
    let mut consumer = fixture.start(config.partition_name(PartitionName::Leaf)).await;
    assert_eq!(fixture.sql.read(PUBLISHED).await, "log reading");
    consumer.finish_snapshots().await;
    fixture.sql.run("INSERT INTO log VALUES (2), (1)").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 1"]);
    let cancelled = configure([TableConfig::new("public.tmp_copy")]).exclude(exclude);
    assert!(cancelled.check("x").unwrap_err().chain().contains("cancels this entry"));
}

#[tokio::test]
async fn a_running_source_takes_up_another_exclude() {
    let log = "CREATE TABLE log (id int PRIMARY KEY) PARTITION BY LIST (id);
        CREATE TABLE log_1 PARTITION OF log DEFAULT";
    let fixture = create(&[PERSON, ITEMS, log].concat()).await;
    let config = configure([TableConfig::new("public.*")]);
    let mut consumer = fixture.start(config.clone()).await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    consumer.finish_snapshots().await;
    let refused =
        consumer.source.replace_tables_and_exclude(config.tables.clone(), texts(&["*.*_1"]));
    assert!(refused.await.unwrap_err().chain().contains("its partition"));
    let exclude = texts(&["*.person", "*.log"]);
    consumer.source.replace_tables_and_exclude(config.tables.clone(), exclude).await.unwrap();
    consumer.kill();
    fixture.sql.run("INSERT INTO person VALUES (2); INSERT INTO items VALUES (3)").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 3"]);
    assert!(consumer.source.has_stored_tables().await.unwrap());
    assert!(!fixture.open(config).await.has_stored_tables().await.unwrap());
    consumer.source.prepare().await.unwrap();
    assert_eq!(fixture.sql.read(PUBLISHED).await, "items");
}

#[tokio::test]
async fn what_a_pattern_cannot_capture_is_named_and_stops_no_other_table() {
    let tables = "CREATE ROLE app LOGIN; CREATE SCHEMA s AUTHORIZATION app;
        CREATE TABLE s.theirs (id int PRIMARY KEY);
        DO $$ BEGIN EXECUTE format('GRANT ALL ON DATABASE %I TO app', current_database()); END $$;
        CREATE FOREIGN DATA WRAPPER w; CREATE SERVER far FOREIGN DATA WRAPPER w;
        CREATE FOREIGN TABLE s.far (n int) SERVER far; SET ROLE app;
        CREATE TABLE s.good (id int PRIMARY KEY); CREATE UNLOGGED TABLE s.cache ();
        CREATE MATERIALIZED VIEW s.sums AS SELECT 1; CREATE VIEW s.shown AS SELECT 1;
        CREATE TABLE s.parts (id int PRIMARY KEY) PARTITION BY LIST (id);
        CREATE TABLE s.part PARTITION OF s.parts DEFAULT;
        ALTER TABLE s.parts REPLICA IDENTITY FULL; RESET ROLE";
    let fixture = create(tables).await;
    let database = PostgresConfig::new(fixture.database.url_as("app", None));
    let config = configure([TableConfig::new("s.*")]);
    let skipped = plan_tables(&database, &config).await.unwrap().skipped;
    assert_eq!(skipped.len(), 5, "{skipped:?}");
    for (name, words) in [
        ("s.theirs", "another role owns"),
        ("s.far", "foreign table"),
        ("s.cache", "SET LOGGED"),
        ("s.sums", "materialized view"),
        ("s.parts", "another replica identity"),
        ("s.shown", "is a view"),
    ] {
        let is_named = skipped.iter().any(|text| text.contains(name) && text.contains(words));
        assert_eq!(is_named, name != "s.shown", "{name}: {skipped:?}");
        let error = plan_tables(&database, &configure([TableConfig::new(name)])).await.unwrap_err();
        assert!(error.chain().contains(words), "{}", error.chain());
    }
    let store = PostgresStore::open(database).await.unwrap();
    PostgresChanges::new(store, config).unwrap().prepare().await.unwrap();
    assert_eq!(fixture.sql.read(PUBLISHED).await, "s.good");
}

#[tokio::test]
#[ignore = "slow"]
async fn init_names_who_locks_a_table_and_publishes_the_others() {
    let fixture = create(&[PERSON, ITEMS].concat()).await;
    let vacuum = connect(&fixture.database.url()).await;
    let pid = vacuum.read("pg_backend_pid()").await;
    vacuum.run("BEGIN; LOCK items IN SHARE UPDATE EXCLUSIVE MODE; SELECT 'private'").await;
    let source = fixture.open(configure([TableConfig::new("public.*")])).await;
    let error = source.prepare().await.unwrap_err().chain();
    for words in ["\"items\" is locked", &format!("process {pid} "), "LOCK items IN SHARE"] {
        assert!(error.contains(words) && !error.contains("private"), "{error}");
    }
    assert_eq!(fixture.sql.read(PUBLISHED).await, "person");
}

#[tokio::test]
async fn a_relay_keeps_the_filter_for_a_detached_partition() {
    let tables = "CREATE TABLE log (id int PRIMARY KEY, note text) PARTITION BY LIST (id);
        CREATE TABLE log_old PARTITION OF log DEFAULT; INSERT INTO log VALUES (1, 'private')";
    let fixture = create(&[tables, ";", READINGS].concat()).await;
    let log = TableConfig::new("public.log").filter("id > 1");
    let mut consumer = fixture.start(configure([log, TableConfig::new("public.*")])).await;
    consumer.finish_snapshots().await;
    let migration = "ALTER TABLE log DETACH PARTITION log_old; DROP TABLE parts.two;
        CREATE TABLE more (id int PRIMARY KEY); INSERT INTO more VALUES (2)";
    fixture.sql.run(migration).await;
    approve_all(&consumer.source).await;
    assert_eq!(consumer.take_ops(1).await, ["read 2"]);
    assert_eq!(fixture.sql.read(PUBLISHED).await, "log log_old more parts.\"One's\" reading");
    consumer.finish_snapshots().await;
    fixture.sql.run("INSERT INTO log_old VALUES (0, 'private'), (3, 'public')").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 3"]);
    let noted = "SELECT string_agg(DISTINCT state ->> 'table', ' ') FROM postrider.change_setup
        WHERE state ->> 'gone_at' IS NOT NULL";
    assert_eq!(fixture.sql.read(noted).await, "two", "a dropped child's record can be pruned");
}

#[tokio::test]
async fn a_relay_publishes_new_recreated_and_swapped_tables_and_children() {
    let more = "CREATE TABLE log (id int NOT NULL); CREATE SCHEMA next";
    let fixture = create(&[PERSON, ITEMS, READINGS, more].concat()).await;
    fixture.publish_inserts("public.log").await;
    let entries = ["public.person", "public.reading", "public.*"].map(TableConfig::new);
    let mut consumer = fixture.start(configure(entries)).await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    consumer.finish_snapshots().await;
    let migration = "CREATE TABLE next.person (LIKE person INCLUDING ALL);
        INSERT INTO next.person (id, password) VALUES (2, 'secret');
        DROP TABLE person, items; ALTER TABLE next.person SET SCHEMA public;
        CREATE TABLE items (id int PRIMARY KEY); INSERT INTO items VALUES (3);
        CREATE TABLE fresh (id int PRIMARY KEY); INSERT INTO fresh VALUES (4);
        CREATE TABLE parts.late (PRIMARY KEY (id)) INHERITS (reading);
        INSERT INTO parts.late VALUES (5, 'secret'); ALTER TABLE log ADD PRIMARY KEY (id);
        CREATE TABLE busy (id int PRIMARY KEY); INSERT INTO busy VALUES (6)";
    let began = tokio::time::Instant::now();
    fixture.sql.run(migration).await;
    let index_build = connect(&fixture.database.url()).await;
    index_build.run("BEGIN; LOCK busy IN SHARE MODE").await;
    let events = consumer.take(7).await;
    assert!(began.elapsed().as_secs() >= 5);
    let mut ops: Vec<_> = events.iter().map(summarise).collect();
    ops.sort();
    // A truncate begins the snapshots of the two replaced tables, and of the one with a new key.
    assert_eq!(ops, ["read 2", "read 3", "read 4", "read 5", "truncate", "truncate", "truncate"]);
    index_build.run("COMMIT").await;
    assert_eq!(consumer.take_ops(1).await, ["read 6"]);
    let moved = "SELECT pubname = 'postrider_outbox' FROM pg_publication_tables
        WHERE tablename = 'log'";
    fixture.sql.wait_until(moved).await;
}
