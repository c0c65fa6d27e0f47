//! Compares our events with Debezium's own, and sends them through Kafka Connect's converter into
//! its JDBC sink, by `tests/connect/ConnectTasks.java`.
//!
//! Invariant: Java's process ends when its input is closed, also after a failed test.

mod differences;
mod differential;
mod fields;

use std::io::Write;
use std::process::{Child, Command, Stdio};

use postrider_core::Entry;
use postrider_postgres_session::quote_literal;
use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::Envelope;

use super::configure_like_debezium;
use crate::support::Fixture;

/// Types and values that come back from the JDBC sink unchanged.
const WRITABLE: &str = r#"boolean=t; smallint=-1; bigint=9007199254740993; real=0.1; float8=1.5e300
    numeric=-12.34; numeric=100; numeric=-340282366920938463463374607431768211456.5
    numeric(10,2)=-1.28; numeric(5)=128; numeric(40,2)=0; text=Zoë "x"; varchar(5)=v; char(3)=c
    bytea=\x00ff; uuid=a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11; date=2024-02-29; date=1900-03-01
    time=10:30:00.123456; time(3)=10:30:00.123; timestamp=1969-12-31 23:59:59.999999
    timestamp(3)=2026-02-28 10:30:00.123; timestamptz=2026-02-28 10:30:00.12+02
    json={"a": 1}; jsonb={"a": [null]}; int[]={1,NULL}; text[]={"a,b",NULL}"#;

/// Returns the SQL that creates the table `samples`, and the values of one row after its `id`.
fn define_samples(list: &str) -> (String, String) {
    let samples = list.split([';', '\n']);
    let samples = samples.map(|sample| sample.trim().split_once('=').expect("a type and a value"));
    let (columns, values): (String, String) = samples
        .enumerate()
        .map(|(at, (name, value))| {
            (format!(", c{at} {name}"), format!(", {}", quote_literal(value)))
        })
        .unzip();
    (format!("CREATE TABLE samples (id int PRIMARY KEY {columns});"), values)
}

fn start_java(arguments: &[&str]) -> Child {
    let folder = postrider_servers::cache_folder("connect");
    let installed = std::fs::read_to_string(folder.join("installed.txt")).unwrap_or_default();
    let is_current = installed.ends_with(include_str!("../../connect/ConnectTasks.java"));
    assert!(is_current, "run cargo xtask services install");
    let mut java = Command::new("java");
    java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Duser.timezone=UTC"]);
    java.arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=error");
    // It logs a stack trace for each value that it can't convert.
    java.arg("-Dorg.slf4j.simpleLogger.log.io.debezium.relational.TableSchemaBuilder=off");
    java.args(["-cp", ".:target/dependency/*", "ConnectTasks"]).args(arguments).current_dir(folder);
    java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Java")
}

fn format_record(entry: &Entry) -> String {
    let event = entry.event().expect("an event");
    let is_tombstone = event.content_type().as_str() == "application/x-tombstone";
    assert_eq!(is_tombstone, event.payload().is_empty());
    let headers = event.headers().iter().map(|(name, value)| format!("{name}={value}"));
    let value = str::from_utf8(event.payload()).expect("JSON");
    [event.topic().as_str(), event.key().as_str(), value, &Vec::from_iter(headers).join(" ")]
        .join("\t")
}

/// Has the converter read all events, and the sink write those of one topic.
fn run_sink(url: &str, topic: &str, events: &[Entry]) {
    let mut java = start_java(&["sink", url, topic]);
    let lines: String = events.iter().map(|event| format_record(event) + "\n").collect();
    java.stdin.take().expect("a pipe").write_all(lines.as_bytes()).expect("the sink reads");
    let output = java.wait_with_output().expect("it ends");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), events.len().to_string());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn debeziums_jdbc_sink_builds_a_table_that_equals_the_source() {
    let (table, row) = define_samples(WRITABLE);
    let setup = format!("{table} INSERT INTO samples VALUES (1 {row})");
    let config = configure_like_debezium(&["samples"]).envelope(Envelope::DebeziumSchemas);
    let fixture = Fixture::with(Options::new(Version::V18), &setup).await;
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    let mut events = consumer.take_entries(1).await;
    fixture
        .sql
        .run(&format!(
            "TRUNCATE samples; INSERT INTO samples SELECT n {row} FROM generate_series(2, 5) AS n;
        INSERT INTO samples VALUES (6); UPDATE samples SET c0 = false, c1 = NULL WHERE id = 2;
        UPDATE samples SET id = 7 WHERE id = 3; DELETE FROM samples WHERE id = 4"
        ))
        .await;
    events.extend(consumer.take_entries(12).await);
    let copy = fixture.server.create_database().unwrap();
    copy.psql(&table).unwrap();
    run_sink(&copy.url(), "shop.public.samples", &events);
    let rows = fixture.database.psql("TABLE samples ORDER BY id").unwrap();
    assert_eq!(rows.lines().count(), 4);
    assert_eq!(copy.psql("TABLE samples ORDER BY id").unwrap(), rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn debeziums_jdbc_sink_applies_flat_rows_and_their_deletes() {
    let (table, row) = define_samples(WRITABLE);
    let table = table.replace("id int", "id serial") + "ALTER TABLE samples ALTER c0 SET NOT NULL;";
    let setup = format!("{table} INSERT INTO samples SELECT n {row} FROM generate_series(1, 3) n");
    let config = configure_like_debezium(&["samples"]).envelope(Envelope::FlatSchemas);
    let fixture = Fixture::with(Options::new(Version::V18), &setup).await;
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    let changes = "UPDATE samples SET c1 = NULL WHERE id = 1;
        UPDATE samples SET id = 7 WHERE id = 2; DELETE FROM samples WHERE id = 3";
    fixture.sql.run(changes).await;
    let copy = fixture.server.create_database().unwrap();
    copy.psql(&table).unwrap();
    run_sink(&copy.url(), "shop.public.samples", &consumer.take_entries(7).await);
    let rows = fixture.database.psql("TABLE samples ORDER BY id").unwrap();
    assert_eq!(copy.psql("TABLE samples ORDER BY id").unwrap(), rows);
}
