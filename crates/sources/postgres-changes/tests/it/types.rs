//! Values on their whole way, through a snapshot and through the log.
//!
//! Invariant: the expected values are those of `types.md`, which docs/changes/types.md includes.

use postrider_postgres_session::quote_literal;
use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::TableConfig;
use serde_json::{Value, json};

use crate::support::{Fixture, configure};

const PAGE: &str = include_str!("types.md");
/// Settings that change the text of values, unless the reader sets its own.
const OTHER_STYLES: &str = "ALTER ROLE postgres SET datestyle = 'German';
    ALTER ROLE postgres SET intervalstyle = 'sql_standard';
    ALTER ROLE postgres SET timezone = 'Asia/Kathmandu';
    ALTER ROLE postgres SET bytea_output = 'escape';";

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_and_the_log_give_each_value_of_the_page() {
    for (version, extension, others) in [
        (Version::V15, "postgis", &["pgvector", "PostgreSQL 17"][..]),
        (Version::V18, "vector", &["PostGIS", "`xml`"]),
    ] {
        let lines = PAGE.lines().filter(|line| line.starts_with("| `"));
        let lines = lines.filter(|line| !others.iter().any(|other| line.contains(other)));
        let examples: Vec<_> =
            lines.map(|line| [1, 3, 5].map(|at| line.split('`').nth(at).unwrap())).collect();
        let column = |(at, [name, input, _]): (usize, &[&str; 3])| {
            (format!(", c{at} {name}"), format!(", {}", quote_literal(input)))
        };
        let (columns, row): (String, String) = examples.iter().enumerate().map(column).unzip();
        let setup = format!(
            "{} CREATE EXTENSION {extension};
            CREATE TABLE samples (id int PRIMARY KEY, t regtype {columns});
            INSERT INTO samples VALUES (1, 'mood' {row}); {OTHER_STYLES}",
            PAGE.split("```sql\n").nth(1).unwrap().split("```").next().unwrap(),
        );
        let fixture = Fixture::with(Options::new(version), &setup).await;
        let mut consumer = fixture.start(configure([TableConfig::new("public.samples")])).await;
        consumer.finish_snapshots().await;
        let read = consumer.take(1).await.remove(0);
        fixture.sql.run(&format!("INSERT INTO samples VALUES (2, 'mood' {row})")).await;
        let inserted = consumer.take(1).await.remove(0);
        assert_eq!([&read["op"], &inserted["op"]], ["read", "insert"]);
        assert_eq!([&read["after"]["t"], &inserted["after"]["t"]], ["public.mood"; 2]);
        for (at, [name, input, json]) in examples.iter().enumerate() {
            let expected: Value = serde_json::from_str(json).unwrap();
            let found = [&read, &inserted].map(|event| &event["after"][format!("c{at}")]);
            assert_eq!(found, [&expected; 2], "{name} {input}");
        }
    }
}

/// The log does not describe a table again when a type of its columns has changed.
#[tokio::test(flavor = "multi_thread")]
async fn a_composite_that_changes_while_it_is_read_never_gets_wrong_names() {
    let setup =
        "CREATE TYPE pair AS (a int, b int); CREATE TABLE pairs (id int PRIMARY KEY, p pair[]);
        INSERT INTO pairs VALUES (0, NULL)";
    let fixture = Fixture::with(Options::new(Version::V18), setup).await;
    let mut consumer = fixture.start(configure([TableConfig::new("public.pairs")])).await;
    consumer.finish_snapshots().await;
    consumer.take(1).await;
    for (id, (change, expected)) in (1..).zip([
        ("", json!({"a": 1, "b": 2})),
        ("ALTER TYPE pair RENAME ATTRIBUTE b TO c;", json!({"a": 1, "c": 2})),
        ("ALTER TYPE pair DROP ATTRIBUTE a, ADD ATTRIBUTE d int;", json!("(1,2)")),
    ]) {
        fixture.sql.run(change).await;
        fixture.sql.run(&format!("INSERT INTO pairs VALUES ({id}, '{{\"(1,2)\"}}')")).await;
        assert_eq!(consumer.take(1).await.remove(0)["after"]["p"][0], expected);
    }
}
