//! An approval ends when the file, a rename or a restore makes it mean something else.

use super::*;

/// Makes every record look like one from a dump of another database.
const RESTORE: &str = "UPDATE postrider.change_setup
    SET state = jsonb_set(state::jsonb, '{place}', '\"other\"')::json WHERE relation <> 0";

#[tokio::test]
async fn a_column_that_a_reload_has_hidden_is_not_sent_by_an_older_file() {
    let (fixture, mut consumer) = start(PERSON, configure_hiding()).await;
    consumer.kill();
    let stricter = TableConfig::new("public.*").hide(texts(&["password", "name"]));
    consumer.source.replace_tables(configure([stricter]).tables).await.unwrap();
    consumer.source.replace_tables(configure_hiding().tables).await.unwrap();
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO person VALUES (2, 'Ada')").await;
    expect_no_leak(&mut consumer, "2", "Ada").await;
    assert!(consumer.list_attention().await.concat().contains("[\"name\"]"));
}

#[tokio::test]
async fn a_renamed_table_is_sent_only_while_it_keeps_its_hash() {
    let entries = |table: &str| {
        configure([TableConfig::new(table).hash(texts(&["name"])), TableConfig::new("public.*")])
    };
    let (fixture, mut consumer) = start(PERSON, entries("public.person").hash_secret("k")).await;
    consumer.kill();
    let swap = "ALTER TABLE person RENAME TO old; CREATE TABLE person (LIKE old INCLUDING ALL);
        CREATE TABLE next (LIKE old INCLUDING ALL); INSERT INTO old VALUES (2, 'Ada')";
    fixture.sql.run(swap).await;
    consumer.source.prepare().await.unwrap();
    expect_no_leak(&mut consumer, "2", "Ada").await;

    consumer.kill();
    consumer.source.replace_tables(entries("public.next").tables).await.unwrap();
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO old VALUES (3, 'Ada'); INSERT INTO next VALUES (4, 'Ada')").await;
    expect_no_leak(&mut consumer, "4", "Ada").await;
    assert!(consumer.list_attention().await.concat().contains("--approve public.old"));
}

#[tokio::test]
async fn a_column_that_was_approved_as_a_hash_is_not_sent_in_clear_text() {
    let hashing = |name| configure([TableConfig::new("public.person").hash(texts(&[name]))]);
    let (fixture, mut consumer) = start(PERSON, hashing("password").hash_secret("k")).await;
    consumer.kill();
    let migration = "ALTER TABLE person RENAME password TO legacy; ALTER TABLE person ADD pin text";
    fixture.sql.run(migration).await;
    consumer.source.set_tables(hashing("pin").tables).unwrap();
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO person VALUES (2, 'Bob', 'hunter2', 'hunter2')").await;
    expect_no_leak(&mut consumer, "2", "hunter2").await;
    assert!(consumer.list_attention().await.concat().contains("[\"legacy\"]"));
}

#[tokio::test]
async fn an_interrupted_init_lets_no_relay_show_a_column_that_it_hashes() {
    let (fixture, mut consumer) = start(PERSON, configure_hiding()).await;
    consumer.kill();
    let keep = "CREATE TEMP TABLE old AS SELECT state FROM postrider.change_setup
        WHERE kind = 'entries'; ALTER TABLE person ADD pin text DEFAULT 'PRIVATE'";
    fixture.sql.run(keep).await;
    let entry = configure_hiding().tables.0.remove(0).hash(texts(&["pin"]));
    fixture.open(configure([entry]).hash_secret("k")).await.prepare().await.unwrap();
    let undo = "UPDATE postrider.change_setup SET state = (TABLE old) WHERE kind = 'entries';
        INSERT INTO person VALUES (2)";
    fixture.sql.run(undo).await;
    expect_no_leak(&mut consumer, "2", "PRIVATE").await;
}

#[tokio::test]
async fn a_table_that_was_excluded_is_not_published_by_an_older_file() {
    let fixture = Fixture::new(&format!("{PERSON}; CREATE TABLE note (id int PRIMARY KEY)")).await;
    for exclude in [&[][..], &["public.note"], &[]] {
        fixture.open(configure_hiding().exclude(texts(exclude))).await.prepare().await.unwrap();
    }
    let published = "SELECT string_agg(tablename, ' ') FROM pg_publication_tables";
    assert_eq!(fixture.sql.read(published).await, "person");
}

#[tokio::test]
async fn after_a_restore_no_column_gets_an_approval_by_its_name() {
    let tables = format!("{PERSON}; ALTER TABLE person ADD note text");
    let replace = "ALTER TABLE person DROP note, ADD note text DEFAULT 'PRIVATE';
        INSERT INTO person VALUES (2)";
    for is_replaced_first in [true, false] {
        let (fixture, mut consumer) = start(&tables, configure_hiding()).await;
        if is_replaced_first {
            fixture.sql.run(replace).await;
            expect_no_leak(&mut consumer, "2", "PRIVATE").await;
        }
        consumer.kill();
        fixture.sql.run(&format!("{RESTORE}; INSERT INTO person VALUES (3, 'Bob')")).await;
        expect_no_leak(&mut consumer, "3", "PRIVATE").await;
        assert_eq!(consumer.replica["3"]["name"], "Bob");
        if !is_replaced_first {
            fixture.sql.run(replace).await;
            expect_no_leak(&mut consumer, "2", "PRIVATE").await;
        }
    }
}

#[tokio::test]
async fn a_relay_starts_with_init_after_a_hidden_column_was_dropped() {
    let config = configure([TableConfig::new("public.person").hide(texts(&["password"]))]);
    let (fixture, mut consumer) = start(PERSON, config).await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person DROP password; INSERT INTO person VALUES (2)").await;
    consumer.source.prepare_unattended().await.unwrap();
    assert_eq!(consumer.take_ops(1).await, ["insert 2"]);
}

#[tokio::test]
async fn a_hashed_column_that_takes_a_listed_name_is_reported_and_not_shown() {
    let entry = TableConfig::new("public.*").columns(texts(&["name", "password"]));
    let config = configure([entry.hash(texts(&["password"]))]).hash_secret("k");
    let (fixture, mut consumer) = start(PERSON, config).await;
    let migration = "ALTER TABLE person DROP name; ALTER TABLE person RENAME password TO name;
        INSERT INTO person VALUES (2, 'hunter2')";
    fixture.sql.run(migration).await;
    expect_no_leak(&mut consumer, "2", "hunter2").await;
    assert!(consumer.list_attention().await.concat().contains("is now \"name\""));
}

#[tokio::test]
async fn a_column_that_gets_its_name_back_returns_to_the_copy() {
    let entry = TableConfig::new("public.person").columns(texts(&["name"]));
    let (fixture, mut consumer) = start(PERSON, configure([entry])).await;
    let expand = "ALTER TABLE person RENAME name TO old; ALTER TABLE person ADD name text;
        UPDATE person SET id = 1";
    let undo = "ALTER TABLE person DROP name; ALTER TABLE person RENAME old TO name";
    for (migration, row) in [(expand, json!({"id": 1})), (undo, json!({"id": 1, "name": "Ada"}))] {
        fixture.sql.run(migration).await;
        while consumer.replica["1"] != row {
            consumer.take(1).await;
        }
        consumer.finish_snapshots().await;
    }
}

#[tokio::test]
async fn a_new_partition_is_sent_after_a_hidden_column_was_dropped() {
    let tables = "CREATE TABLE person (id int PRIMARY KEY, password text) PARTITION BY LIST (id);
        CREATE TABLE one PARTITION OF person FOR VALUES IN (1); INSERT INTO person VALUES (1)";
    let config = configure([TableConfig::new("public.person").hide(texts(&["password"]))]);
    let (fixture, mut consumer) = start(tables, config.partition_name(PartitionName::Leaf)).await;
    let migration = "ALTER TABLE person DROP password, ADD pin text DEFAULT 'PRIVATE';
        CREATE TABLE two PARTITION OF person DEFAULT; INSERT INTO person VALUES (2)";
    fixture.sql.run(migration).await;
    expect_no_leak(&mut consumer, "2", "PRIVATE").await;
}

/// Dumps the database, and restores it into itself. All tables then have other `oid`s.
async fn restore_in_place(fixture: &Fixture, consumer: &mut TestConsumer) {
    consumer.kill();
    fixture.sql.wait_until("SELECT NOT bool_or(active) FROM pg_replication_slots").await;
    let program = |name| fixture.database.version().find_program(name).unwrap();
    let mut restore = std::process::Command::new("sh");
    let script = r#"dump=$("$0" --clean "$1") && printf '%s\n' "$dump" | "$2" -q "$1""#;
    restore.args(["-c", script]).arg(program("pg_dump")).arg(fixture.database.url());
    let output = restore.arg(program("psql")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    fixture.sql.run("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await;
    consumer.name = postrider_core::ConsumerName::new("restored").unwrap();
    consumer.replica.clear();
}

#[tokio::test]
async fn a_restore_into_the_same_database_keeps_the_approvals() {
    let config = configure_hiding().snapshot(SnapshotMode::WhenNeeded);
    let (fixture, mut consumer) = start(PERSON, config.clone()).await;
    restore_in_place(&fixture, &mut consumer).await;
    consumer.source = fixture.open(config).await;
    assert!(!consumer.list_attention().await.concat().contains("--approve"));
    expect_no_leak(&mut consumer, "1", "hunter2").await;
    assert_eq!(consumer.replica["1"], json!({"id": 1, "name": "Ada"}));
}

#[tokio::test]
async fn a_second_restore_does_not_bring_back_a_withdrawn_approval() {
    let (fixture, mut consumer) = start(PERSON, configure_hiding()).await;
    restore_in_place(&fixture, &mut consumer).await;
    let stricter = TableConfig::new("public.*").hide(texts(&["password", "name"]));
    fixture.open(configure([stricter])).await.prepare().await.unwrap();
    // The older record is then the last one in the table.
    let rewrite = "WITH old AS (DELETE FROM postrider.change_setup
            WHERE kind = 'approved' AND relation <> 'person'::regclass RETURNING *)
        INSERT INTO postrider.change_setup TABLE old";
    fixture.sql.run(&format!("{rewrite}; {RESTORE}")).await;
    consumer.source = fixture.open(configure_hiding()).await;
    assert!(consumer.list_attention().await.concat().contains("[\"name\"]"));
}

#[tokio::test]
async fn a_renamed_table_with_a_plain_entry_keeps_its_filter_after_a_restore() {
    let filtering = TableConfig::new("public.person*").filter("id <> 2");
    let config = configure([filtering.clone()]).snapshot(SnapshotMode::WhenNeeded);
    let (fixture, mut consumer) = start(PERSON, config).await;
    let migration = "ALTER TABLE person RENAME TO people;
        INSERT INTO people VALUES (2, 'PRIVATE'), (3, 'Bob')";
    fixture.sql.run(migration).await;
    let config = configure([filtering, TableConfig::new("public.people")]);
    consumer.source.set_tables(config.tables.clone()).unwrap();
    consumer.source.prepare().await.unwrap();
    expect_no_leak(&mut consumer, "3", "PRIVATE").await;
    restore_in_place(&fixture, &mut consumer).await;
    fixture.sql.run(RESTORE).await;
    consumer.source = fixture.open(config.snapshot(SnapshotMode::WhenNeeded)).await;
    consumer.source.prepare().await.unwrap();
    expect_no_leak(&mut consumer, "3", "PRIVATE").await;
}

#[tokio::test]
async fn rolling_the_file_back_and_forward_approves_nothing() {
    let list = |names: &[&str]| TableConfig::new("public.person").columns(texts(names));
    let newer = configure([list(&["id", "name"]), TableConfig::new("public.note")]);
    let note = "CREATE TABLE note (id int PRIMARY KEY)";
    let (fixture, consumer) = start(&format!("{PERSON}; {note}"), newer.clone()).await;
    fixture
        .sql
        .run("ALTER TABLE person DROP name; ALTER TABLE person RENAME password TO name")
        .await;
    fixture.sql.run(&format!("DROP TABLE note; {note}")).await;
    for config in [configure([list(&["id"])]), newer] {
        fixture.open(config).await.prepare().await.unwrap();
    }
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("[\"name\"]"), "{attention}");
    assert!(attention.contains("\"public.note\" is held back"), "{attention}");
}

#[tokio::test]
async fn a_private_column_that_was_dropped_stays_out_when_the_protection_ends() {
    let entry = || TableConfig::new("public.person");
    let (fixture, mut consumer) =
        start(PERSON, configure([entry().columns(texts(&["name"]))])).await;
    consumer.kill();
    fixture.sql.run("INSERT INTO person VALUES (2, 'Bob', 'PRIVATE')").await;
    fixture.sql.run("ALTER TABLE person DROP password").await;
    consumer.source.replace_tables(configure([entry()]).tables).await.unwrap();
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 2, "name": "Bob"}));
}

#[tokio::test]
async fn an_excluded_table_that_takes_a_captured_name_needs_attention() {
    let config = configure_hiding().exclude(texts(&["public.*_new"]));
    let (fixture, consumer) = start(PERSON, config).await;
    fixture.sql.run("CREATE TABLE person_new (LIKE person INCLUDING ALL)").await;
    consumer.source.prepare().await.unwrap();
    assert_eq!(consumer.list_attention().await, [""; 0]);
    fixture.sql.run("DROP TABLE person; ALTER TABLE person_new RENAME TO person").await;
    assert!(consumer.list_attention().await.concat().contains("\"public.person\""));
}

#[tokio::test]
async fn a_table_that_returns_after_an_exclusion_leaves_no_deleted_row_in_the_copy() {
    let tables = format!("{PERSON}; CREATE TABLE note (id int PRIMARY KEY, password text)");
    let (fixture, mut consumer) = start(&tables, configure_hiding()).await;
    let excluding = configure_hiding().exclude(texts(&["public.person"]));
    for (config, sql, id) in [
        (excluding, "DELETE FROM person; INSERT INTO note VALUES (7)", "7"),
        (configure_hiding(), "INSERT INTO person VALUES (2)", "2"),
    ] {
        consumer.kill();
        consumer.source = fixture.open(config).await;
        approve_all(&consumer.source).await;
        fixture.sql.run(sql).await;
        expect_no_leak(&mut consumer, id, "hunter2").await;
    }
    consumer.finish_snapshots().await;
    assert!(!consumer.replica.contains_key("1"), "{:?}", consumer.replica);
}
