//! The attributes of a composite type are approved with the column that holds them.

use super::*;

const TABLES: &str = "CREATE TYPE place AS (city text); CREATE DOMAIN places AS place[];
    CREATE TABLE person (id int PRIMARY KEY, password text, home place, trips places, note text);
    INSERT INTO person (id) VALUES (1)";
const GROW: &str = "ALTER TYPE place ADD ATTRIBUTE pin text;
    INSERT INTO person VALUES (2, '', '(Oslo,PRIVATE)', '{\"(Rome,PRIVATE)\"}', 'public')";

#[tokio::test]
async fn a_column_whose_type_gains_an_attribute_waits_until_it_is_approved() {
    let (fixture, mut consumer) = start(TABLES, configure_hiding()).await;
    fixture.sql.run("UPDATE person SET home = '(Oslo)'").await;
    assert_eq!(consumer.take(1).await[0]["after"]["home"], json!({"city": "Oslo"}));
    fixture.sql.run(GROW).await;
    expect_no_leak(&mut consumer, "2", "PRIVATE").await;
    assert_eq!(consumer.replica["2"], json!({"id": 2, "note": "public"}));
    assert!(consumer.list_attention().await.concat().contains("[\"home\", \"trips\"]"));
    approve_all(&consumer.source).await;
    while consumer.replica["2"]["home"]["pin"] != "PRIVATE" {
        consumer.take(1).await;
    }
}

#[tokio::test]
async fn a_new_attribute_is_not_sent_whatever_follows_while_the_sink_is_behind() {
    let retype = "CREATE TYPE login AS (password text);
        ALTER TABLE person ALTER note TYPE login USING NULL;
        INSERT INTO person (id, note) VALUES (2, '(PRIVATE)')";
    for migration in [
        format!("{GROW}; ALTER TYPE place DROP ATTRIBUTE pin"),
        format!("{GROW}; ALTER TABLE person ALTER home TYPE text, DROP trips"),
        format!("{GROW}; DROP TABLE person"),
        retype.to_owned(),
    ] {
        let (fixture, mut consumer) = start(TABLES, configure_hiding()).await;
        consumer.kill();
        fixture.sql.run(&migration).await;
        consumer.source.prepare().await.unwrap();
        expect_no_leak(&mut consumer, "2", "PRIVATE").await;
    }
}
