//! The short cuts of a batch change nothing: each event is checked, locked and stored as if alone.

use postrider_servers::postgres::Version;
use postrider_store_postgres::{PayloadType, PostgresConfig, PostgresStore};

use crate::support::{Fixture, on_both_versions, query_value, wait_for_lock_waiter};

on_both_versions! {
    each_event_of_a_batch_keeps_its_own_values_and_is_checked
    a_batch_waits_with_only_earlier_keys_locked
    a_batch_gets_distinct_ascending_ids_of_version_7
    the_shortcuts_store_and_refuse_what_the_general_code_does
    the_usual_calls_take_a_shortcut_that_locks_their_keys
}

async fn the_shortcuts_store_and_refuse_what_the_general_code_does(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let json = PostgresConfig::new(fixture.database.url()).outbox("j").payload(PayloadType::Json);
    PostgresStore::open(json).await.expect("open");
    let client = fixture.connect().await;
    client.batch_execute(include_str!("sql/shortcuts.sql")).await.expect("make the calls");
    let stored = "SELECT count(*) FROM outcomes WHERE outcome LIKE 'P0001 stored t%'";
    assert!(query_value::<i64>(&client, stored).await > 400);
    let changed = "SELECT min(events) FROM outcomes
        WHERE outcome <> pg_temp.try(outbox, events, on_duplicate)";
    assert_eq!(query_value::<Option<String>>(&client, changed).await, None);
}

async fn the_usual_calls_take_a_shortcut_that_locks_their_keys(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let holder = fixture.connect().await;
    let other = fixture.connect().await;
    let break_general_code = "ALTER FUNCTION postrider.parse_not_before RENAME TO gone";
    holder.batch_execute(break_general_code).await.expect("rename");
    other.batch_execute("SET lock_timeout = '10ms'").await.expect("set");
    let rest = r#""topic":"t","type":"T","content_type":"c","headers":{"a":"b"},"base64":"""#;
    let plain = "SELECT postrider.append('0', 't', 'T', '')";
    let usual = "\t\r\t";
    let marked = format!(r#"SELECT postrider.outbox_append_many('{usual}[{{"key":"0",{rest}}}]')"#);
    for (mark, count) in [("", 1), (usual, 1), ("", 10), ("", 200)] {
        let events = Vec::from_iter((0..count).map(|n| format!(r#"{{"key":"{n}",{rest}}}"#)));
        let call = format!("SELECT postrider.outbox_append_many('{mark}[{}]')", events.join(","));
        holder.batch_execute(&format!("BEGIN; {call}")).await.expect("append");
        for rival in [call.as_str(), marked.as_str(), plain] {
            let error = other.batch_execute(rival).await.expect_err("the key is locked");
            assert_eq!(error.code().expect("the server's error").code(), "55P03");
        }
        holder.batch_execute("COMMIT").await.expect("commit");
    }
}

async fn each_event_of_a_batch_keeps_its_own_values_and_is_checked(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let calls = |[topics, types, content_types, headers]: [&str; 4]| {
        let arrays = format!(
            "'{{k,k,k}}'::text[], ARRAY[{topics}], ARRAY[{types}], ARRAY[{content_types}],
            ARRAY[{headers}]"
        );
        [
            format!("SELECT postrider.outbox_append_all(NULL, NULL, {arrays}, '{{x,x,x}}')"),
            format!(
                "SELECT postrider.outbox_append_many(json_agg(e)::text) FROM (
                    SELECT key, topic, type, content_type, h::json AS headers, '' AS base64
                    FROM unnest({arrays}) AS u (key, topic, type, content_type, h)) AS e"
            ),
        ]
    };
    let good = ["'a','A','a'", "'T','T','U'", "'c',NULL,'d'", r#"'{"h":"1"}',NULL,'{}'"#];
    for (column, fine, bad) in [(0, "a", ""), (1, "a", "\n"), (2, "a", ""), (3, "{}", "[]")] {
        for values in [format!("'{bad}','{bad}','{bad}'"), format!("'{fine}','{fine}','{bad}'")] {
            let mut columns = good;
            columns[column] = &values;
            for call in calls(columns) {
                let error = client.batch_execute(&call).await.expect_err(&call);
                let error = error.as_db_error().expect("the server's error");
                assert_eq!(error.code().code(), "23514", "{call}");
                assert_eq!(error.message().ends_with("[append.invalid]"), call.contains("_many"));
            }
        }
    }
    client.batch_execute(&calls(good).join(";")).await.expect("append");
    let stored = "SELECT array_agg(concat_ws(' ', topic, type, content_type, headers) ORDER BY seq)
        FROM postrider.outbox";
    let rows = [r#"a T c {"h":"1"}"#, "A T application/octet-stream", "a U d {}"];
    assert_eq!(query_value::<Vec<String>>(&client, stored).await, rows.repeat(2));
}

async fn a_batch_waits_with_only_earlier_keys_locked(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let watch = fixture.connect().await;
    let holder = fixture.connect().await;
    let batch = fixture.connect().await;
    let keys = "SELECT n::text FROM generate_series(1, 16) AS n";
    let lock = |keys: &str| format!("BEGIN; SELECT postrider.outbox_lock_keys(ARRAY({keys}))");
    let class = "SELECT classid::int4 FROM pg_locks WHERE pid = pg_backend_pid() AND objsubid = 2";
    holder.batch_execute(&lock("SELECT 'any'")).await.expect("lock one");
    let class: i32 = query_value(&holder, class).await;
    holder.batch_execute("COMMIT").await.expect("commit");
    let order = format!("ORDER BY hashtextextended(n::text, {class})");
    let middle = lock(&format!("{keys} {order} OFFSET 6 LIMIT 1"));
    holder.batch_execute(&middle).await.expect("lock one");
    let held = "SELECT count(*) FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
        WHERE datname = current_database() AND locktype = 'advisory' AND granted";
    let all = lock(keys);
    let (locked, ()) = tokio::join!(batch.batch_execute(&all), async {
        wait_for_lock_waiter(&watch).await;
        assert_eq!(query_value::<i64>(&watch, held).await, 7);
        holder.batch_execute("COMMIT").await.expect("commit");
    });
    locked.expect("lock all");
    assert_eq!(query_value::<i64>(&watch, held).await, 16);
}

async fn a_batch_gets_distinct_ascending_ids_of_version_7(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let ids: Vec<uuid::Uuid> = query_value(&client, "SELECT postrider.uuid7_array(100000)").await;
    assert_eq!(ids.len(), 100_000);
    assert!(ids.is_sorted_by(|a, b| a < b));
    let kind = (7, uuid::Variant::RFC4122);
    assert!(ids.iter().all(|id| (id.get_version_num(), id.get_variant()) == kind));
    let empty = "SELECT postrider.outbox_append_many('[]')";
    assert_eq!(query_value::<String>(&client, empty).await, "");
}
