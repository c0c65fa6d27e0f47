//! The short cuts of a batch change nothing: each event is checked, locked and stored as if alone.

use postrider_servers::postgres::Version;

use crate::support::{Fixture, on_both_versions, query_value, wait_for_lock_waiter};

on_both_versions! {
    each_event_of_a_batch_keeps_its_own_values_and_is_checked
    a_batch_waits_with_only_earlier_keys_locked
    a_batch_gets_distinct_ascending_ids_of_version_7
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
