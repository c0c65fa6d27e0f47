//! The workload of each kind of outbox. It is written again after the upgrade, through the new SQL.

use std::time::{Duration, Instant};

use postrider_servers::mysql;
use postrider_servers::postgres::{Options, Version};
use serde_json::{Value, json};

use super::comparison::{Build, Comparison, OWN_SLOT, assert_same, read_workload};
use super::difference::Delivered;
use crate::harness::DEADLINE;
use crate::releases::cosmos::Account;
use crate::releases::source::{Event, Source};
use crate::releases::sqlite::Sqlite;

const FROM_OLDEST: &str = "from = 'oldest'";
const JSON: &str = "application/json";
/// In a case's SQL, the setup stands before this line, and the workload after it.
const EACH_ROUND: &str = "-- Each round";
/// The key, topic, type, content type and headers of each event, and its payload.
const SAMPLES: [([&str; 5], &[u8]); 8] = [
    (["a", "orders", "Placed", JSON, "{}"], br#"{"z": 1.0, "a": 12345678901234567890, "e": 1e3}"#),
    (["a", "orders", "Paid", JSON, r#"{"Tenant":"A b","empty":""}"#], b" [1,\n 2] "),
    (["A", "Order Lines", "line.added/v2", JSON, r#"{"a":"1","data":"\"x\\"}"#], b"null"),
    (["ключ 🔑", "订单", "已下单", JSON, r#"{"city":"Zürich 東京"}"#], br#""\u00e9 \ud83d\ude00""#),
    (["it's \"a\\b\" ", "a.b.*", "T", JSON, r#"{"postrider-id":"x","ce_type":"y"}"#], b"{}"),
    (["e\u{301}", "orders", "Text", "text/plain; charset=utf-8", "{}"], b"a\r\n\tb"),
    (["42", "orders", "Bytes", "application/octet-stream", "{}"], b"\x00\xff\xfe\\x00"),
    (["42", "orders", "Empty", "application/octet-stream", "{}"], b""),
];

fn format_hex(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat()
}

/// Formats a statement for each sample: from its texts as SQL, its payload in hex, and its id.
fn format_samples(round: usize, format: impl Fn(&str, &str, &str) -> String) -> String {
    let statements = SAMPLES.iter().zip(100 * round..).map(|((texts, payload), number)| {
        let texts = texts.map(|text| format!("'{}'", text.replace('\'', "''"))).join(", ");
        format(&texts, &format_hex(payload), &Event { key: "", number }.id())
    });
    statements.collect()
}

/// Delivers until `total` events have arrived or are parked. What never comes is a difference.
fn deliver(comparison: &Comparison, build: Build, sink: &str, total: usize) -> Vec<Delivered> {
    let is_done = |consumer: &Value| {
        let count = |name: &str| consumer[name].as_u64().unwrap_or(0);
        let has_all = count("published") + count("parked") >= total as u64;
        consumer["consumer"] == sink && has_all && count("pending") == 0
    };
    comparison.deliver(build, sink, || {
        let until = Instant::now() + DEADLINE;
        while Instant::now() < until {
            std::thread::sleep(Duration::from_millis(200));
            let status = comparison.read_status(build, sink);
            if status["consumers"].as_array().expect("consumers").iter().any(is_done) {
                return;
            }
        }
        assert_eq!(build, Build::Current, "the release did not deliver {total} events");
    })
}

/// `write` commits a round of the workload while no relay runs, and returns its number of events.
fn compare_outbox(comparison: &mut Comparison, source: &str, write: impl Fn(usize) -> usize) {
    comparison.configure(source, FROM_OLDEST);
    ["a", "b"].iter().for_each(|sink| comparison.initialise(Build::Released, sink));
    let count = write(1);
    for sink in ["a", "b"] {
        deliver(comparison, Build::Released, sink, count);
    }
    write(2);
    let old = deliver(comparison, Build::Released, "a", 2 * count);
    comparison.initialise(Build::Current, "b");
    let new = deliver(comparison, Build::Current, "b", 2 * count);
    comparison.compare(&old, &new);
    write(3);
    let again = deliver(comparison, Build::Current, "b", 3 * count);
    let [old, again] =
        [old, again].map(|all| Vec::from_iter(all.iter().map(Delivered::without_id)));
    comparison.compare(&old, &again);
}

#[test]
#[ignore = "needs a release's binary"]
fn sqlite_gives_the_same_events() {
    let mut comparison = Comparison::new("sqlite");
    let home = crate::harness::Home::new();
    let source = format!("kind = 'sqlite'\nurl = '{}'", home.path("app.db").display());
    compare_outbox(&mut comparison, &source, |round| {
        let inserts = format_samples(round, |texts, payload, id| {
            format!(
                "INSERT INTO postrider_append (key, topic, type, content_type, headers, payload, id)
                VALUES ({texts}, x'{payload}', x'{}');",
                id.replace('-', "")
            )
        });
        Sqlite(&home).execute(&format!("BEGIN IMMEDIATE; {inserts} COMMIT"));
        SAMPLES.len()
    });
    assert_same(&comparison.judge());
}

#[test]
#[ignore = "needs a release's binary"]
fn mysql_gives_the_same_events() {
    let mut comparison = Comparison::new("mysql");
    let database = mysql::shared(mysql::Version::V9).expect("a server");
    compare_outbox(
        &mut comparison,
        &format!("kind = 'mysql'\nurl = '{}'", database.url()),
        |round| {
            let calls = format_samples(round, |texts, payload, id| {
                format!(
                    "SELECT {} INTO @key, @topic, @type, @content, @headers;
                CALL postrider_append(
                    @key, @topic, @type, x'{payload}', @content, @headers, '{id}', NULL, NULL);",
                    texts.replace('\\', "\\\\")
                )
            });
            database.sql(&format!("BEGIN; {calls} COMMIT")).expect("appended");
            SAMPLES.len()
        },
    );
    assert_same(&comparison.judge());
}

#[test]
#[ignore = "needs a release's binary"]
fn cosmos_gives_the_same_events() {
    let mut comparison = Comparison::new("cosmos");
    let account = Account::start();
    compare_outbox(&mut comparison, &account.format_keys(), |round| {
        for ((texts, payload), number) in SAMPLES.into_iter().zip(100 * round..) {
            let [key, topic, event_type, _, headers] = texts;
            let headers: serde_json::Map<_, _> = serde_json::from_str(headers).expect("JSON");
            let data = serde_json::from_slice::<Value>(payload);
            let fields = json!({
                "topic": topic, "eventType": event_type, "headers": Vec::from_iter(headers),
                "data": data.unwrap_or_else(|_| format_hex(payload).into()),
            });
            account.append_with(Event { key, number }, &fields);
        }
        SAMPLES.len()
    });
    assert_same(&comparison.judge());
}

/// Runs `CASE.sql` on the feed and on the log. Its setup selects the outbox's name at the end, and
/// its workload the number of events. The table `sample` holds the samples of the round.
fn compare_postgres(case: &str, keys: &str) {
    let server = Options::new(Version::V15).setting("timezone = 'Europe/Berlin'");
    let server = server.launch().expect("a server");
    let script = read_workload(&format!("{case}.sql"));
    let (setup, workload) = script.split_once(EACH_ROUND).expect(EACH_ROUND);
    let mut report = String::new();
    for (kind, slot) in [("postgres-feed", ""), ("postgres-wal", OWN_SLOT)] {
        let mut comparison = Comparison::new(&format!("{kind}, {case}"));
        let database = server.create_database().expect("a database");
        let select_last = |sql: &str| {
            database.psql(sql).expect("executed").lines().last().expect("a row").to_owned()
        };
        let keys = format!("url = '{}'\n{keys}", database.url());
        comparison.configure(&format!("kind = 'postgres-feed'\n{keys}"), FROM_OLDEST);
        comparison.initialise(Build::Released, "a");
        let outbox = select_last(setup);
        let source = format!("kind = '{kind}'\n{keys}\noutbox = '{outbox}'\n{slot}");
        compare_outbox(&mut comparison, &source, |round| {
            let samples = format_samples(round, |texts, payload, id| {
                format!("INSERT INTO sample VALUES ({texts}, '\\x{payload}', '{id}');")
            });
            let script = format!(
                "CREATE TEMPORARY TABLE sample (key text, topic text, type text, content_type text,
                    headers jsonb, payload bytea, id uuid); {samples} {workload}"
            );
            select_last(&script).parse().expect("a number")
        });
        report += &comparison.judge();
    }
    assert_same(&report);
}

#[test]
#[ignore = "needs a release's binary"]
fn an_outbox_of_bytes_gives_the_same_events() {
    compare_postgres("own-bytea", "");
}

#[test]
#[ignore = "needs a release's binary"]
fn an_outbox_of_json_gives_the_same_events() {
    compare_postgres("own-json", "payload = 'json'");
}

#[test]
#[ignore = "needs a release's binary"]
fn an_adopted_table_with_uuids_gives_the_same_events() {
    compare_postgres("adopted-uuid", "");
}

#[test]
#[ignore = "needs a release's binary"]
fn an_adopted_table_with_integer_ids_gives_the_same_events() {
    compare_postgres("adopted-bigserial", "");
}

#[test]
#[ignore = "needs a release's binary"]
fn an_adopted_table_without_added_columns_gives_the_same_events() {
    compare_postgres("adopted-unchanged", "");
}

#[test]
#[ignore = "needs a release's binary"]
fn fed_tables_give_the_same_events() {
    compare_postgres("fed", "");
}
