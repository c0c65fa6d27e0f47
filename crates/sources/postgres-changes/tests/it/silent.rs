//! Changes that alter values without writing rows, and changes that alter none.
//!
//! Invariant: a test knows that the reader has polled the catalog by a snapshot of `mark`.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use serde_json::json;

use crate::support::*;

const MARK: &str = "CREATE TABLE mark (id int PRIMARY KEY); INSERT INTO mark VALUES (0);";

/// Returns statements that make a table with one row, which has a column `v` of this type.
fn create_plain(name: &str, kind: &str, value: &str) -> String {
    format!(
        "CREATE TABLE {name} (id int PRIMARY KEY, v {kind});
        INSERT INTO {name} VALUES (1, {value});"
    )
}

/// The same with three partitions, of which the last one is empty.
fn create_parted(name: &str) -> String {
    let part = |id| format!("CREATE TABLE {name}_{id} PARTITION OF {name} FOR VALUES IN ({id});");
    format!(
        "CREATE TABLE {name} (id int PRIMARY KEY, v int) PARTITION BY LIST (id); {}
        INSERT INTO {name} VALUES (1, 1), (2, 2);",
        [1, 2, 3].map(part).concat()
    )
}

async fn start(version: Version, tables: &str, config: ChangesConfig) -> (Fixture, TestConsumer) {
    let fixture = Fixture::with(Options::new(version), &[MARK, tables].concat()).await;
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    consumer.entries.clear();
    (fixture, consumer)
}

fn configure_all() -> ChangesConfig {
    configure([TableConfig::new("public.*")])
}

/// Runs the statements while no reader runs.
async fn run_while_stopped(fixture: &Fixture, consumer: &mut TestConsumer, statements: &str) {
    consumer.kill();
    for sql in statements.split(';') {
        fixture.sql.run(sql).await;
    }
}

/// Waits for a look at the catalog and all that follows from it. Returns the events of other tables
/// than `mark` as `op table`.
async fn settle(consumer: &mut TestConsumer) -> Vec<String> {
    consumer.source.request_snapshot("public.mark", None, None).await.unwrap();
    consumer.finish_snapshots().await;
    let events = consumer.entries.drain(..).map(|entry| parse(&entry));
    let events = events.filter(|event| event["table"] != "public.mark");
    events.map(|event| format!("{} {}", event["op"], event["table"]).replace('"', "")).collect()
}

async fn list_stale(consumer: &TestConsumer) -> Vec<String> {
    let stale = consumer.source.report().await.unwrap().sinks.remove(0).stale_tables;
    stale.iter().map(|one| format!("{}: {}", one.table, one.causes.join(", "))).collect()
}

async fn check_silent_changes(version: Version) {
    let types = "CREATE TYPE stage AS ENUM ('a', 'b'); CREATE TYPE span AS RANGE (subtype = stage);
        CREATE TYPE pair AS (s span[]); CREATE DOMAIN deep AS pair[]; CREATE TYPE dot AS (x int);
        CREATE TABLE shape (x int); CREATE TYPE back AS ENUM ('a');";
    let plain = |name| create_plain(name, "int", "5");
    let rewrite = "ALTER v TYPE int USING v * 100";
    let mut cases = vec![
        (create_plain("a", "stage", "'a'"), "ALTER TYPE stage RENAME VALUE 'a' TO 'c'", "a label"),
        (create_plain("b", "deep", "NULL"), "", "a label was renamed in type public.stage"),
        (create_plain("c", "dot", "ROW(1)"), "ALTER TYPE dot ADD ATTRIBUTE y int", "an attribute"),
        (create_plain("d", "shape[]", "NULL"), "ALTER TABLE shape RENAME x TO y", "an attribute"),
        (
            create_plain("e", "back", "'a'"),
            "ALTER TYPE back RENAME VALUE 'a' TO 'b'; ALTER TYPE back RENAME VALUE 'b' TO 'a'",
            "a label",
        ),
        (plain("f"), "ALTER TABLE f REWRITE", "column \"v\" was rewritten"),
        (
            plain("g"),
            "ALTER TABLE g REWRITE; ALTER TABLE g ALTER v SET NOT NULL; VACUUM FULL g",
            "rew",
        ),
        (plain("h"), "ALTER TABLE h ADD w int DEFAULT 7", "column \"w\" was added"),
        (plain("i"), "ALTER TABLE i ADD w serial", "column \"w\" was added"),
        (create_parted("j"), "ALTER TABLE j REWRITE", "column \"v\" was rewritten"),
        (create_parted("k"), "ALTER TABLE k ADD w int DEFAULT 7", "column \"w\" was added"),
        (create_parted("l"), "ALTER TABLE l DETACH PARTITION l_1; DROP TABLE l_2", "2 partitions"),
        (create_parted("m"), "TRUNCATE m_1; VACUUM FULL m_1", "public.m_1 was truncated"),
        (
            create_parted("n"),
            "BEGIN; CREATE TABLE n_4 (LIKE n); INSERT INTO n_4 VALUES (4);
            ALTER TABLE n ATTACH PARTITION n_4 DEFAULT; COMMIT",
            "partition public.n_4 was attached",
        ),
        (plain("o"), "ALTER TABLE o DROP v, ADD v int", "column \"v\" was replaced"),
    ];
    if version == Version::V18 {
        let table = create_plain("p", "int GENERATED ALWAYS AS (id) STORED", "DEFAULT");
        cases.push((table, "ALTER TABLE p ALTER v SET EXPRESSION AS (id + 1)", "was rewritten"));
    }
    let tables: String = cases.iter().map(|case| &*case.0).collect();
    let names = (b'a'..).take(cases.len()).map(|letter| format!("public.{}", char::from(letter)));
    let config = configure(names.clone().chain(["public.mark".into()]).map(TableConfig::new));
    let tables = [types, &tables, "ANALYZE m"].concat();
    let config = config.snapshot_on_schema_change(false).table_events(true);
    let (fixture, mut consumer) = start(version, &tables, config).await;
    let changes = Vec::from_iter(cases.iter().map(|case| case.1.replace("REWRITE", rewrite)));
    run_while_stopped(&fixture, &mut consumer, &changes.join(";")).await;
    let mut events = settle(&mut consumer).await;
    events.sort();
    assert_eq!(events, Vec::from_iter(names.clone().map(|name| format!("schema {name}"))));
    let stale = list_stale(&consumer).await;
    for ((found, name), (.., cause)) in stale.iter().zip(names).zip(&cases) {
        assert!(found.starts_with(&name) && found.contains(cause), "{name}: {found}");
    }
    assert_eq!(stale.len(), cases.len());

    // Only a whole snapshot ends the report, and a restart repeats no event.
    consumer.kill();
    consumer.source.request_snapshot("public.a", None, None).await.unwrap();
    consumer.source.request_snapshot("public.b", Some("id = 1"), None).await.unwrap();
    assert!(settle(&mut consumer).await.iter().all(|event| !event.starts_with("schema")));
    assert_eq!(list_stale(&consumer).await, stale[1..]);
    let advice = consumer.source.advice(&consumer.source.report().await.unwrap()).await.unwrap();
    assert!(advice.weaker[0].contains("\"public.b\" have changed without an event"), "{advice:?}");
}

async fn check_harmless_changes(version: Version) {
    let tables = [
        "CREATE TYPE stage AS ENUM ('a'); CREATE TYPE private AS ENUM ('a');",
        &create_plain("plain", "stage", "'a'"),
        &create_plain("hidden", "private", "'a'"),
        &create_parted("parted"),
        &create_parted("emptied"),
        "ALTER TABLE plain ADD w int DEFAULT 7; ALTER TABLE hidden REPLICA IDENTITY FULL",
    ];
    let hidden = TableConfig::new("public.hidden").hide(texts(&["v"]));
    let config = configure([hidden, TableConfig::new("public.*")]);
    let config = config.snapshot_on_schema_change(true).table_events(true);
    let (fixture, mut consumer) = start(version, &tables.concat(), config).await;
    let changes = "CREATE ROLE admin SUPERUSER; ALTER PUBLICATION postrider_outbox OWNER TO admin;
        GRANT SELECT (v), INSERT ON plain, parted TO PUBLIC; COMMENT ON COLUMN plain.v IS 'x';
        ALTER TABLE plain ALTER v SET DEFAULT 'a', ALTER v SET NOT NULL, ALTER v SET STATISTICS 5;
        ALTER TABLE parted ALTER v SET DEFAULT 1; ALTER TYPE stage ADD VALUE 'b' BEFORE 'a';
        ALTER TYPE stage RENAME TO phase; ALTER TYPE private RENAME VALUE 'a' TO 'b';
        VACUUM FULL plain, parted; CLUSTER plain USING plain_pkey; TRUNCATE emptied;
        ALTER TABLE parted_1 RENAME TO first;
        CREATE TABLE parted_4 PARTITION OF parted FOR VALUES IN (4); INSERT INTO parted VALUES (4);
        CREATE TABLE parted_5 (LIKE parted); ALTER TABLE parted ATTACH PARTITION parted_5 DEFAULT";
    run_while_stopped(&fixture, &mut consumer, changes).await;
    assert_eq!(settle(&mut consumer).await, ["truncate public.emptied", "insert public.parted"]);
    assert_eq!(settle(&mut consumer).await, [""; 0]);
    assert_eq!(list_stale(&consumer).await, [""; 0]);
}

#[tokio::test]
async fn aged_rows_show_that_a_rewritten_partition_was_not_truncated() {
    let tables = [MARK, &create_parted("parted")].concat();
    let mut fixture = Fixture::with(Options::new(Version::V15), &tables).await;
    fixture.server.age_to(2_200_000_000).expect("aged");
    fixture.sql = connect(&fixture.database.url()).await;
    let mut consumer = fixture.start(configure_all().snapshot_on_schema_change(true)).await;
    consumer.finish_snapshots().await;
    consumer.entries.clear();
    run_while_stopped(&fixture, &mut consumer, "VACUUM FULL parted_1").await;
    for _ in 0..2 {
        assert_eq!(settle(&mut consumer).await, [""; 0]);
    }
    assert_eq!(list_stale(&consumer).await, [""; 0]);
}

#[tokio::test]
async fn a_renamed_label_in_the_key_brings_the_new_key_and_deletes_the_old_one() {
    let table = "CREATE TYPE stage AS ENUM ('open'); CREATE TABLE task (id stage PRIMARY KEY);
        INSERT INTO task VALUES ('open')";
    let config = configure([TableConfig::new("public.task").find_deletes(true)]);
    let (fixture, mut consumer) = start(Version::V15, table, config).await;
    fixture.sql.run("ALTER TYPE stage RENAME VALUE 'open' TO 'todo'").await;
    assert_eq!(consumer.take_ops(2).await, ["read \"todo\"", "delete \"open\""]);
    consumer.finish_snapshots().await;
    assert_eq!(list_stale(&consumer).await, [""; 0]);
}

#[tokio::test]
async fn a_rewrite_brings_a_schema_event_and_then_a_snapshot() {
    let config = configure([items()]).table_events(true);
    let table = create_plain("items", "int", "5");
    let (fixture, mut consumer) = start(Version::V15, &table, config).await;
    fixture.sql.run("ALTER TABLE items ALTER v TYPE int USING v * 100").await;
    assert_eq!(consumer.take_ops(4).await, ["schema", "snapshot_begin", "read 1", "snapshot_end"]);
    assert_eq!(consumer.replica["1"], json!({"id": 1, "v": 500}));
}

#[tokio::test]
async fn by_default_only_a_migration_that_leaves_wrong_rows_brings_a_snapshot() {
    let tables = create_plain("items", "varchar(5)", "'5'") + &create_parted("parted");
    let (fixture, mut consumer) = start(Version::V15, &tables, configure_all()).await;
    for (migration, is_read) in [
        ("ADD w int", false),
        ("ALTER v TYPE varchar(9)", false),
        ("ALTER v TYPE bigint USING v::bigint * 100", true),
        ("ADD x int DEFAULT 7", true),
        ("RENAME x TO y", true),
        ("DROP y", true),
    ] {
        let sql = format!("ALTER TABLE items {migration}; UPDATE items SET id = id");
        run_while_stopped(&fixture, &mut consumer, &sql).await;
        let events = settle(&mut consumer).await;
        assert_eq!(events.contains(&"read public.items".to_owned()), is_read, "{migration}");
    }
    assert_eq!(consumer.replica["1"], json!({"id": 1, "v": 500, "w": null}));

    // No snapshot could remove the rows of a partition from this copy, so the report stays.
    run_while_stopped(&fixture, &mut consumer, "DROP TABLE parted_2").await;
    assert_eq!(settle(&mut consumer).await, [""; 0]);
    assert!(list_stale(&consumer).await[0].contains("detached or dropped"));
}

#[tokio::test]
async fn each_silent_change_is_reported_until_a_snapshot() {
    for version in Version::ALL {
        check_silent_changes(version).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn what_alters_no_value_causes_no_event_and_no_report() {
    for version in Version::ALL {
        check_harmless_changes(version).await;
    }
}

#[tokio::test]
async fn options_that_were_changed_and_changed_back_are_a_gap_also_beside_a_new_owner() {
    let tables = create_plain("items", "int", "1") + "CREATE ROLE admin SUPERUSER";
    let (fixture, mut consumer) = start(Version::V15, &tables, configure_all()).await;
    let gap = "ALTER PUBLICATION postrider_outbox SET (publish = 'delete');
        UPDATE items SET v = v + 1;
        ALTER PUBLICATION postrider_outbox SET (publish = 'insert, update, delete, truncate')";
    let give = |role| format!("ALTER PUBLICATION postrider_outbox OWNER TO {role}");
    for (changes, reads) in [
        (gap.to_owned(), 1),
        (format!("{}; {gap}", give("admin")), 1),
        (give("CURRENT_USER"), 0),
        (format!("{gap}; {}", give("admin")), 1),
    ] {
        let changes = format!("{changes}; SELECT pg_stat_force_next_flush(); SELECT");
        run_while_stopped(&fixture, &mut consumer, &changes).await;
        assert_eq!(settle(&mut consumer).await, vec!["read public.items"; reads], "{changes}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_state_without_a_footprint_gets_one_and_nothing_else() {
    let tables = create_plain("items", "int", "1") + &create_parted("parted");
    let config = configure_all().snapshot_on_schema_change(true).table_events(true);
    let (fixture, mut consumer) = start(Version::V15, &tables, config).await;
    let strip = "UPDATE postrider.change_state SET state = (state::jsonb - ARRAY['footprint',
        'ownership', 'horizon', 'was_truncated', 'stale', 'notice', 'former_names'])::json";
    run_while_stopped(&fixture, &mut consumer, strip).await;
    assert_eq!(settle(&mut consumer).await, [""; 0]);
    assert_eq!(list_stale(&consumer).await, [""; 0]);
    run_while_stopped(&fixture, &mut consumer, "DROP TABLE parted_1").await;
    assert!(settle(&mut consumer).await.contains(&"read public.parted".to_owned()));
}

#[tokio::test]
async fn a_row_that_is_deleted_while_its_partition_is_detached_leaves_the_copy() {
    let tables = "CREATE TABLE items (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE part PARTITION OF items DEFAULT; INSERT INTO items VALUES (1), (2), (3)";
    let fixture = Fixture::new(tables).await;
    let config = configure([items()]).partition_name(PartitionName::Leaf);
    let mut consumer = fixture.start(config).await;
    consumer.take(3).await;
    let is_released = "SELECT count(*) = 0 FROM postrider.change_state
        WHERE state ->> 'membership' IS NOT NULL";
    for (id, is_noticed) in [(1, false), (2, true)] {
        consumer.finish_snapshots().await;
        let detach =
            format!("ALTER TABLE items DETACH PARTITION part; DELETE FROM part WHERE id = {id}");
        let attach = "ALTER TABLE items ATTACH PARTITION part DEFAULT";
        if is_noticed {
            fixture.sql.run(&detach).await;
            while fixture.sql.read(is_released).await != "true" {
                consumer.step().await.unwrap();
            }
            fixture.sql.run(attach).await;
        } else {
            fixture.sql.run(&format!("{detach}; {attach}")).await;
        }
        while consumer.take_ops(1).await != ["read 3"] {}
        assert_eq!(consumer.replica, fixture.read_rows("items").await);
    }
}
