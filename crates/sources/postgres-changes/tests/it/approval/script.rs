//! The script of `init --sql` approves the columns that it was made for, and no others.

use super::*;

async fn format_script(fixture: &Fixture, config: &ChangesConfig) -> String {
    let database = PostgresConfig::new(fixture.database.url());
    plan_tables(&database, config).await.unwrap().statements.join(";\n")
}

#[tokio::test]
async fn a_column_that_is_added_after_the_script_has_run_waits() {
    let script = format_script(&Fixture::new(PERSON).await, &configure_hiding()).await;
    // The script runs in another database, whose columns have other numbers.
    let tables = "CREATE TABLE person (password text, id int PRIMARY KEY, name text, note text);
        INSERT INTO person VALUES ('PRIVATE', 1, 'Ada', 'PRIVATE')";
    let fixture = Fixture::new(tables).await;
    let source = fixture.open(configure_hiding()).await;
    fixture.sql.run(&script).await;
    fixture.sql.run("ALTER TABLE person ADD pin text DEFAULT 'PRIVATE'").await;
    let mut consumer = TestConsumer::new(source).await;
    expect_no_leak(&mut consumer, "1", "PRIVATE").await;
    assert_eq!(consumer.replica["1"], json!({"id": 1, "name": "Ada"}));
    consumer.source.prepare().await.unwrap();
    assert!(consumer.list_attention().await.concat().contains("[\"note\", \"pin\"]"));
}

#[tokio::test]
async fn a_script_that_ends_a_column_list_approves_no_column_that_the_list_has_withheld() {
    let fixture = Fixture::new(&format!("{PERSON}; ALTER TABLE person ADD pin text")).await;
    fixture.open(configure([TableConfig::new("public.*")])).await.prepare().await.unwrap();
    fixture.restrict("person (id, name)").await;
    fixture.sql.run(&format_script(&fixture, &configure_hiding()).await).await;
    let mut consumer = TestConsumer::new(fixture.open(configure_hiding()).await).await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1, "name": "Ada"}));
}

#[tokio::test]
async fn a_later_script_approves_only_a_table_that_it_names_for_the_first_time() {
    let more = "CREATE TABLE note (id int PRIMARY KEY); CREATE TABLE vault (id int PRIMARY KEY)";
    let mut config = configure_hiding();
    config.tables.0.insert(0, TableConfig::new("public.note"));
    let script = format_script(&Fixture::new(&format!("{PERSON}; {more}")).await, &config).await;
    let (fixture, consumer) = start(PERSON, configure_hiding()).await;
    let drop = "DROP PUBLICATION postrider_outbox, postrider_outbox_inserts";
    fixture.sql.run(&format!("{more}; {drop}; {script}")).await;
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("--approve public.vault"), "{attention}");
    assert!(!attention.contains("--approve public.note"), "{attention}");
}

#[tokio::test]
async fn a_column_that_a_script_has_hidden_waits_after_the_file_is_rolled_back() {
    let (fixture, mut consumer) = start(PERSON, configure_hiding()).await;
    let stricter = configure([TableConfig::new("public.*").hide(texts(&["password", "name"]))]);
    for (config, id) in [(stricter, "2"), (configure_hiding(), "3")] {
        consumer.kill();
        fixture.sql.run(&format_script(&fixture, &config).await).await;
        consumer.source = fixture.open(config).await;
        fixture.sql.run(&format!("INSERT INTO person VALUES ({id}, 'PRIVATE')")).await;
        expect_no_leak(&mut consumer, id, "PRIVATE").await;
    }
    assert!(consumer.list_attention().await.concat().contains("[\"name\"]"));
}

#[tokio::test]
async fn no_script_ends_the_protection_while_a_column_waits() {
    let (fixture, _consumer) = start(PERSON, configure_hiding()).await;
    let lax = configure([TableConfig::new("public.*")]);
    assert_ne!(format_script(&fixture, &lax).await, "");
    fixture.sql.run("ALTER TABLE person ADD digest text").await;
    let database = PostgresConfig::new(fixture.database.url());
    let error = plan_tables(&database, &lax).await.unwrap_err().chain();
    assert!(error.contains("[\"digest\"]"), "{error}");
}

#[tokio::test]
async fn a_table_that_a_script_has_excluded_waits_after_the_file_is_rolled_back() {
    let tables = format!("{PERSON}; CREATE TABLE note (id int PRIMARY KEY, body text)");
    let (fixture, mut consumer) = start(&tables, configure_hiding()).await;
    let excluding = configure_hiding().exclude(texts(&["public.note"]));
    for (config, id) in [(excluding, "2"), (configure_hiding(), "3")] {
        consumer.kill();
        fixture.sql.run(&format_script(&fixture, &config).await).await;
        consumer.source = fixture.open(config).await;
        let note = format!("INSERT INTO note VALUES (1{id}, 'PRIVATE')");
        fixture.sql.run(&format!("{note}; INSERT INTO person VALUES ({id})")).await;
        expect_no_leak(&mut consumer, id, "PRIVATE").await;
    }
    assert!(consumer.list_attention().await.concat().contains("--approve public.note"));
}
