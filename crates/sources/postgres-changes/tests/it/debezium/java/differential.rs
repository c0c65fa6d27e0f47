//! Debezium and Postrider read the same server, in each mode. The tables are in `tables.sql`. The
//! values are in `samples.txt`, one `type = text` a line; each is also tried in an array.
//!
//! Invariant: a difference passes only if the guide has a row for it.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};

use postrider_postgres_session::quote_literal;
use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use super::differences::DIFFERENCES;
use super::fields::{Field, pair_fields};
use super::{format_record, run_sink, start_java};
use crate::support::{Fixture, TestConsumer, configure, only_inserts, texts};

const GUIDE: &str = include_str!("../../../../../../../docs/changes/debezium.md");
/// Its only row is the last change.
const LAST_TOPIC: &str = "shop.types.last\t";
const SCHEMAS: [&str; 3] = ["types", "app", "my app"];
const FLAT: &str = "transforms=flat
    transforms.flat.type=io.debezium.transforms.ExtractNewRecordState
    transforms.flat.delete.tombstone.handling.mode=rewrite-with-tombstone
    transforms.flat.add.fields=op,table,lsn,source.ts_ms
    decimal.handling.mode=string";

/// Returns settings of ours, each with those of Debezium that mean the same.
fn list_modes() -> Vec<(ChangesConfig, String)> {
    let read = |schemas: &[&str], settings: &str| {
        let entry = |name| TableConfig::new(format!("{name}.*")).topic("shop.{schema}.{table}");
        let named = TableConfig::new("app.named").topic("shop.app.named").key(texts(&["b", "a"]));
        let named = schemas.contains(&"app").then_some(named);
        let keyless = ["app.included", "app.unkeyed"].into_iter().filter(|_| named.is_some());
        let keyless =
            Vec::from_iter(keyless.map(|it| only_inserts(it).topic(format!("shop.{it}"))));
        let entries = named.into_iter().chain(keyless).chain(schemas.iter().map(entry));
        let config = configure(entries).partition_name(PartitionName::Leaf);
        let settings = format!(
            "schema.include.list={}\nskipped.operations=none\nextended.headers.enabled=false
            publication.autocreate.mode=disabled\nmessage.key.columns=app.named:b,a\n{settings}",
            schemas.join(",")
        );
        (config.envelope(Envelope::DebeziumSchemas), settings)
    };
    let (config, settings) = read(&SCHEMAS, "provide.transaction.metadata=true");
    let mut modes = vec![(config.transaction_topic("shop.transaction"), settings)];
    let (config, settings) = read(&SCHEMAS, FLAT);
    modes.push((config.envelope(Envelope::Flat).decimal_handling(DecimalHandling::Text), settings));
    let mut add = |time, settings: &str, change: fn(ChangesConfig) -> ChangesConfig| {
        let (config, settings) = read(&["types"], &format!("time.precision.mode={settings}"));
        modes.push((change(config.time_precision(time)), settings));
    };
    add(TimePrecision::Connect, "connect\ndecimal.handling.mode=double", |config| {
        config.decimal_handling(DecimalHandling::Double)
    });
    add(
        TimePrecision::IsoString,
        "isostring\ndecimal.handling.mode=string\nbinary.handling.mode=hex",
        |config| {
            config.decimal_handling(DecimalHandling::Text).binary_handling(BinaryHandling::Hex)
        },
    );
    add(
        TimePrecision::AdaptiveTimeMicroseconds,
        "adaptive_time_microseconds\nbinary.handling.mode=base64",
        |config| config.binary_handling(BinaryHandling::Base64),
    );
    add(
        TimePrecision::Microseconds,
        "microseconds\ninterval.handling.mode=string\nhstore.handling.mode=map",
        |config| {
            config.interval_handling(IntervalHandling::Text).hstore_handling(HstoreHandling::Map)
        },
    );
    add(
        TimePrecision::Nanoseconds,
        "nanoseconds\nbinary.handling.mode=base64-url-safe",
        |config| config.binary_handling(BinaryHandling::Base64UrlSafe),
    );
    modes
}

/// Returns the SQL before the snapshot and after it, and what each column stands for.
fn define_samples(more: &str) -> ([String; 2], BTreeMap<String, String>) {
    let mut labels = BTreeMap::new();
    let mut sql = [String::new(), String::new()];
    for (table, brackets) in [("scalars", ""), ("arrays", "[]")] {
        let mut columns = Vec::new();
        let mut values = Vec::new();
        for line in include_str!("samples.txt").lines().chain(more.lines()) {
            let (name, text) = line.split_once(" = ").unwrap();
            let mut value = format!("{}::{name}", quote_literal(text));
            if table == "arrays" {
                if name.ends_with("[]") || name == "numbers" {
                    continue;
                }
                value = format!("ARRAY[{value}, NULL]");
            }
            let column = format!("c{}", labels.len());
            columns.push(format!("{column} {name}{brackets}"));
            values.push(value);
            labels.insert(column, format!("{name}{brackets} = {text}"));
        }
        let [columns, values] = [columns, values].map(|list| list.join(","));
        sql[0].push_str(&format!(
            "CREATE TABLE types.{table} (id int PRIMARY KEY, {columns}, n int);
            ALTER TABLE types.{table} REPLICA IDENTITY FULL;
            INSERT INTO types.{table} VALUES (1, {values});"
        ));
        sql[1].push_str(&format!(
            "INSERT INTO types.{table} VALUES (2, {values}); INSERT INTO types.{table} VALUES (3);
            UPDATE types.{table} SET n = 1 WHERE id = 2; DELETE FROM types.{table} WHERE id = 1;"
        ));
    }
    (sql, labels)
}

async fn start_consumer(fixture: &Fixture, number: usize, config: ChangesConfig) -> TestConsumer {
    let store = PostgresConfig::new(fixture.database.url()).outbox(format!("mode{number}"));
    let source = PostgresChanges::new(PostgresStore::open(store).await.unwrap(), config).unwrap();
    source.prepare().await.unwrap();
    let mut consumer = TestConsumer::new(source).await;
    consumer.step().await.unwrap();
    consumer.finish_snapshots().await;
    consumer
}

/// Returns the records of each of Debezium's connectors, while `changes` run.
async fn read_debezium(fixture: &Fixture, settings: &[&str], changes: &str) -> Vec<Vec<String>> {
    let mut java = start_java(&[&["source", &*fixture.database.url()], settings].concat());
    let mut lines = BufReader::new(java.stdout.take().unwrap()).lines();
    // A connector streams once it has read its snapshot.
    let streaming = "SELECT count(*) FROM pg_stat_replication
        WHERE application_name = 'Debezium Streaming' AND state = 'streaming'";
    fixture.sql.wait_until(&format!("({streaming}) = {}", settings.len())).await;
    fixture.sql.run(changes).await;
    fixture.sql.run("INSERT INTO types.last VALUES (1)").await;
    let mut records = vec![Vec::<String>::new(); settings.len()];
    let is_complete =
        |list: &Vec<String>| list.last().is_some_and(|one| one.starts_with(LAST_TOPIC));
    while !records.iter().all(is_complete) {
        let line = lines.next().expect("Debezium runs").unwrap();
        let (number, record) = line.split_once('\t').unwrap();
        let list = &mut records[number.parse::<usize>().unwrap()];
        if !is_complete(list) {
            list.push(record.to_owned());
        }
    }
    java.kill().unwrap();
    java.wait().unwrap();
    records
}

/// Returns how many fields differ for each row of the guide. Fails if any other field differs.
fn judge(fields: &[Field]) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    let mut unknown = BTreeMap::new();
    let differing: Vec<_> = fields.iter().filter(|field| field.ours != field.theirs).collect();
    for field in &differing {
        if let Some((row, _)) = DIFFERENCES.iter().find(|(_, is_match)| is_match(field)) {
            *counts.entry(*row).or_default() += 1;
            continue;
        }
        let Field { topic, op, part, name, ours, theirs, .. } = field;
        let [ours, theirs] = [ours, theirs].map(|one| one.as_ref().map(ToString::to_string));
        let [ours, theirs] = [ours, theirs].map(|one| one.unwrap_or_else(|| "nothing".to_owned()));
        let values = format!("we send {ours:.250}, Debezium {theirs:.250}");
        unknown.entry(format!("{topic} {name}: {values}")).or_insert(format!("{op} {part}"));
    }
    println!("fields compared: {}, of which differ: {}", fields.len(), differing.len());
    for (row, count) in &counts {
        println!("{count:>6}  {row}");
    }
    let unknown = Vec::from_iter(unknown.iter().map(|(what, place)| format!("{place} {what}")));
    assert!(unknown.is_empty(), "the guide lacks these differences:\n{}", unknown.join("\n"));
    counts
}

async fn compare(version: Version, setup: &str, samples: &str, modes: usize) -> Vec<Field> {
    let ([create, change], labels) = define_samples(samples);
    let setup = [include_str!("tables.sql"), setup, &create].concat();
    let fixture = Fixture::with(Options::new(version), &setup).await;
    let modes: Vec<_> = list_modes().into_iter().take(modes).collect();
    let mut consumers = Vec::new();
    for (number, (config, _)) in modes.iter().enumerate() {
        consumers.push(start_consumer(&fixture, number, config.clone()).await);
    }
    let settings: Vec<_> = modes.iter().map(|(_, settings)| settings.as_str()).collect();
    let theirs = read_debezium(&fixture, &settings, &(change + include_str!("changes.sql"))).await;
    let mut fields = Vec::new();
    let mut all = Vec::new();
    for ((mut consumer, theirs), (config, _)) in consumers.into_iter().zip(theirs).zip(&modes) {
        let mut ours = Vec::<String>::new();
        while ours.last().is_none_or(|record| !record.starts_with(LAST_TOPIC)) {
            let entry = consumer.take_entries(1).await.remove(0);
            ours.push(format_record(&entry));
            all.push(entry);
        }
        fields.extend(pair_fields(&ours, &theirs, config.envelope == Envelope::Flat));
    }
    for field in &mut fields {
        field.name = labels.get(&field.name).unwrap_or(&field.name).clone();
    }
    run_sink(&fixture.database.url(), "none", &all);
    fields
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, needs: debezium"]
async fn debezium_sends_the_same_records_in_each_mode_on_15_with_postgis() {
    let samples = "geometry = POINT(1 2)\ngeography = POINT(1 2)\nxml = <a/>";
    let counts = judge(&compare(Version::V15, "CREATE EXTENSION postgis;", samples, 7).await);
    for (row, _) in DIFFERENCES {
        assert!(GUIDE.contains(&format!("\n| {row} |")), "the guide has no row for: {row}");
        assert!(counts.contains_key(row), "this no longer differs: {row}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, needs: debezium"]
async fn debezium_sends_the_same_records_on_18_with_pgvector() {
    let samples = "vector = [1,0.1]\nhalfvec = [1,0.5]";
    judge(&compare(Version::V18, "CREATE EXTENSION vector;", samples, 1).await);
}
