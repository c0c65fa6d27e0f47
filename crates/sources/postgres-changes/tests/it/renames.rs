//! Entries that are corrected after a migration, and typos in the correction.
//!
//! Invariant: the value `secret` reaches no consumer while an entry protects its column.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use serde_json::json;

use crate::support::*;

const CLIENT: &str = "CREATE TABLE client (id int PRIMARY KEY, password text)";

fn protect(table: &str) -> Vec<TableConfig> {
    vec![TableConfig::new(table).hide(texts(&["password"])), TableConfig::new("public.*")]
}

#[tokio::test]
async fn a_table_stays_protected_before_and_after_the_name_that_its_entry_has() {
    let fixture = Fixture::with(Options::new(Version::V15), CLIENT).await;
    let config = configure(protect("public.client")).snapshot(SnapshotMode::Never);
    let mut consumer = fixture.start(config).await;
    consumer.kill();
    let sql = "INSERT INTO client VALUES (1, 'secret'); ALTER TABLE client RENAME TO customer";
    fixture.sql.run(sql).await;
    consumer.source.replace_tables(TableConfigs(protect("public.customer"))).await.unwrap();
    for (id, [old, new]) in [(2, ["customer", "client"]), (3, ["client", "third"])] {
        let sql =
            format!("ALTER TABLE {old} RENAME TO {new}; INSERT INTO {new} VALUES ({id}, 'secret')");
        fixture.sql.run(&sql).await;
        consumer.source.replace_tables(TableConfigs(protect("public.customer"))).await.unwrap();
    }
    let rows = Vec::from_iter(consumer.take(3).await.iter().map(|event| event["after"].clone()));
    assert_eq!(rows, [1, 2, 3].map(|id| json!({"id": id})));
}

#[tokio::test]
async fn a_column_that_is_sent_after_a_correction_reaches_the_copy() {
    let sql = format!("{CLIENT}; INSERT INTO client VALUES (1, 'secret')");
    let fixture = Fixture::with(Options::new(Version::V15), &sql).await;
    let mut consumer = fixture.start(configure(protect("public.client"))).await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    let sql = "ALTER TABLE client DROP password, ADD city text DEFAULT 'Oslo';
        INSERT INTO client VALUES (2)";
    fixture.sql.run(sql).await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 2}));
    consumer.kill();
    consumer.source.set_tables(TableConfigs(vec![TableConfig::new("public.*")])).unwrap();
    approve_all(&consumer.source).await;
    assert_eq!(consumer.take_ops(2).await, ["read 1", "read 2"]);
    assert_eq!(consumer.replica, fixture.read_rows("client").await);
}

#[tokio::test]
async fn a_dropped_column_stays_hidden_in_a_backlog_when_the_file_no_longer_protects_anything() {
    let fixture = Fixture::with(Options::new(Version::V15), CLIENT).await;
    let mut consumer = fixture.start(configure(protect("public.client"))).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("INSERT INTO client VALUES (1, 'secret')").await;
    fixture.sql.run("ALTER TABLE client DROP password").await;
    consumer.source = fixture.open(configure([TableConfig::new("public.client")])).await;
    consumer.source.prepare().await.unwrap();
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1}));
}

#[tokio::test]
async fn a_reload_refuses_a_typo_in_a_filter_or_in_exclude() {
    let fixture = Fixture::with(Options::new(Version::V15), CLIENT).await;
    let all = || TableConfig::new("public.*");
    let source = fixture.start(configure([all()])).await.source;
    for (entry, exclude, refusal) in [
        (all().filter("di > 0"), "public.other", Some("\"di\" does not exist")),
        (all(), "public.clinet", Some("write \"public.client\"")),
        (all(), "public.Client*", Some("write \"public.client\"")),
        (all().filter("id > 0"), "public.clients*", None),
        (all(), "public.audit", None),
    ] {
        let tables = TableConfigs(vec![entry]);
        let outcome = source.replace_tables_and_exclude(tables, texts(&[exclude])).await;
        match (outcome.map_err(|error| error.chain()), refusal) {
            (Err(text), Some(words)) => assert!(text.contains(words), "{text}"),
            (Ok(()), None) => {}
            other => panic!("{exclude}: {other:?}"),
        }
    }
}
