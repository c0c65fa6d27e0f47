//! Following a feed by SQL alone.

#![expect(clippy::disallowed_methods, reason = "sessions and writers end with their test")]

use std::time::Duration;

use postrider_servers::postgres::{Database, Options, Version, shared};
use postrider_servers::wait::Wait;
use postrider_store_postgres::{PostgresConfig, schema_sql};
use tokio_postgres::{AsyncMessage, Client, NoTls};

/// A database with an outbox of eight partitions.
pub(crate) fn create_database(version: Version) -> Database {
    let database = shared(version).expect("a server");
    database.psql(&schema_sql(&PostgresConfig::new(database.url()))).expect("the SQL is valid");
    database
}

/// Runs `sql` in a session of its own, and returns the server's notices and warnings.
pub(crate) async fn collect_notices(url: &str, sql: &str) -> Vec<String> {
    let (session, mut connection) = tokio_postgres::connect(url, NoTls).await.expect("connect");
    let listener = tokio::spawn(async move {
        let mut notices = Vec::new();
        while let Some(Ok(message)) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
            if let AsyncMessage::Notice(notice) = message {
                notices.push(notice.message().to_owned());
            }
        }
        notices
    });
    session.batch_execute(sql).await.expect("the statements run");
    drop(session);
    listener.await.expect("the listener ends")
}

pub(crate) async fn open_session(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.expect("connect");
    tokio::spawn(connection);
    client
}

/// The SQLSTATE and the text of a refusal.
pub(crate) async fn expect_error(session: &Client, sql: &str) -> (String, String) {
    let error = session.batch_execute(sql).await.expect_err("refused");
    let cause = error.as_db_error().expect("a refusal of the server");
    let hint = cause.hint().unwrap_or_default();
    (cause.code().code().to_owned(), format!("{}; {hint}", cause.message()))
}

/// The texts of a query's only column.
pub(crate) async fn query_column(session: &Client, sql: &str) -> Vec<String> {
    let rows = session.query(sql, &[]).await.expect("query");
    rows.iter().map(|row| row.get(0)).collect()
}

/// Appends an event to each of these keys and cuts the feed.
async fn append(session: &Client, keys: &[&str]) {
    for key in keys {
        let sql = "SELECT postrider.append($1, 't', 'T', $2::bytea)";
        session.query(sql, &[key, &key.as_bytes()]).await.expect("append");
    }
    let sql = "SELECT outcome FROM postrider.tick(min_interval_ms => 0)";
    assert_eq!(query_column(session, sql).await, ["made"]);
}

#[tokio::test]
async fn every_record_is_in_one_partition_and_pages_of_any_size_give_the_same() {
    for version in Version::ALL {
        let database = create_database(version);
        let session = open_session(&database.url()).await;
        let keys: Vec<String> = (0..40).map(|n| format!("schlüssel-{n}")).collect();
        for part in keys.chunks(7) {
            append(&session, &part.iter().map(String::as_str).collect::<Vec<_>>()).await;
        }
        let mut seen = Vec::new();
        for partition in 0..8 {
            for max in [1, 3, 100] {
                let mut after: Option<String> = None;
                let mut found = Vec::new();
                loop {
                    let sql = "SELECT position, key, appended_at IS NULL
                        FROM postrider.read_feed('outbox', $1, $2, $3)";
                    let rows = session.query(sql, &[&partition, &after, &max]).await.expect("read");
                    let Some(last) = rows.last() else { break };
                    assert!(rows.len() <= usize::try_from(max).expect("small") + 1);
                    assert!(after < Some(last.get(0)), "a position moves on");
                    after = Some(last.get(0));
                    let records = rows.iter().filter(|row| !row.get::<_, bool>(2));
                    found.extend(records.map(|row| row.get::<_, String>(1)));
                }
                let head = query_column(&session, "SELECT postrider.head()").await;
                assert_eq!(after.as_ref(), head.first(), "a quiet partition moves on, too");
                match max {
                    1 => seen.push(found),
                    _ => assert_eq!(seen.last(), Some(&found)),
                }
            }
        }
        let mut all: Vec<String> = seen.concat();
        all.sort();
        let mut keys = keys;
        keys.sort();
        assert_eq!(all, keys);
        assert!(seen.iter().filter(|partition| !partition.is_empty()).count() > 3);
    }
}

#[tokio::test]
async fn what_can_not_be_read_is_refused_by_code() {
    for version in Version::ALL {
        let database = create_database(version);
        let session = open_session(&database.url()).await;
        append(&session, &["a"]).await;
        let read = |partition: i32, after: &str| {
            format!("SELECT FROM postrider.read_feed('outbox', {partition}, '{after}')")
        };
        for (sql, code) in [
            (read(0, "7ZZZZZZZZZZZZZZZZZZZZZZZZZ"), "PR001"),
            (read(0, "0ZZZZZZZZZZZZZZZZZZZZZZZZZ"), "PR001"),
            (read(0, "01GNSG5PM80000000000000001"), "PR003"),
            (read(0, "nonsense"), "22023"),
            (read(8, "01GNSG5PM80000000000000000"), "22023"),
            (read(-1, "01GNSG5PM80000000000000000"), "22023"),
            ("SELECT FROM postrider.read_feed('outbox', 0, NULL, 0)".into(), "22023"),
            ("SELECT FROM postrider.read_feed('outbox', 0, NULL, 1, 9)".into(), "22023"),
            ("SELECT FROM postrider.read_feed('o\"; drop', 0, NULL)".into(), "42704"),
            ("SELECT postrider.head('none')".into(), "42704"),
            ("BEGIN; SELECT pg_current_xact_id(); SELECT postrider.tick()".into(), "25000"),
            (
                "ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT postrider.tick()".into(),
                "25000",
            ),
            ("ROLLBACK; SELECT postrider.raise_partitions('outbox', 12)".into(), "22023"),
        ] {
            let (found, text) = expect_error(&session, &sql).await;
            assert_eq!(found, code, "{sql}: {text}");
            assert!(!text.contains("NULL>"), "{sql}: {text}");
        }
    }
}

/// A payload that is not UTF-8, and times at both ends.
#[tokio::test]
async fn payloads_are_bytes_and_times_are_clamped() {
    let database = create_database(Version::V15);
    let session = open_session(&database.url()).await;
    let sql = "SELECT postrider.append('k', 't', 'T', '\\xff00'::bytea)";
    session.batch_execute(sql).await.expect("append");
    session.batch_execute("SELECT postrider.tick(min_interval_ms => 0)").await.expect("tick");
    let sql = "SELECT encode(payload, 'hex') || coalesce(postrider.payload_text(payload), '-')
        FROM postrider.read_feed('outbox', postrider.partition_of('k', 8), NULL)
        WHERE appended_at IS NOT NULL";
    assert_eq!(query_column(&session, sql).await, ["ff00-"]);
    let at = |time: &str| format!("SELECT postrider.position_at('outbox', '{time}')");
    let head = query_column(&session, "SELECT postrider.head()").await;
    assert_eq!(query_column(&session, &at("infinity")).await, head);
    assert_eq!(query_column(&session, &at("-infinity")).await, ["00000000000000000000000000"]);
    assert_eq!(
        query_column(&session, &at("2023-01-02 15:04:05Z")).await,
        ["01GNSG5PM80000000000000000"]
    );
}

#[tokio::test]
async fn raised_partitions_end_and_name_their_successors() {
    for version in Version::ALL {
        let database = create_database(version);
        let session = open_session(&database.url()).await;
        append(&session, &["a", "b", "c"]).await;
        session
            .batch_execute("SELECT postrider.raise_partitions('outbox', 24)")
            .await
            .expect("raise");
        append(&session, &["a", "b", "c"]).await;
        let (code, text) =
            expect_error(&session, "SELECT FROM postrider.read_feed('outbox', 0, NULL)").await;
        assert_eq!(code, "PR004", "{text}");
        let mut seen = Vec::new();
        for partition in 0..8 {
            let sql = format!(
                "SELECT position || ' ' || coalesce(key, '')
                 FROM postrider.read_feed('outbox', {partition}, NULL, partitions => 8)"
            );
            let rows = query_column(&session, &sql).await;
            let last = rows.last().expect("at least a position").split(' ').next().expect("a word");
            seen.extend(rows.iter().filter_map(|row| row.split(' ').nth(1)).map(str::to_owned));
            let sql =
                format!("SELECT FROM postrider.read_feed('outbox', {partition}, '{last}', 10, 8)");
            let (code, text) = expect_error(&session, &sql).await;
            let successors = format!(
                "{last} in partitions {partition}, {}, {}, and pass partitions => 24.",
                partition + 8,
                partition + 16
            );
            assert!(code == "PR005" && text.contains(&successors), "{code} {text}");
            for successor in [partition, partition + 8, partition + 16] {
                // From the end of the old one, and from the start: the same.
                let sql = |after: &str| {
                    format!(
                    "SELECT key FROM postrider.read_feed('outbox', {successor}, {after}, 10, 24)
                     WHERE appended_at IS NOT NULL"
                )
                };
                let keys = query_column(&session, &sql(&format!("'{last}'"))).await;
                assert_eq!(query_column(&session, &sql("NULL")).await, keys);
                seen.extend(keys);
            }
        }
        seen.retain(|key| !key.is_empty());
        seen.sort();
        assert_eq!(seen, ["a", "a", "b", "b", "c", "c"]);
        let sql = "SELECT outbox || ' ' || partitions FROM postrider.outboxes()";
        assert_eq!(query_column(&session, sql).await, ["outbox 24"]);
    }
}

/// The generation between has no tick, and so no record.
#[tokio::test]
async fn partitions_that_were_raised_twice_at_once_lie_end_to_end() {
    for version in Version::ALL {
        let database = create_database(version);
        let session = open_session(&database.url()).await;
        append(&session, &["a"]).await;
        let head = query_column(&session, "SELECT postrider.head()").await.concat();
        let raise = "SELECT postrider.raise_partitions('outbox', 16),
            postrider.raise_partitions('outbox', 32)";
        session.batch_execute(raise).await.expect("raise");
        let listed = "SELECT format('%s of %s %s to %s', count(*), partitions, begins, ends)
            FROM postrider.partitions() GROUP BY partitions, begins, ends ORDER BY partitions";
        assert_eq!(query_column(&session, listed).await, ["8 of 8  to "], "no tick has them yet");
        append(&session, &["a"]).await;
        let wanted = [
            format!("8 of 8  to {head}"),
            format!("16 of 16 {head} to {head}"),
            format!("32 of 32 {head} to "),
        ];
        assert_eq!(query_column(&session, listed).await, wanted);
        // The same way as read_feed leads.
        let mut at = "NULL".to_owned();
        let mut partitions = 8;
        while partitions < 32 {
            let read = format!(
                "SELECT FROM postrider.read_feed('outbox', 0, {at}, partitions => {partitions})"
            );
            if partitions == 8 && at == "NULL" {
                at = format!("'{head}'");
                continue;
            }
            let (code, text) = expect_error(&session, &read).await;
            let says = format!(
                "position {head} in partitions 0, {partitions}, and pass partitions => {}.",
                partitions * 2
            );
            assert!(code == "PR005" && text.contains(&says), "{code} {text}");
            partitions *= 2;
        }
    }
}

/// A standby serves what was cut on the primary; it makes no ticks itself. A reader has no right on
/// anything but reading.
#[tokio::test]
async fn a_reader_follows_the_feed_on_a_standby() {
    for version in Version::ALL {
        let server = Options::new(version).launch().expect("a server");
        let database = server.create_database().expect("a database");
        let sql = schema_sql(&PostgresConfig::new(database.url()));
        database.psql(&sql).expect("the SQL is valid");
        let primary = open_session(&database.url()).await;
        let role = "CREATE ROLE following LOGIN; SELECT postrider.grant_reader('following');
            CREATE TABLE item (id integer PRIMARY KEY); GRANT SELECT ON item TO following;
            SELECT postrider.setup_feed('item')";
        primary.batch_execute(role).await.expect("a role");
        append(&primary, &["k"]).await;
        primary.batch_execute("INSERT INTO item VALUES (7)").await.expect("insert");
        let tick = "SELECT postrider.tick(min_interval_ms => 0)";
        primary.batch_execute(tick).await.expect("tick");
        let standby = tokio::task::spawn_blocking(move || {
            let standby = server.start_standby().expect("a standby");
            (server, standby)
        });
        let (server, standby) = standby.await.expect("no panic");
        let reader = open_session(&standby.url("following", database.name())).await;
        let read = "SELECT key FROM postrider.read_feed('outbox',
            postrider.partition_of('k', 8), postrider.position_at('outbox', now() - interval '1 h'))
            WHERE appended_at IS NOT NULL";
        let wait = Wait::new("the standby has it", Duration::from_secs(20));
        while query_column(&reader, read).await != ["k"] {
            wait.pause_async().await.expect(read);
        }
        let joined = "SELECT r.row::text FROM postrider.read_table_feed('item',
            postrider.partition_of('7', 8), NULL) AS r WHERE r.appended_at IS NOT NULL";
        while query_column(&reader, joined).await != ["{\"id\": 7}"] {
            wait.pause_async().await.expect(joined);
        }
        let (code, text) = expect_error(&reader, tick).await;
        assert!(code == "25006" && text.contains("primary"), "{code} {text}");
        // On the primary the same role may cut, and neither append nor raise.
        let reader = open_session(&server.url("following", database.name())).await;
        reader.batch_execute(tick).await.expect("tick");
        for sql in [
            "SELECT postrider.append('k', 't', 'T', 'x'::text)",
            "SELECT postrider.raise_partitions('outbox', 16)",
            "SELECT postrider.adopt_table('item', '{\"key\": \"id\"}', add_columns => false)",
            "SELECT postrider.setup_feed('item', '{id}', events => '{deleted}')",
            "SELECT postrider.lock_feed('f', 0)",
        ] {
            let (code, text) = expect_error(&reader, sql).await;
            assert_eq!(code, "42501", "{sql}: {text}");
        }
    }
}
