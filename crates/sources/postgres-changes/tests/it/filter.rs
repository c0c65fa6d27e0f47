//! An entry's `filter`, as the relay applies it to the log and to snapshots.
//!
//! Invariant: no value of a row that fails the filter is sent, and the copy gets all other rows.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use serde_json::{Value, json};

use crate::support::*;

const FULL: &str = "ALTER TABLE items REPLICA IDENTITY FULL;";

async fn create(tables: &[&str]) -> Fixture {
    Fixture::with(Options::new(Version::V15), &tables.concat()).await
}

/// Returns a consumer that has all snapshots.
async fn start(fixture: &Fixture, config: ChangesConfig) -> TestConsumer {
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    consumer
}

/// Reads until the replica has exactly the rows of a query, and returns the events so far.
async fn converge(fixture: &Fixture, consumer: &mut TestConsumer, query: &str) -> Vec<Value> {
    let expected = fixture.read_rows(&format!("({query})")).await;
    let reach = async {
        while consumer.replica != expected {
            consumer.step().await.unwrap();
        }
    };
    let is_equal = tokio::time::timeout(PATIENCE, reach).await.is_ok();
    assert!(is_equal, "{:?} instead of {expected:?}", consumer.replica);
    consumer.entries.drain(..).map(|entry| parse(&entry)).collect()
}

fn set_filter(consumer: &TestConsumer, table: TableConfig) {
    consumer.source.set_tables(TableConfigs(vec![table])).unwrap();
}

#[tokio::test]
async fn a_row_that_enters_is_an_insert_and_one_that_leaves_is_a_delete() {
    let rows = "INSERT INTO items VALUES (1, 1), (2, 0), (3, NULL);
        INSERT INTO items VALUES (4, 0, repeat('x', 9000))";
    let fixture = create(&[ITEMS, FULL, rows]).await;
    let mut consumer = start(&fixture, configure([items().filter("n > 0")])).await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    let sql = "INSERT INTO items VALUES (5, 0), (6, NULL), (7, 7); UPDATE items SET n = -1 \
        WHERE id = 2; UPDATE items SET n = 4 WHERE id = 4; UPDATE items SET n = NULL WHERE id = 1;
        UPDATE items SET id = 8, n = 8 WHERE id = 5; UPDATE items SET id = 9, n = 0 WHERE id = 7;
        UPDATE items SET n = 9 WHERE id = 8; DELETE FROM items WHERE id IN (2, 3, 8);
        TRUNCATE items";
    fixture.sql.run(sql).await;
    let events = consumer.take(8).await;
    let expected = "insert 7, insert 4, delete 1, insert 8, delete 7, update 8, delete 8, truncate";
    assert_eq!(Vec::from_iter(events.iter().map(summarise)).join(", "), expected);
    assert_eq!(events[1]["after"]["big"].as_str().map(str::len), Some(9000));
    assert_eq!([&events[1]["before"], &events[2]["after"]], [&Value::Null; 2]);
    assert_eq!(events[2]["before"], json!({"id": 1, "n": 1, "big": null}));
}

#[tokio::test]
async fn conditions_that_the_relay_could_not_apply_are_refused() {
    let more = "CREATE EXTENSION citext; ALTER TABLE items ADD at timestamptz, ADD mail citext";
    let fixture = Fixture::new(&[ITEMS, more].concat()).await;
    for (filter, words) in [
        ("true) OR (id > 0", "not one SQL expression"),
        ("id > 0 THEN true WHEN id < 0", "not one SQL expression"),
        ("true; SELECT 1", "not one SQL expression"),
        ("id", "must be type boolean"),
        ("size > 0", "\"size\" does not exist"),
        ("ctid IS NULL", "\"ctid\" does not exist"),
        ("count(*) > 0", "aggregate functions are not allowed"),
        ("at > now()", "not immutable"),
        ("at > 'today'", "not immutable"),
        ("random() < 0.5", "not immutable"),
        ("id IN (SELECT 1)", "not immutable"),
        ("id = $1", "its filter"),
        ("mail = 'A'", "OPERATOR(public.=)"),
        ("items IS NULL", "row as a whole"),
        ("n > 0", r#"run ALTER TABLE "public"."items" REPLICA IDENTITY FULL"#),
    ] {
        let source = fixture.open(configure([items().filter(filter)])).await;
        let error = source.prepare().await.unwrap_err().chain();
        assert!(error.contains(words) && error.contains("public.items"), "{filter}: {error}");
    }
    fixture.sql.run("CREATE PUBLICATION theirs FOR TABLE items (id, n)").await;
    let source = fixture.open(configure([items().filter("n > 0")])).await;
    let error = source.prepare().await.unwrap_err().chain();
    assert!(error.contains("first have publication") && !error.contains("ALTER"), "{error}");
}

#[tokio::test]
async fn a_dropped_column_holds_the_sink_until_the_filter_is_corrected() {
    let fixture = create(&[ITEMS, FULL, "INSERT INTO items VALUES (1, 1), (2, 0)"]).await;
    let entry = |filter| items().filter(filter).find_deletes(true);
    let mut consumer = start(&fixture, configure([entry("n > 0")])).await;
    consumer.kill();
    fixture.sql.run("INSERT INTO items VALUES (3, 3), (4, 0)").await;
    let sql = "ALTER TABLE items DROP n, ADD ok boolean; UPDATE items SET ok = id > 2;
        INSERT INTO items VALUES (5, NULL, true), (6, 'secret', false)";
    fixture.sql.run(sql).await;
    let error = consumer.find_error().await.chain();
    let words = ["\"public.items\" waits", "\"n > 0\"", "\"n\" does not exist", "postrider reload"];
    assert!(words.iter().all(|word| error.contains(word)), "{error}");
    assert_eq!(consumer.take_ops(2).await, ["read 1", "insert 3"]);
    set_filter(&consumer, entry("ok"));
    approve_all(&consumer.source).await;
    let events = converge(&fixture, &mut consumer, "SELECT * FROM items WHERE ok").await;
    assert!(!format!("{events:?}").contains("secret"));
}

#[tokio::test]
#[ignore = "slow"]
async fn each_condition_means_what_it_means_in_a_query() {
    let conditions = [
        "true",
        "T0.n > 1 -- a comment",
        "public.t0.n IN (1, 3) AND \"public\".t0.id > 0",
        "\"Odd \"\"one\" LIKE 'a\\_%' OR n IS NULL",
        "code = 'a  '",
        "word > 'B'",
        "word COLLATE \"C\" > 'B'",
        "at >= '2020-01-01 09:00'",
        "day > '02/01/2020'",
        "tags && '{x}' AND doc ->> 'k' = '1'",
        "twice > 2",
        "n <> 2 AND 6 / (n - 2) > 0",
        "state = 'open' AND size > 1",
        "mail OPERATOR(public.=) 'B' OR mail::text = 'c'",
    ];
    let fixture = create(&[
        "CREATE TYPE state AS ENUM ('open', 'done'); CREATE DOMAIN size AS numeric(4, 1);
        DO $$ BEGIN EXECUTE format('ALTER DATABASE %1$I SET timezone = ''Asia/Tokyo'';
            ALTER DATABASE %1$I SET datestyle = ''SQL, DMY''', current_database()); END $$;
        SET timezone = 'Asia/Tokyo'; SET datestyle = 'SQL, DMY';
        CREATE EXTENSION citext; CREATE COLLATION english (provider = icu, locale = 'en')",
    ])
    .await;
    let insert = |at: usize, first: usize| {
        format!(
            "INSERT INTO t{at} SELECT {first} + {at} * 10 + i, nullif(i, 4), 'a_' || i,
                chr(96 + i), chr(96 + i), '2020-01-01 00:00+00'::timestamptz
                + (i - 2) * interval '1 h', date '2020-01-01' + i - 1, ARRAY[chr(118 + i)],
                jsonb_build_object('k', i - 1), (enum_range(NULL::state))[i % 2 + 1], i / 2.0,
                chr(96 + i)
            FROM generate_series(1, 4) AS i;"
        )
    };
    let mut entries = Vec::new();
    let mut selects = Vec::new();
    for (at, condition) in conditions.iter().enumerate() {
        let sql = format!(
            "CREATE TABLE t{at} (id int PRIMARY KEY, n int, \"Odd \"\"one\" text, code char(3),
                word text COLLATE english, at timestamptz, day date, tags text[], doc jsonb,
                state state, size size, mail citext,
                twice int GENERATED ALWAYS AS (n * 2) STORED);
            ALTER TABLE t{at} REPLICA IDENTITY FULL; {}",
            insert(at, 0)
        );
        fixture.sql.run(&sql).await;
        let condition = condition.replace("t0", &format!("t{at}")).replace("T0", "T1");
        selects.push(format!("SELECT id FROM t{at} WHERE {condition}\n"));
        entries.push(TableConfig::new(format!("public.t{at}")).filter(condition));
    }
    let mut consumer = start(&fixture, configure(entries)).await;
    let inserts = (0..conditions.len()).rev().map(|at| insert(at, 1000));
    fixture.sql.run(&inserts.collect::<String>()).await;
    while !consumer.replica.contains_key("1004") {
        consumer.step().await.unwrap();
    }
    let expected = fixture.read_rows(&format!("({})", selects.join(" UNION "))).await;
    assert_eq!(Vec::from_iter(consumer.replica.keys()), Vec::from_iter(expected.keys()));
}

#[tokio::test]
async fn an_error_of_one_row_spares_its_neighbours() {
    let insert = |first: i32| {
        format!("INSERT INTO items SELECT {first} + i, i - 5 FROM generate_series(1, 20) AS i")
    };
    let fixture = create(&[ITEMS, FULL, &insert(0)]).await;
    let mut consumer = start(&fixture, configure([items().filter("100 / n > 0")])).await;
    fixture.sql.run(&insert(100)).await;
    fixture.sql.run("UPDATE items SET n = 5 - n WHERE id IN (5, 10)").await;
    converge(&fixture, &mut consumer, "SELECT * FROM items WHERE n > 0").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn operations_and_counts_apply_to_what_the_filter_leaves() {
    let fixture = create(&[ITEMS, FULL]).await;
    let entry = items().filter("n > 0").operations(texts(&["insert", "delete"]));
    let mut consumer = start(&fixture, configure([entry]).transaction_topic("tx")).await;
    fixture.sql.run("INSERT INTO items VALUES (1, 0)").await;
    let sql = "INSERT INTO items VALUES (2, 0); UPDATE items SET n = 1 WHERE id = 1;
        UPDATE items SET n = 2 WHERE id = 1; UPDATE items SET n = 0 WHERE id = 1";
    fixture.sql.run(sql).await;
    let mut first = Vec::new();
    while first.len() < 4 {
        first.extend(consumer.read().await.unwrap().entries.iter().map(parse));
    }
    consumer.kill();
    let events = consumer.take(4).await;
    assert_eq!(events, first, "a second reading has the same positions");
    assert_eq!([summarise(&events[1]), summarise(&events[2])], ["insert 1", "delete 1"]);
    assert_eq!(events[3]["events"], 2, "{}", events[3]);
}

#[tokio::test]
async fn a_renamed_and_retyped_column_keeps_working_in_a_backlog() {
    let fixture = create(&[ITEMS, FULL]).await;
    let config = configure([items().filter("items.n > 0")]).snapshot_on_schema_change(false);
    let mut consumer = start(&fixture, config).await;
    consumer.kill();
    for sql in [
        "INSERT INTO items VALUES (1, 1), (2, 0); ALTER TABLE items RENAME n TO m",
        "INSERT INTO items VALUES (3, 1), (4, 0); ALTER TABLE items RENAME m TO k",
        "ALTER TABLE items ALTER k TYPE numeric USING k; ALTER TABLE items RENAME TO things",
        "ALTER TABLE things RENAME big TO note",
        "INSERT INTO things VALUES (5, 0, '1'), (6, 0.5, '0')",
    ] {
        fixture.sql.run(sql).await;
    }
    let events = consumer.take(3).await;
    let ids = events.iter().map(|event| &event["key"]["id"]);
    assert_eq!(Vec::from_iter(ids), [1, 6, 3], "under a name and type never seen: read again");
    consumer.source.request_snapshot("public.things", None, None).await.unwrap();
    consumer.finish_snapshots().await;
    assert_eq!(Vec::from_iter(consumer.replica.keys()), ["1", "3", "6"]);
}

#[tokio::test]
async fn a_backlog_that_is_older_than_the_filters_column_loses_nothing() {
    let fixture = create(&[ITEMS, FULL, "INSERT INTO items VALUES (1, 1), (2, 2)"]).await;
    let mut consumer = start(&fixture, configure([items().filter("n > 0")])).await;
    consumer.kill();
    let sql = "DELETE FROM items WHERE id = 1; UPDATE items SET n = 0;
        INSERT INTO items VALUES (3, 3, NULL), (4, 0, 'secret');
        ALTER TABLE items ADD ok boolean; UPDATE items SET ok = n > 0; ALTER TABLE items DROP n;
        INSERT INTO items VALUES (5, NULL, true)";
    fixture.sql.run(sql).await;
    set_filter(&consumer, items().filter("ok"));
    approve_all(&consumer.source).await;
    let events = converge(&fixture, &mut consumer, "SELECT * FROM items WHERE ok").await;
    assert!(!format!("{events:?}").contains("secret"));
}

#[tokio::test]
async fn an_old_row_that_lacks_the_column_becomes_a_delete_of_its_key() {
    let tables = "CREATE TABLE items (id int PRIMARY KEY, n int, big text)
            PARTITION BY RANGE (id); ALTER TABLE items ALTER big SET STORAGE EXTERNAL;
        CREATE TABLE low PARTITION OF items FOR VALUES FROM (0) TO (10);
        ALTER TABLE low REPLICA IDENTITY FULL;";
    let fixture = create(&[tables, FULL]).await;
    let mut consumer =
        start(&fixture, configure([items().filter("n > 0 AND big <> 'secret'")])).await;
    let sql = "CREATE TABLE high PARTITION OF items DEFAULT;
        INSERT INTO items VALUES (1, 0, ''), (11, 1, ''), (12, 1, '');
        INSERT INTO items VALUES (13, 0, repeat('x', 9000));
        DELETE FROM items WHERE id IN (1, 11); UPDATE items SET big = 'secret' WHERE id = 12;
        UPDATE items SET n = 1 WHERE id = 13";
    fixture.sql.run(sql).await;
    let events = consumer.take(6).await;
    let expected = "insert 11, insert 12, delete 11, delete 12, delete 13, read 13";
    assert_eq!(Vec::from_iter(events.iter().map(summarise)).join(", "), expected);
    assert_eq!(events[3]["before"], json!({"id": 12}));
    assert_eq!(events[5]["after"]["big"].as_str().map(str::len), Some(9000));
}

#[tokio::test]
async fn a_row_with_a_former_label_or_a_cut_value_is_read_again() {
    let tables = "CREATE TYPE state AS ENUM ('open', 'done', 'lost');
        CREATE TABLE items (id int PRIMARY KEY, state state, big text DEFAULT '');";
    let fixture = create(&[tables, FULL]).await;
    let entry = items().filter("state <> 'done' AND big NOT LIKE '%y'").hide(texts(&["big"]));
    let mut consumer = start(&fixture, configure([entry]).snapshot_on_schema_change(false)).await;
    consumer.kill();
    let sql = "INSERT INTO items VALUES (1, 'open'), (2, 'done'), (3, 'lost');
        INSERT INTO items SELECT i, 'lost', repeat('x', 40000000) || chr(116 + i)
        FROM generate_series(4, 5) AS i; ALTER TYPE state RENAME VALUE 'open' TO 'todo'";
    fixture.sql.run(sql).await;
    assert_eq!(consumer.take_ops(3).await, ["insert 3", "read 1", "read 4"]);
}

#[tokio::test]
async fn a_changed_filter_takes_a_snapshot_and_an_upgrade_does_not() {
    let fixture = create(&[ITEMS, "INSERT INTO items VALUES (1), (2), (3)"]).await;
    let entry = |filter| items().filter(filter).find_deletes(true);
    let mut consumer = start(&fixture, configure([entry("id < 3")])).await;
    assert_eq!(consumer.take_ops(2).await, ["read 1", "read 2"]);
    consumer.kill();
    let forget = "UPDATE postrider.change_state SET state = (state::jsonb - 'filter')::json
        WHERE consumer = 'copy'; INSERT INTO items VALUES (0)";
    fixture.sql.run(forget).await;
    assert_eq!(consumer.take_ops(1).await, ["insert 0"]);
    consumer.finish_snapshots().await;
    assert!(consumer.entries.is_empty());
    consumer.kill();
    set_filter(&consumer, entry("id % 3 = 0"));
    converge(&fixture, &mut consumer, "SELECT * FROM items WHERE id % 3 = 0").await;
    set_filter(&consumer, items().find_deletes(true));
    converge(&fixture, &mut consumer, "SELECT * FROM items").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_filter_on_the_server_may_use_a_column_that_the_relay_cannot_find() {
    let fixture = create(&[ITEMS, FULL, "INSERT INTO items VALUES (1, 1)"]).await;
    let source = fixture.open(configure([items().filter("n > 0")])).await;
    source.prepare().await.unwrap();
    fixture.restrict("items WHERE (n > 0)").await;
    fixture.sql.run("ALTER TABLE items RENAME n TO m; INSERT INTO items VALUES (2, 0)").await;
    let mut consumer = TestConsumer::new(source).await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    consumer.finish_snapshots().await;
    fixture.sql.run("INSERT INTO items VALUES (3, 0), (4, 4)").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 4"]);
}

#[tokio::test]
async fn rows_cross_the_filter_while_a_snapshot_is_read() {
    let rows = "INSERT INTO items SELECT i, i % 2 FROM generate_series(1, 400) AS i";
    let fixture = create(&[ITEMS, FULL, rows]).await;
    let config = configure([items().filter("n % 3 = 1").find_deletes(true)]).snapshot_rate(200);
    let mut consumer = start(&fixture, config.snapshot(SnapshotMode::Never)).await;
    consumer.source.request_snapshot("public.items", None, None).await.unwrap();
    let mut turn = 0;
    while !consumer.source.report().await.unwrap().sinks[0].snapshots.is_empty() {
        turn += 1;
        fixture.sql.run(&format!("UPDATE items SET n = n + 1 WHERE id % 7 = {turn} % 7")).await;
        consumer.step().await.unwrap();
    }
    converge(&fixture, &mut consumer, "SELECT * FROM items WHERE n % 3 = 1").await;
}
