//! Changes to an adopted table that would make the feed skip rows, and ordinary ones that do not.

use postrider_servers::postgres::Version;
use tokio_postgres::Client;

use crate::by_sql::{create_database, expect_error};
use crate::support::{on_both_versions, open_session, query_value};

on_both_versions! {
    numbers_that_are_drawn_again_stop_the_feed_until_it_is_mended
    a_swapped_table_stops_the_feed_and_loses_nothing
    a_sequence_that_takes_the_name_of_the_adopted_one_is_not_believed
    rows_above_the_sequence_are_reported
    a_forged_number_does_not_use_up_the_sequence
    ordinary_changes_raise_no_alarm
}

const TICK: &str = "SELECT postrider.tick('ob', 0)";
const READ: &str = "SELECT count(id) FROM postrider.ob_read(0, 0, 1000, 1000000)";
const PROBLEM: &str = "SELECT coalesce(postrider.ob_problem(), '')";
const UNACCOUNTED: &str = "SELECT postrider.ob_unaccounted()";
/// No relay runs in these tests, so the kept rows are given up.
const RELEASE: &str = "DELETE FROM postrider.ob_kept; SELECT postrider.release_table('ob')";
/// The rows differ only in their numbers, which is the hardest case.
const TABLE: &str = "DROP TABLE IF EXISTS ob, old; CREATE TABLE ob (id serial PRIMARY KEY,
    key text, topic text DEFAULT 't', type text DEFAULT 'T', payload text DEFAULT '', note int)";

fn insert(rows: u32) -> String {
    format!("INSERT INTO ob (key) SELECT 'k' FROM generate_series(1, {rows})")
}

fn adopt(add_columns: bool) -> String {
    format!("SELECT postrider.adopt_table('ob', '{{\"delete\": true}}', {add_columns})")
}

async fn run(client: &Client, statements: &[&str]) {
    for sql in statements {
        client.batch_execute(sql).await.expect(sql);
    }
}

/// Expects the tick and the status to report `text`, and returns the statement that they advise.
async fn expect_alarm(client: &Client, code: &str, text: &str) -> String {
    assert_eq!(expect_error(client, TICK).await.0, code);
    let problem: String = query_value(client, PROBLEM).await;
    assert!(problem.contains(text), "{problem}");
    problem.rsplit_once(" run ").expect("a remedy").1.to_owned()
}

async fn numbers_that_are_drawn_again_stop_the_feed_until_it_is_mended(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    for add_columns in [true, false] {
        let adopt = adopt(add_columns);
        run(&client, &[TABLE, &insert(13), &adopt, TICK]).await;
        for (rows, behind_the_head) in [(40, 13), (100, 40)] {
            // Without the triggers, the added sequence restarts too, and no row is kept.
            let truncate = "ALTER TABLE ob DISABLE TRIGGER USER; TRUNCATE ob RESTART IDENTITY";
            run(&client, &[truncate, &insert(rows)]).await;
            let remedy = expect_alarm(&client, "PR006", "was reset").await;
            let unaccounted: i64 = query_value(&client, UNACCOUNTED).await;
            assert!((behind_the_head..=rows.into()).contains(&unaccounted), "{unaccounted}");
            assert_eq!(expect_error(&client, "SELECT postrider.ob_empty(0)").await.0, "PR006");
            let remedy = if add_columns { remedy } else { format!("{RELEASE}; {adopt}") };
            run(&client, &[&remedy, TICK]).await;
            assert_eq!(query_value::<i64>(&client, READ).await, i64::from(rows));
            assert_eq!(query_value::<i64>(&client, UNACCOUNTED).await, 0);
        }
        run(&client, &[RELEASE]).await;
    }
    // A number that was drawn in an earlier transaction.
    let late = "INSERT INTO ob (id, key) VALUES (1, 'k')";
    run(&client, &[TABLE, &adopt(false), "SELECT nextval('ob_id_seq')", TICK, late, &insert(1)])
        .await;
    let go_on = expect_alarm(&client, "PR006", "committed late").await;
    let by_log = "BEGIN; INSERT INTO postrider.checkpoint VALUES ('ob', 'sink', 'wal')";
    run(&client, &[by_log]).await;
    assert_eq!(query_value::<String>(&client, PROBLEM).await, "", "the log delivers such a row");
    run(&client, &["ROLLBACK", &go_on, TICK]).await;
}

async fn ordinary_changes_raise_no_alarm(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    for add_columns in [true, false] {
        run(&client, &[TABLE, &insert(3), &adopt(add_columns), TICK]).await;
        for change in [
            "UPDATE ob SET payload = 'sent'",
            "BEGIN; INSERT INTO ob (key) VALUES ('k'); ROLLBACK",
            "ALTER SEQUENCE ob_id_seq RESTART 1000",
            "DELETE FROM ob WHERE id = (SELECT max(id) FROM ob)",
            "VACUUM FULL ob",
            "CLUSTER ob USING ob_pkey",
            "ALTER TABLE ob ALTER note TYPE bigint; ALTER SEQUENCE ob_id_seq AS bigint",
            "INSERT INTO ob (key) VALUES ('k'); DELETE FROM ob",
            "TRUNCATE ob",
        ] {
            run(&client, &[change, &insert(2)]).await;
            assert_eq!(query_value::<String>(&client, PROBLEM).await, "", "{change}");
            assert_eq!(query_value::<i64>(&client, UNACCOUNTED).await, 0, "{change}");
            run(&client, &[TICK]).await;
        }
        run(&client, &["ALTER TABLE ob RENAME TO old", TICK, RELEASE]).await;
    }
}

async fn a_swapped_table_stops_the_feed_and_loses_nothing(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    let swap = "ALTER TABLE ob RENAME TO old; CREATE TABLE ob (LIKE old INCLUDING ALL);
        SELECT setval(postrider.sequence_of('ob', 'postrider_seq'), 100)";
    let copy = "INSERT INTO ob OVERRIDING SYSTEM VALUE SELECT * FROM old";
    for add_columns in [true, false] {
        let adopt = adopt(add_columns);
        run(&client, &[TABLE, &adopt, &insert(3), TICK, &insert(2), swap, &insert(4)]).await;
        let remedy = expect_alarm(&client, "PR010", "still reads public.old").await;
        run(&client, &["SELECT pg_stat_force_next_flush()"]).await;
        assert_eq!(query_value::<i64>(&client, UNACCOUNTED).await, 4);
        assert!(expect_error(&client, &remedy).await.1.contains("has 2 undelivered rows"));
        run(&client, &[copy, "DELETE FROM old WHERE id = 1"]).await;
        assert!(expect_error(&client, &remedy).await.1.contains("the feed would skip"));
        run(&client, &["DELETE FROM ob WHERE id = 1", &remedy, TICK]).await;
        assert_eq!(query_value::<i64>(&client, READ).await, 9, "the deleted row was kept");
        run(&client, &[RELEASE]).await;
    }
}

#[tokio::test]
async fn a_tick_that_waits_for_the_adoption_of_a_swapped_table_skips_nothing() {
    let database = create_database(Version::V15);
    let owner = open_session(&database.url()).await;
    let relay = open_session(&database.url()).await;
    let swap = "ALTER TABLE ob RENAME TO old; CREATE TABLE ob (LIKE old INCLUDING ALL)";
    run(&owner, &[TABLE, &adopt(true), swap, &insert(4), "BEGIN", &adopt(true)]).await;
    let commit = async {
        let is_blocking = "SELECT EXISTS (SELECT FROM pg_locks
            WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))
            FROM pg_sleep(0.02)";
        while !query_value::<bool>(&owner, is_blocking).await {}
        run(&owner, &["COMMIT"]).await;
    };
    let ((_, message), ()) = tokio::join!(expect_error(&relay, TICK), commit);
    assert!(message.contains("moved to another table"), "{message}");
    run(&relay, &[TICK]).await;
    assert_eq!(query_value::<i64>(&relay, READ).await, 4);
}

async fn a_sequence_that_takes_the_name_of_the_adopted_one_is_not_believed(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    for (add_columns, name) in [(true, "ob_postrider_seq_seq"), (false, "ob_id_seq")] {
        let rename = format!("ALTER SEQUENCE {name} RENAME TO former");
        let impostor = format!("CREATE SEQUENCE {name} START 2000; SELECT nextval('{name}')");
        run(&client, &[TABLE, &adopt(add_columns), &insert(1), TICK]).await;
        for change in [rename, impostor] {
            run(&client, &[&change]).await;
            assert_eq!(expect_error(&client, TICK).await.0, "PR010");
            assert!(query_value::<String>(&client, PROBLEM).await.contains("needs the sequence"));
            assert_eq!(query_value::<i64>(&client, "SELECT postrider.log_numbers('ob')").await, 1);
        }
        let repair = format!("DROP SEQUENCE {name}; ALTER SEQUENCE former RENAME TO {name}");
        run(&client, &[&insert(2), &repair, TICK]).await;
        assert_eq!(query_value::<i64>(&client, READ).await, 3);
        run(&client, &[RELEASE]).await;
    }
}

async fn rows_above_the_sequence_are_reported(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    for (add_columns, number) in [(true, "postrider_seq"), (false, "id")] {
        let above = format!("INSERT INTO ob ({number}) OVERRIDING SYSTEM VALUE VALUES (500)");
        run(&client, &[TABLE, &adopt(add_columns), &above, &insert(1), TICK]).await;
        let problem: String = query_value(&client, PROBLEM).await;
        assert!(problem.contains("up to number 500"), "{problem}");
        assert_eq!(query_value::<i64>(&client, UNACCOUNTED).await, 1);
        run(&client, &[problem.rsplit_once(" run ").expect("a remedy").1, TICK]).await;
        assert_eq!(query_value::<i64>(&client, READ).await, 2);
        run(&client, &[RELEASE]).await;
    }
}

async fn a_forged_number_does_not_use_up_the_sequence(version: Version) {
    let database = create_database(version);
    let client = open_session(&database.url()).await;
    let forge = |number: i64| {
        format!("INSERT INTO ob (postrider_seq) OVERRIDING SYSTEM VALUE VALUES ({number})")
    };
    run(&client, &[TABLE, &adopt(true), &forge(i64::MAX), &forge(i64::MAX / 2)]).await;
    run(&client, &["SELECT postrider.renumber('ob')", &insert(1), TICK]).await;
    assert_eq!(query_value::<i64>(&client, READ).await, 3);
}

#[tokio::test]
async fn a_number_of_type_integer_needs_an_index_of_its_own() {
    let database = create_database(Version::V15);
    let client = open_session(&database.url()).await;
    run(&client, &[TABLE, &adopt(false)]).await;
    let advice = "SELECT max(substring(w FROM 'CREATE INDEX.*'))
        FROM postrider.adopted_warnings('ob') AS w";
    run(&client, &[&query_value::<String>(&client, advice).await]).await;
    assert_eq!(query_value::<Option<String>>(&client, advice).await, None);
}
