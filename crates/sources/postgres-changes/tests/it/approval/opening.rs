//! A source that already sends tables starts to need approvals.

use serde_json::Value;

use super::*;

/// Leaves what an earlier release stored for a source without `strict`.
const FORGET: &str = "DELETE FROM postrider.change_setup WHERE kind IN ('approved', 'approving');
    UPDATE postrider.change_state SET state = (state::jsonb - 'approved')::json";

async fn expect_only_known_columns(fixture: &Fixture, consumer: &mut TestConsumer, row: Value) {
    fixture.sql.run("UPDATE person SET name = 'Grace'").await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!((&event["op"], &event["after"]), (&json!("update"), &row));
    fixture
        .sql
        .run("ALTER TABLE person ADD token text DEFAULT 'x'; UPDATE person SET id = 1")
        .await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!((&event["op"], &event["after"]), (&json!("update"), &row));
}

#[tokio::test]
async fn an_upgrade_goes_on_with_what_was_sent_whether_or_not_init_runs() {
    for has_init in [false, true] {
        let fixture = Fixture::new(PERSON).await;
        let mut consumer = fixture.start(configure_hiding()).await;
        consumer.take(1).await;
        consumer.finish_snapshots().await;
        consumer.kill();
        fixture.sql.wait_until("SELECT NOT bool_or(active) FROM pg_replication_slots").await;
        fixture.sql.run(FORGET).await;
        let migration = "ALTER TABLE person RENAME password TO pin;
            CREATE TABLE login (id int PRIMARY KEY, password text); INSERT INTO login VALUES (2)";
        fixture.sql.run(migration).await;
        consumer.source = fixture.open(configure_hiding()).await;
        if has_init {
            consumer.source.prepare().await.unwrap();
        }
        let row = json!({"id": 1, "name": "Grace"});
        fixture.sql.run("ALTER TABLE person RENAME pin TO password").await;
        expect_only_known_columns(&fixture, &mut consumer, row).await;
        assert!(consumer.list_attention().await.concat().contains("\"public.login\" is held back"));
    }
}

#[tokio::test]
async fn an_upgrade_approves_no_column_that_a_list_or_a_guess_has_withheld() {
    let suspect = "UPDATE postrider.change_state SET state =
        jsonb_set(state::jsonb, '{schema,inherited}', '[\"pin\"]')::json WHERE relation <> 0";
    for withheld in [
        "ALTER PUBLICATION postrider_outbox SET TABLE person (id, name)",
        "ALTER TABLE person DROP password",
        suspect,
    ] {
        let fixture = Fixture::new(PERSON).await;
        let config = configure([TableConfig::new("public.*").hide(texts(&["password"]))]);
        let mut consumer = fixture.start(config.clone()).await;
        consumer.take(1).await;
        consumer.finish_snapshots().await;
        consumer.kill();
        fixture.sql.wait_until("SELECT NOT bool_or(active) FROM pg_replication_slots").await;
        fixture.sql.run(&format!("{FORGET}; ALTER TABLE person ADD pin text; {withheld}")).await;
        consumer.source = fixture.open(config).await;
        consumer.source.prepare().await.unwrap();
        fixture.sql.run("UPDATE person SET name = 'Grace', pin = 'secret'").await;
        while consumer.replica["1"]["name"] != "Grace" {
            assert!(!consumer.take(1).await[0].to_string().contains("secret"), "{withheld}");
        }
        let attention = consumer.list_attention().await.concat();
        assert!(attention.contains("approved the columns [\"pin\"]"), "{attention}");
    }
}

#[tokio::test]
async fn a_file_that_starts_to_protect_keeps_what_was_sent_and_one_that_stops_sends_all() {
    let fixture = Fixture::new(PERSON).await;
    let open = configure([TableConfig::new("public.*")]);
    let mut consumer = fixture.start(open.clone()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    let (source, exclude) = (consumer.source.clone(), texts(&["public.audit"]));
    source.replace_tables_and_exclude(open.tables.clone(), exclude).await.unwrap();
    consumer.kill();
    let row = json!({"id": 1, "name": "Grace", "password": "hunter2"});
    expect_only_known_columns(&fixture, &mut consumer, row).await;

    let refusal = source.replace_tables_and_exclude(open.tables.clone(), Vec::new()).await;
    assert!(refusal.unwrap_err().chain().contains("the columns [\"token\"]"));
    consumer.source = fixture.open(open).await;
    assert!(consumer.source.prepare().await.unwrap_err().chain().contains("--approve"));
    approve_all(&consumer.source).await;
    consumer.kill();
    let event = consumer.take(1).await.remove(0);
    assert_eq!((&event["op"], &event["after"]["token"]), (&json!("read"), &json!("x")));
}
