//! A protected name moves to another column while the sink is behind.

use super::*;

const TABLE: &str = "CREATE TABLE person (id int PRIMARY KEY, email text, note text)";
const INSERT: &str = "INSERT INTO person VALUES (1, 'PRIVATE', 'public')";
const SWAP: &str = "ALTER TABLE person RENAME email TO brief;
    ALTER TABLE person RENAME note TO email; ALTER TABLE person RENAME brief TO note";

fn configure_hashing(columns: &[&str]) -> ChangesConfig {
    let entry = TableConfig::new("public.person").hash(texts(columns));
    configure([entry]).strict(true).hash_secret("0123456789abcdef0123456789abcdef")
}

/// Runs `sql` while the sink is stopped, and then approves the table with these hashed columns.
async fn migrate(fixture: &Fixture, consumer: &mut TestConsumer, sql: &str, hashed: &[&str]) {
    consumer.finish_snapshots().await;
    consumer.kill();
    for statement in sql.split(';') {
        fixture.sql.run(statement).await;
    }
    consumer.source.set_tables(configure_hashing(hashed).tables).unwrap();
    approve_all(&consumer.source).await;
}

#[tokio::test]
async fn a_hashed_value_is_not_sent_in_clear_text_when_a_public_column_takes_its_name() {
    for (migration, hashed) in [
        ("ALTER TABLE person DROP email, ADD email text DEFAULT 'public'", &[][..]),
        ("ALTER TABLE person DROP email; ALTER TABLE person RENAME note TO email", &[]),
        (SWAP, &["note"]),
    ] {
        let fixture = Fixture::new(TABLE).await;
        let mut consumer = fixture.start(configure_hashing(&["email"])).await;
        migrate(&fixture, &mut consumer, &format!("{INSERT}; {migration}"), hashed).await;
        fixture.sql.run("INSERT INTO person (id, email) VALUES (2, 'later')").await;
        loop {
            let event = consumer.take(1).await.remove(0);
            assert!(!event.to_string().contains("PRIVATE"), "{migration}: {event}");
            if event["after"]["email"] == "later" {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_hashed_column_that_is_gone_and_no_longer_listed_is_not_sent_in_clear_text() {
    for (migration, end) in [
        ("DROP email", "SELECT"),
        ("DROP email", "DROP TABLE person"),
        ("RENAME email TO brief; ALTER TABLE person DROP brief", "DROP TABLE person"),
    ] {
        let fixture = Fixture::new(TABLE).await;
        let mut consumer = fixture.start(configure_hashing(&["email"])).await;
        let sql = format!("{INSERT}; ALTER TABLE person {migration}");
        migrate(&fixture, &mut consumer, &sql, &[]).await;
        fixture.sql.run(end).await;
        let event = consumer.take(1).await.remove(0);
        assert_eq!(event["op"], "insert", "{migration}; {end}");
        assert!(!event.to_string().contains("PRIVATE"), "{migration}; {end}: {event}");
    }
}

#[tokio::test]
async fn a_column_that_is_taken_out_of_hash_arrives_in_clear_text() {
    let fixture = Fixture::new(TABLE).await;
    let mut consumer = fixture.start(configure_hashing(&["note"])).await;
    migrate(&fixture, &mut consumer, INSERT, &["email"]).await;
    let events = consumer.take(2).await;
    assert_eq!(events[0]["after"].get("note"), None, "the insert is older than the approval");
    assert_eq!(events[1]["after"]["note"], "public");
}

#[tokio::test]
async fn ordinary_migrations_beside_a_hashed_column_cost_no_value() {
    for migration in ["DROP note", "RENAME note TO remark"] {
        let fixture = Fixture::new(TABLE).await;
        let config = configure_hashing(&["email"]).snapshot(SnapshotMode::Never);
        let mut consumer = fixture.start(config).await;
        let sql = format!("{INSERT}; ALTER TABLE person {migration}");
        migrate(&fixture, &mut consumer, &sql, &["email"]).await;
        let after = consumer.take(1).await.remove(0)["after"].take();
        assert_eq!(after["note"], "public", "{migration}");
        assert_eq!(after["email"].as_str().map(str::len), Some(64), "{migration}");
        let report = consumer.source.report().await.unwrap();
        assert!(report.sinks[0].stale_tables.is_empty(), "{migration}");
    }
}

#[tokio::test]
async fn a_public_value_that_is_hidden_for_its_former_name_arrives_in_a_snapshot() {
    let fixture = Fixture::new(TABLE).await;
    let mut consumer = fixture.start(configure_hashing(&["email"])).await;
    let replace = "ALTER TABLE person DROP email, ADD email text";
    migrate(&fixture, &mut consumer, replace, &[]).await;
    fixture.sql.run("INSERT INTO person VALUES (1, 'public', 'first')").await;
    while consumer.take(1).await[0]["after"]["email"] != "first" {}

    let sql = "INSERT INTO person VALUES (2, 'public', 'second');
        ALTER TABLE person RENAME email TO contact";
    migrate(&fixture, &mut consumer, sql, &[]).await;
    let expected = json!({ "id": 2, "note": "public", "contact": "second" });
    while consumer.take(1).await[0]["after"] != expected {}
}

#[tokio::test]
async fn a_public_key_whose_name_goes_to_a_private_column_leaves_no_wrong_row_in_the_copy() {
    let entry = || TableConfig::new("public.person");
    let hashing = || entry().hash(texts(&["id"]));
    for later in [entry().hide(texts(&["id"])), hashing(), hashing().find_deletes(true)] {
        let fixture = Fixture::new(&format!("{TABLE}; {INSERT}")).await;
        let mut config = configure_hashing(&["email"]);
        config.tables.0[0].find_deletes = later.find_deletes;
        let mut consumer = fixture.start(config).await;
        consumer.take(1).await;
        consumer.finish_snapshots().await;
        consumer.kill();
        for statement in [
            "DELETE FROM person",
            "INSERT INTO person VALUES (2, 'PRIVATE', 'later')",
            "ALTER TABLE person RENAME id TO person_id",
            "ALTER TABLE person RENAME email TO id",
        ] {
            fixture.sql.run(statement).await;
        }
        consumer.source.set_tables(configure([later]).tables).unwrap();
        approve_all(&consumer.source).await;

        // A delete with a hashed key would match no row of the copy, so the copy is built anew.
        let events = consumer.take(2).await;
        assert_eq!([&events[0]["op"], &events[1]["op"]], ["truncate", "read"], "{events:?}");
        assert_eq!(events[1]["after"]["person_id"], 2);
        assert!(!events[1].to_string().contains("PRIVATE"), "{events:?}");
    }
}

#[tokio::test]
async fn a_public_column_that_has_had_a_hidden_name_is_reported_until_the_file_lists_it() {
    let entry = || TableConfig::new("public.person").hide(texts(&["email"]));
    let (fixture, mut consumer) = start(&format!("{TABLE}; {INSERT}"), configure([entry()])).await;
    for id in ["2", "3"] {
        fixture.sql.run(SWAP).await;
        fixture.sql.run(&format!("INSERT INTO person (id) VALUES ({id})")).await;
        expect_no_leak(&mut consumer, id, "PRIVATE").await;
        consumer.finish_snapshots().await;
    }
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("\"note\" has had the hidden name \"email\""), "{attention}");

    let listing = configure([entry().columns(texts(&["note"]))]);
    consumer.source.replace_tables(listing.tables).await.unwrap();
    consumer.source.prepare().await.unwrap();
    while consumer.replica["1"] != json!({ "id": 1, "note": "public" }) {
        assert!(!consumer.take(1).await[0].to_string().contains("PRIVATE"));
    }
    consumer.finish_snapshots().await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}

#[tokio::test]
async fn a_hidden_column_that_is_renamed_stays_hidden_without_a_report() {
    let entry = TableConfig::new("public.*").hide(texts(&["email"]));
    let (fixture, mut consumer) = start(&format!("{TABLE}; {INSERT}"), configure([entry])).await;
    fixture.sql.run("ALTER TABLE person RENAME email TO contact").await;
    fixture.sql.run("INSERT INTO person VALUES (2, 'PRIVATE', 'later')").await;
    expect_no_leak(&mut consumer, "2", "PRIVATE").await;
    consumer.finish_snapshots().await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}
