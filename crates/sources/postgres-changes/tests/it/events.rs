//! What the events of inserts, updates, deletes and truncates hold, and their order.
//!
//! Invariant: each test names the events that it expects, so an extra one fails it.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::*;
use postrider_relay::{Relay, RelayOptions, SinkOptions, SystemClock};
use postrider_servers::postgres::{Options, Version};
use postrider_sink_memory::MemorySink;
use postrider_source_postgres_changes::*;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::support::*;

fn stream_only(tables: impl IntoIterator<Item = TableConfig>) -> ChangesConfig {
    configure(tables).snapshot(SnapshotMode::Never)
}

fn pick(event: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| event.get(name).cloned().unwrap_or(json!("absent"))).collect()
}

#[tokio::test]
async fn each_operation_has_its_event() {
    for version in [Version::V15, Version::V18] {
        let fixture = Fixture::with(Options::new(version), ITEMS).await;
        let mut consumer = fixture.start(stream_only([items()])).await;
        let sql = "BEGIN; INSERT INTO items VALUES (1, 1, repeat('x', 9000));
            SAVEPOINT s; INSERT INTO items VALUES (9); ROLLBACK TO s;
            UPDATE items SET n = NULL; DELETE FROM items; TRUNCATE items";
        fixture.sql.run(sql).await;
        let xid: u64 = fixture.sql.read("pg_current_xact_id()::xid").await.parse().unwrap();
        fixture.sql.run("COMMIT").await;
        let entries = consumer.take_entries(4).await;
        let parts = ["op", "key", "before", "after", "unchanged", "order"];
        let found: Vec<_> = entries.iter().map(|entry| pick(&parse(entry), &parts)).collect();
        let row = json!({"id": 1, "n": 1, "big": "x".repeat(9000)});
        assert_eq!(found[0], json!(["insert", {"id": 1}, null, row, "absent", 1]));
        assert_eq!(found[1], json!(["update", {"id": 1}, null, {"id": 1, "n": null}, ["big"], 2]));
        assert_eq!(found[2], json!(["delete", {"id": 1}, {"id": 1}, null, "absent", 3]));
        assert_eq!(found[3], json!(["truncate", null, null, null, "absent", 4]));
        let event = entries[1].event().unwrap();
        let payload = parse(&entries[1]);
        let names = [event.key().as_str(), event.topic().as_str(), event.event_type().as_str()];
        assert_eq!(names, [r#"public.items:{"id":1}"#, "public.items", "items.update"]);
        let position = entries[1].position().to_string();
        assert_eq!(
            pick(&payload, &["table", "xid", "position"]),
            json!(["public.items", xid, position])
        );
        let age = format!("now() - {}::timestamptz", payload["committed_at"]).replace('"', "'");
        assert_eq!(fixture.sql.read(&format!("{age} BETWEEN '0' AND '1 hour'")).await, "true");
    }
}

#[tokio::test]
async fn a_full_identity_gives_the_old_row_and_can_give_only_the_changes() {
    let full = "ALTER TABLE items REPLICA IDENTITY FULL;
        INSERT INTO items VALUES (1, 1, repeat('x', 9000));";
    let fixture = Fixture::new(&[ITEMS, full].concat()).await;
    let mut consumer = fixture.start(stream_only([items()])).await;
    fixture.sql.run("UPDATE items SET n = 2").await;
    let row = |n| json!({"id": 1, "n": n, "big": "x".repeat(9000)});
    let parts = ["key", "before", "after", "unchanged"];
    assert_eq!(
        pick(&consumer.take(1).await[0], &parts),
        json!([{"id": 1}, row(1), row(2), "absent"])
    );
    consumer.kill();
    consumer.source.set_tables(TableConfigs(vec![items().changed_only(true)])).unwrap();
    fixture.sql.run("UPDATE items SET n = 3").await;
    let expected = json!([{"id": 1}, {"id": 1, "n": 2}, {"id": 1, "n": 3}, "absent"]);
    assert_eq!(pick(&consumer.take(1).await[0], &parts), expected);
}

/// A message over 1 MiB is read piece by piece, on another path.
#[tokio::test]
async fn a_long_message_keeps_its_old_row() {
    let full = "ALTER TABLE items REPLICA IDENTITY FULL;
        INSERT INTO items VALUES (1, 1, repeat('x', 2 << 20));";
    let fixture = Fixture::new(&[ITEMS, full].concat()).await;
    let mut consumer = fixture.start(stream_only([items()])).await;
    fixture.sql.run("UPDATE items SET n = 2; DELETE FROM items").await;
    let events = consumer.take(2).await;
    assert_eq!(Vec::from_iter(events.iter().map(summarise)), ["update 1", "delete 1"]);
    let rows = [&events[0]["before"], &events[0]["after"], &events[1]["before"]];
    assert_eq!(rows.map(|row| row["big"].as_str().map(str::len)), [Some(2 << 20); 3]);
}

#[tokio::test]
async fn filters_columns_and_hashes_apply_to_snapshot_and_stream() {
    for identity in ["DEFAULT", "FULL"] {
        let fixture = Fixture::new(&format!(
            "CREATE TABLE people (id int PRIMARY KEY, mail text, pin text, note text);
            ALTER TABLE people REPLICA IDENTITY {identity};
            INSERT INTO people VALUES (1, 'a', 'secret', 'n'), (11, 'a', 'secret', 'n')"
        ))
        .await;
        let people = TableConfig::new("public.peo*").filter("id > 10").hide(texts(&["pin"]));
        let people = people.hash(texts(&["mail"])).operations(texts(&["insert", "delete"]));
        let people = people.topic("db.{table}").event_type("{schema}-{op}");
        let mut consumer = fixture.start(configure([people]).hash_secret("key")).await;
        consumer.finish_snapshots().await;
        let sql = "INSERT INTO people VALUES (2, 'a', 'secret', 'n'), (12, 'a', 'secret', 'n');
            UPDATE people SET note = 'm'; DELETE FROM people WHERE id IN (2, 12)";
        fixture.sql.run(sql).await;
        let entries = consumer.take_entries(3).await;
        let events: Vec<_> = entries.iter().map(parse).collect();
        assert_eq!(
            Vec::from_iter(events.iter().map(summarise)),
            ["read 11", "insert 12", "delete 12"]
        );
        // HMAC-SHA256 of "a" under "key", as Python computes it.
        let hash = "780c3db4ce3de5b9e55816fba98f590631d96c075271b26976238d5f4444219b";
        assert_eq!(events[0]["after"], json!({"id": 11, "mail": hash, "note": "n"}));
        assert_eq!(events[1]["after"], json!({"id": 12, "mail": hash, "note": "n"}));
        assert!(!format!("{events:?}").contains("secret"));
        let event = entries[1].event().unwrap();
        assert_eq!(
            [event.topic().as_str(), event.event_type().as_str()],
            ["db.people", "public-insert"]
        );
    }
}

#[tokio::test]
async fn a_changed_key_is_a_delete_then_an_insert_then_the_whole_row() {
    let fixture =
        Fixture::new(&format!("{ITEMS} INSERT INTO items VALUES (1, 1, repeat('x', 9000))")).await;
    let mut consumer = fixture.start(stream_only([items()])).await;
    fixture.sql.run("UPDATE items SET id = 2").await;
    let mut batch = consumer.read().await.unwrap();
    while !consumer.is_at_barrier() {
        consumer.confirm(batch).await.unwrap();
        batch = consumer.read().await.unwrap();
    }
    consumer.confirm(batch).await.unwrap();
    assert_eq!(consumer.entries.len(), 1, "the insert waits for the delete's checkpoint");
    let events = consumer.take(3).await;
    assert_eq!(Vec::from_iter(events.iter().map(summarise)), ["delete 1", "insert 2", "read 2"]);
    assert_eq!(events[0]["new_key"], json!({"id": 2}));
    assert_eq!(pick(&events[1], &["old_key", "unchanged"]), json!([{"id": 1}, ["big"]]));
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
}

#[tokio::test]
async fn a_transaction_resumes_in_its_middle_with_the_same_ids_and_count() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(stream_only([items()]).transaction_topic("tx")).await;
    fixture.sql.run("INSERT INTO items SELECT generate_series(1, 500)").await;
    let mut events = consumer.take(1).await;
    let unconfirmed = consumer.read().await.unwrap();
    let had = consumer.entries.len();
    consumer.kill();
    let entries = consumer.take_entries(501).await;
    assert_eq!(entries[had..had + unconfirmed.entries.len()], unconfirmed.entries);
    events.extend(entries.iter().map(parse));
    let inserts = (1..=500).map(|id| format!("insert {id}"));
    let expected: Vec<_> =
        ["begin".to_owned()].into_iter().chain(inserts).chain(["commit".into()]).collect();
    assert_eq!(Vec::from_iter(events.iter().map(summarise)), expected);
    assert_eq!(events[501]["events"], 500);
    let ids = entries.iter().map(|entry| entry.event().unwrap().id());
    assert_eq!(std::collections::HashSet::<_>::from_iter(ids).len(), 501);
}

#[tokio::test]
async fn a_truncate_waits_for_the_dead_letters_of_its_table() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(stream_only([items()])).await;
    fixture.sql.run("INSERT INTO items VALUES (1)").await;
    let entry = consumer.take_entries(1).await.remove(0);
    let letter = NewDeadLetter {
        entry,
        state: DeadLetterState::Parked,
        reason: "no".into(),
        attempts: 1,
        log: Default::default(),
    };
    let store = consumer.source.store().clone();
    store.park(&consumer.lease, &consumer.name, &[letter]).await.unwrap();
    fixture.sql.run("TRUNCATE items; INSERT INTO items VALUES (2)").await;
    let error = consumer.find_error().await.chain();
    assert!(error.contains("waits for 1 dead letter,") && consumer.entries.is_empty(), "{error}");
    store.skip(&DeadLetterFilter::default()).await.unwrap();
    assert_eq!(consumer.take_ops(2).await, ["truncate", "insert 2"]);
}

#[tokio::test]
async fn a_row_over_the_limit_is_a_dead_letter_and_a_long_key_is_hashed() {
    let fixture = Fixture::new("CREATE TABLE items (id text PRIMARY KEY, big text)").await;
    let mut consumer = fixture.start(stream_only([items()])).await;
    fixture
        .sql
        .run("INSERT INTO items VALUES ('a', repeat('x', 17 << 20)), (repeat('k', 2000), '')")
        .await;
    let entries = consumer.take_entries(2).await;
    assert!(entries[0].malformed_reason().unwrap().contains("add the large column to `hide`"));
    assert_eq!(entries[0].key().unwrap().as_str(), r#"public.items:{"id":"a"}"#);
    assert!(entries[1].key().unwrap().as_str().starts_with("sha256:"));
    assert_eq!(parse(&entries[1])["key"]["id"], "k".repeat(2000));
}

/// Without the reader's signal, each barrier would wait an hour for its checkpoint.
#[tokio::test]
async fn a_relay_checkpoints_at_once_at_a_barrier() {
    let fixture = Fixture::new(ITEMS).await;
    let consumer = fixture.start(stream_only([items()])).await;
    let source = consumer.source.clone();
    let name = consumer.name.clone();
    source.store().release(&consumer.lease).await.unwrap();
    drop(consumer);
    fixture
        .sql
        .run("INSERT INTO items VALUES (1); TRUNCATE items; INSERT INTO items VALUES (2)")
        .await;
    let sink = Arc::new(MemorySink::new(Arc::new(SystemClock)));
    let mut options = RelayOptions::new(GroupName::new("g").unwrap(), RelayId::new("r").unwrap());
    (options.checkpoint_every, options.lease_ttl) = (Duration::from_secs(3_600), PATIENCE);
    let relay = Relay::builder(Arc::new(source.clone()), source.relay_store(), options);
    let relay = relay.sink(SinkOptions::new(name), Arc::clone(&sink) as _).build().unwrap();
    let stop = CancellationToken::new();
    let watch = async {
        wait_for(|| sink.delivered() >= 3).await;
        stop.cancel();
    };
    let both = async { tokio::join!(relay.run(stop.clone()), watch).0 };
    tokio::time::timeout(PATIENCE, both).await.expect("all three came").unwrap();
}

#[tokio::test]
async fn filtered_changes_are_counted_once() {
    let fixture =
        Fixture::new("CREATE TABLE items (id int PRIMARY KEY); INSERT INTO items VALUES (1)").await;
    let mut consumer = fixture.start(configure([items()])).await;
    let to = consumer.read().await.expect("a batch").position;
    let source = &consumer.source;
    for _ in 0..2 {
        let advance = source.advance(
            &consumer.lease,
            &consumer.name,
            &to,
            Tally { filtered: 3, ..Tally::default() },
        );
        advance.await.expect("advanced");
    }
    assert_eq!(source.count_filtered().await.expect("counted")[&consumer.name], 3);
}

#[tokio::test]
async fn a_key_that_is_stored_out_of_line_is_never_missing() {
    let fixture = Fixture::new(
        "CREATE TABLE items (id text PRIMARY KEY, n int, data bytea NOT NULL);
        ALTER TABLE items ALTER id SET STORAGE EXTERNAL, ALTER data SET STORAGE EXTERNAL;
        INSERT INTO items VALUES (repeat('k', 2500), 0, repeat('x', 9000)::bytea)",
    )
    .await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    fixture.sql.run("UPDATE items SET n = 1").await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!(event["after"], json!({"id": "k".repeat(2500), "n": 1}));
    assert_eq!([&event["op"], &event["unchanged"]], [&json!("update"), &json!(["data"])]);
}

#[tokio::test]
async fn similar_and_hostile_names_stay_apart() {
    let tables = [r#"a_b.c"#, r#"a.b_c"#, "a.\"x\"\"; DROP TABLE a.b_c; --\n{schema}\""];
    let create = |table| {
        format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, \"\"\"'\\\" text);
            INSERT INTO {table} VALUES (1);"
        )
    };
    let fixture = Fixture::new(&format!(
        "CREATE SCHEMA a; CREATE SCHEMA a_b; {}",
        tables.map(create).concat()
    ))
    .await;
    let mut consumer = fixture.start(configure([TableConfig::new("a*.*")])).await;
    let entries = consumer.take_entries(3).await;
    let topics = entries.iter().map(|entry| entry.event().unwrap().topic().to_string());
    let expected = ["a.b_c", "a.x\"; DROP TABLE a.b_c; --_{schema}", "a_b.c"].map(String::from);
    assert_eq!(std::collections::BTreeSet::from_iter(topics), expected.into());
    assert_eq!(parse(&entries[0])["after"], json!({"id": 1, "\"'\\": null}));
}
