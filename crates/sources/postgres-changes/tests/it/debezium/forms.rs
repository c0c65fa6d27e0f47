//! What decides the form of values and names: the server's settings, and Debezium's modes.
//!
//! Invariant: each value is checked in a snapshot and in the log.

use std::fs;
use std::path::Path;
use std::process::Command;

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use serde_json::{Value, json};

use super::configure_like_debezium;
use crate::support::{Fixture, TestConsumer, configure, parse};

/// Compiles a locale that has only a currency, so that the machine needs none.
fn define_currency(folder: &Path, decimals: u8, sign_place: u8) {
    let characters = "<code_set_name> UTF-8\n<escape_char> /\n\
        CHARMAP\n<U0000>..<U007F> /x00\nEND CHARMAP\n";
    let source = format!(
        "LC_MONETARY\nint_curr_symbol \"EUR \"\ncurrency_symbol \"k.\"\nmon_decimal_point \",\"
mon_thousands_sep \".\"\nmon_grouping 3\npositive_sign \"\"\nnegative_sign \"-\"
int_frac_digits {decimals}\nfrac_digits {decimals}\np_cs_precedes 0\np_sep_by_space 1
n_cs_precedes 0\nn_sep_by_space 1\np_sign_posn 1\nn_sign_posn {sign_place}\nEND LC_MONETARY\n"
    );
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join("characters"), characters).unwrap();
    fs::write(folder.join("source"), source).unwrap();
    let mut localedef = Command::new("localedef");
    localedef.args(["-c", "-f", "./characters", "-i", "./source", "./coins"]).current_dir(folder);
    // It ends with 1, because the other categories are missing.
    let output = localedef.output().expect("localedef");
    assert!(folder.join("coins/LC_MONETARY").is_file(), "{output:?}");
}

/// Returns the event of the one row of `samples`, which must be the same in the log, as `pointer`
/// finds it.
async fn read_twice(
    fixture: &Fixture,
    config: ChangesConfig,
    outbox: &str,
    pointer: &str,
) -> Value {
    let store = PostgresConfig::new(fixture.database.url()).outbox(outbox);
    let source = PostgresChanges::new(PostgresStore::open(store).await.unwrap(), config).unwrap();
    source.prepare().await.unwrap();
    let mut consumer = TestConsumer::new(source).await;
    let read = consumer.take(1).await.remove(0);
    fixture.sql.run("UPDATE public.samples SET id = id").await;
    let updated = consumer.take(1).await.remove(0);
    assert_eq!(read.pointer(pointer).unwrap(), updated.pointer(pointer).unwrap());
    updated
}

async fn check_money(decimals: u8, sign_place: u8, amount: &str, expected: [&str; 4]) {
    let folder = std::env::temp_dir().join(format!("postrider-locale-{}", uuid::Uuid::now_v7()));
    define_currency(&folder, decimals, sign_place);
    let options = Options::new(Version::V15).locales(&folder).setting("lc_monetary = 'coins'");
    let setup = format!(
        "CREATE DOMAIN fee AS money;
        CREATE TABLE samples (id int PRIMARY KEY, m money, d fee, a money[]);
        INSERT INTO samples SELECT 1, m, m, ARRAY[m] FROM CAST({amount} AS money) AS m"
    );
    let fixture = Fixture::with(options, &setup).await;
    let config = || configure_like_debezium(&["samples"]);
    let row = |value: &str| json!({"id": 1, "m": value, "d": value, "a": [value]});
    let [bytes, scale, text, native] = expected;
    let precise = config().envelope(Envelope::DebeziumSchemas);
    let event = read_twice(&fixture, precise, "precise", "/payload/after").await;
    assert_eq!(event["payload"]["after"], row(bytes));
    assert_eq!(event["schema"]["fields"][1]["fields"][1]["parameters"]["scale"], scale);
    let strings = config().envelope(Envelope::Debezium).decimal_handling(DecimalHandling::Text);
    assert_eq!(read_twice(&fixture, strings, "strings", "/after").await["after"], row(text));
    assert_eq!(read_twice(&fixture, config(), "native", "/after").await["after"], row(native));
    fs::remove_dir_all(folder).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn money_without_decimals_keeps_its_amount() {
    check_money(0, 1, "1234", ["AeII", "2", "1234", "1.234 k."]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn negative_money_with_two_or_three_decimals_keeps_its_amount() {
    check_money(2, 2, "-0.07", ["+Q==", "2", "-0.07", "0,07 k.-"]).await;
    check_money(3, 0, "-1234.567", ["7Sl5", "3", "-1234.567", "(1.234,567 k.)"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_other_setting_of_the_server_changes_a_value() {
    let settings = "datestyle = 'SQL, DMY'; intervalstyle = iso_8601; timezone = 'Asia/Tehran'; \
        bytea_output = escape; extra_float_digits = -10; quote_all_identifiers = on; \
        search_path = public; client_encoding = LATIN1";
    let options = settings.split("; ").fold(Options::new(Version::V15), Options::setting);
    let setup = r"CREATE TABLE samples (id int PRIMARY KEY, d date, i interval, z tstzrange,
            b bytea, f float8, r regclass, t text);
        INSERT INTO samples VALUES (1, '2026-02-01', '1 day', '[2026-02-01 10:00Z,)', '\xff',
            0.1234567890123, 'samples', 'é')";
    let fixture = Fixture::with(options, setup).await;
    let config = configure_like_debezium(&["samples"]).envelope(Envelope::Debezium);
    let config = config.time_precision(TimePrecision::IsoString);
    let expected = json!({"id": 1, "d": "2026-02-01Z", "i": 86_400_000_000_i64, "b": "/w==",
        "z": "[\"2026-02-01 10:00:00+00\",)", "f": 0.123_456_789_012_3, "r": "public.samples",
        "t": "é"});
    assert_eq!(read_twice(&fixture, config, "changes", "/after").await["after"], expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_gets_names_that_kafka_takes_and_keeps_its_own_text() {
    let setup = r#"CREATE TABLE "Größe 1-a.b😀" (id int PRIMARY KEY);
        INSERT INTO "Größe 1-a.b😀" VALUES (1)"#;
    let fixture = Fixture::with(Options::new(Version::V15), setup).await;
    let config = configure([TableConfig::new("public.*").topic("eu/shop.{schema}.{table}")]);
    let mut consumer = fixture.start(config.envelope(Envelope::Debezium)).await;
    let entry = consumer.take_entries(1).await.remove(0);
    assert_eq!(entry.event().unwrap().topic().as_str(), "eu/shop.public.Gr__e_1-a.b__");
    let source = &parse(&entry)["source"];
    assert_eq!([&source["name"], &source["table"]], ["eu/shop", "Größe 1-a.b😀"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_mode_is_a_change_of_the_table_and_a_default_is_none() {
    let setup =
        "CREATE TABLE samples (id numeric(4,1) PRIMARY KEY); INSERT INTO samples VALUES (1)";
    let fixture = Fixture::with(Options::new(Version::V15), setup).await;
    let config = configure_like_debezium(&["samples"]).envelope(Envelope::Debezium);
    let config = |mode| config.clone().snapshot_on_schema_change(true).decimal_handling(mode);
    let mut consumer = fixture.start(config(DecimalHandling::Precise)).await;
    consumer.finish_snapshots().await;
    assert_eq!(consumer.take(1).await[0]["after"]["id"], "Cg==");
    let is_stored = r#"SELECT bool_or(strpos(s::text, 'Debezium Number []"') > 0)
        FROM postrider.change_state AS s"#;
    assert_eq!(fixture.sql.read(is_stored).await, "true");
    consumer.kill();
    consumer.source = fixture.open(config(DecimalHandling::Text)).await;
    fixture.sql.run("INSERT INTO samples VALUES (2)").await;
    let events = consumer.take(3).await;
    let rows = events.iter().map(|event| format!("{} {}", event["op"], event["after"]["id"]));
    assert_eq!(Vec::from_iter(rows), [r#""c" "2.0""#, r#""r" "1.0""#, r#""r" "2.0""#]);
}

#[test]
fn a_mode_that_the_envelope_ignores_is_refused() {
    let config = || configure_like_debezium(&["samples"]);
    for (config, key) in [
        (config().decimal_handling(DecimalHandling::Precise), "decimal_handling:"),
        (config().time_precision(TimePrecision::Connect), "time_precision:"),
        (config().binary_handling(BinaryHandling::Hex), "binary_handling:"),
        (config().interval_handling(IntervalHandling::Text), "interval_handling:"),
        (config().hstore_handling(HstoreHandling::Map), "hstore_handling:"),
        (config().envelope(Envelope::Flat).bigint(BigintForm::Text), "bigint:"),
        (config().envelope(Envelope::Flat).table_events(true), "table_events:"),
    ] {
        assert!(config.check("changes").unwrap_err().chain().starts_with(key), "{key}");
    }
}
