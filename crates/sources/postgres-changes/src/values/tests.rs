//! Values through real servers: the page's examples, random values, and damaged texts.
//!
//! Invariant: an expected value is never computed by the code under test.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_postgres_connect::format_text_settings;
use postrider_postgres_session::{Connections, ReadCell, quote_literal};
use postrider_servers::postgres::{self, Database, Version};
use postrider_store_postgres::PostgresConfig;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{ColumnType, load_types};
use crate::config::{BigintForm, ChangesConfig, TableConfigs};

const PAGE: &str = include_str!("../../tests/it/types.md");

/// A database with the types that the page creates.
struct Fixture {
    connections: Connections,
    runtime: Runtime,
    database: Database,
    config: ChangesConfig,
}

impl Fixture {
    fn new(version: Version) -> Self {
        let database = postgres::shared(version).unwrap();
        let alter = format!("ALTER DATABASE {} SET ", database.name());
        let types = PAGE.split("```sql\n").nth(1).unwrap().split("```").next().unwrap();
        database.psql(&(format_text_settings(&alter, ";") + types)).unwrap();
        let runtime = Runtime::new().unwrap();
        let url = postrider_core::Secret::new(database.url());
        let connections = Connections::new(&PostgresConfig::new(url)).unwrap();
        Self { connections, runtime, database, config: ChangesConfig::new(TableConfigs::default()) }
    }

    /// Returns an expression's type and text.
    fn evaluate(&self, expression: &str) -> (ColumnType, String) {
        let sql = format!(
            "SET LOCAL search_path = public; CREATE TEMP TABLE result ON COMMIT DROP AS \
             SELECT pg_typeof(v)::oid, format('%s', v) FROM (SELECT {expression} AS v) AS one"
        );
        let evaluate = self.connections.transaction("evaluate", |tx| {
            Box::pin(async move {
                tx.batch_execute(&sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
                let row = tx.query_one("TABLE result", &[]).await.unwrap();
                Ok((row.cell(0)?, row.cell(1)?))
            })
        });
        let (oid, text) = self.runtime.block_on(evaluate).unwrap();
        let types = [(oid, -1)];
        let load = load_types(&self.connections, &types, &self.config);
        (self.runtime.block_on(load).unwrap().remove(0), text)
    }

    fn convert(&self, expression: &str) -> String {
        let (column, text) = self.evaluate(expression);
        write(&column, text.as_bytes())
    }
}

fn write(column: &ColumnType, text: &[u8]) -> String {
    let mut out = b"10".to_vec();
    column.write(text, &mut out);
    String::from_utf8(out).unwrap().strip_prefix("10").unwrap().to_owned()
}

/// Returns the type, the input and the JSON of each line that this version's test server can run.
fn list_examples(version: Version) -> Vec<[&'static str; 3]> {
    let others: &[&str] = match version {
        Version::V15 => &["pgvector", "PostgreSQL 17"],
        Version::V18 => &["PostGIS", "`xml`"],
    };
    let lines = PAGE.lines().filter(|line| line.starts_with("| `"));
    let lines = lines.filter(|line| !others.iter().any(|other| line.contains(other)));
    lines.map(|line| [1, 3, 5].map(|at| line.split('`').nth(at).unwrap())).collect()
}

fn check_page(version: Version, extension: &str) {
    let fixture = Fixture::new(version);
    let created = fixture.database.psql(&format!("CREATE EXTENSION {extension}"));
    created.expect("`cargo xtask services install` has installed the extension");
    let examples = list_examples(version);
    for [name, input, json] in &examples {
        let (column, text) = fixture.evaluate(&format!("{}::{name}", quote_literal(input)));
        assert_eq!(write(&column, text.as_bytes()), *json, "{name} {input}");
        check_damaged_texts(&column, text.as_bytes());
    }
    let shown: Vec<_> = examples.iter().map(|[name, ..]| quote_literal(name)).collect();
    // The types that are left out can't be entered, or exist for the catalog alone.
    let missing = fixture.database.psql(&format!(
        "SELECT oid::regtype FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace \
         AND typtype IN ('b', 'r', 'm') AND typinput <> 'array_in'::regproc \
         AND typcategory <> 'Z' AND typname <> 'gtsvector' OR oid = '\"char\"'::regtype \
         EXCEPT SELECT unnest(ARRAY[{}, 'xml']::regtype[])",
        shown.join(",")
    ));
    assert_eq!(missing.unwrap(), "", "the page lacks these types");
}

/// Cuts the text at each offset, and replaces or inserts one byte there.
fn check_damaged_texts(column: &ColumnType, text: &[u8]) {
    let check = |text: &[u8]| {
        let mut json = format!("[{},", write(column, text)).into_bytes();
        column.write_for_debezium(text, &mut json);
        let json = String::from_utf8(json).unwrap() + "]";
        let is_valid = serde_json::from_str::<serde::de::IgnoredAny>(&json).is_ok();
        assert!(is_valid && !json.contains('\n'), "{} gives {json}", text.escape_ascii());
    };
    for at in 0..text.len() {
        let (before, after) = text.split_at(at);
        check(before);
        for byte in b"\"\\{}[(),:-.09e \n\xff" {
            check(&[before, &[*byte], after].concat());
            check(&[before, &[*byte], &after[1..]].concat());
        }
    }
}

#[test]
fn each_line_of_the_page_holds_on_15_with_postgis() {
    check_page(Version::V15, "postgis");
}

#[test]
fn each_line_of_the_page_holds_on_18_with_pgvector() {
    check_page(Version::V18, "vector");
}

#[test]
fn a_bigint_is_a_string_where_asked_also_inside_other_types() {
    let mut fixture = Fixture::new(Version::V18);
    fixture.config.bigint = BigintForm::Text;
    assert_eq!(fixture.convert("ARRAY[9007199254740993]"), r#"["9007199254740993"]"#);
    assert_eq!(fixture.convert("1"), "1");
}

#[test]
fn a_type_that_only_has_the_name_of_an_extensions_type_is_text() {
    let fixture = Fixture::new(Version::V15);
    fixture.database.psql("CREATE TYPE vector AS ENUM ('[1]')").unwrap();
    assert_eq!(fixture.convert("'[1]'::vector"), r#""[1]""#);
    fixture.database.psql("ALTER EXTENSION hstore DROP TYPE hstore").unwrap();
    assert_eq!(fixture.convert("'a=>1'::hstore"), r#""\"a\"=>\"1\"""#);
}

#[test]
fn a_value_from_before_a_change_of_its_composite_never_gets_wrong_names() {
    let fixture = Fixture::new(Version::V15);
    let convert_after = |change: &str| {
        fixture.database.psql(change).unwrap();
        write(&fixture.evaluate("NULL::pair").0, b"(1,2)")
    };
    assert_eq!(convert_after("CREATE TYPE pair AS (a int, b int)"), r#"{"a":1,"b":2}"#);
    assert_eq!(convert_after("ALTER TYPE pair ADD ATTRIBUTE c int"), r#""(1,2)""#);
    assert_eq!(convert_after("ALTER TYPE pair DROP ATTRIBUTE c"), r#"{"a":1,"b":2}"#);
    assert_eq!(convert_after("ALTER TYPE pair DROP ATTRIBUTE b"), r#""(1,2)""#);
    assert_eq!(convert_after("ALTER TYPE pair ADD ATTRIBUTE d int"), r#""(1,2)""#);
}

#[test]
fn deep_and_huge_values_stay_readable_for_a_parser_with_limits() {
    let fixture = Fixture::new(Version::V18);
    let parse = |sql: &str| serde_json::from_str::<Value>(&fixture.convert(sql)).unwrap();
    let nest = |depth| format!("(repeat('[', {depth}) || repeat(']', {depth}))::jsonb");
    assert!(parse(&nest(64)).is_array());
    assert!(parse(&nest(65)).is_string());
    assert!(parse("'[1e400]'::jsonb").is_string());
    let mut value = "1".to_owned();
    fixture.database.psql("CREATE DOMAIN level0 AS int").unwrap();
    for level in 1..=10 {
        let inner = format!("level{}", level - 1);
        fixture.database.psql(&format!("CREATE TYPE level{level} AS (a {inner})")).unwrap();
        value = format!("ROW({value})::level{level}");
    }
    assert_eq!(parse(&value).pointer(&"/a".repeat(8)), Some(&json!("(\"(1)\")")));
    let (array, _) = fixture.evaluate("'{}'::int[]");
    assert!(write(&array, &vec![b'{'; 1 << 20]).starts_with('"'));
}

/// Covers values for which Debezium itself sends something else, and rare type modifiers.
#[test]
fn debeziums_forms_hold_at_the_edges() {
    let fixture = Fixture::new(Version::V18);
    fixture.database.psql("CREATE DOMAIN hundreds AS numeric(5, -2)").unwrap();
    for (expression, json) in [
        ("12345::hundreds", r#""ew==""#),
        ("0::hundreds", r#""AA==""#),
        ("'0001-12-31 BC'::date", "-719163"),
        ("'infinity'::date", "2147483647"),
        ("'294276-12-31'::timestamp", "9223372036854775807"),
        ("'178000000 years'::interval", "9223372036854775807"),
        ("'[0:1][1:2]={{1,2},{NULL,4}}'::int[]", "[1,2,null,4]"),
        ("'{[1,2)}'::int4multirange", r#""{[1,2)}""#),
    ] {
        let (column, text) = fixture.evaluate(expression);
        let mut out = Vec::new();
        column.write_for_debezium(text.as_bytes(), &mut out);
        assert_eq!(String::from_utf8(out).unwrap(), json, "{expression}");
    }
}

/// An SQL expression and the JSON that it must give.
type Case = (String, Value);

fn any_text() -> impl Strategy<Value = String> {
    let special = prop::sample::select(&["\"", "\\", "{", "}", "(", ")", "[", "]", ",", " ", "=>"]);
    let piece = prop_oneof![
        4 => special.prop_map(str::to_owned),
        1 => Just("NULL".to_owned()),
        2 => any::<char>().prop_map(|c| c.max('\u{1}').to_string()),
    ];
    vec(piece, 0..5).prop_map(|pieces| pieces.concat())
}

fn or_null(name: &'static str, case: impl Strategy<Value = Case>) -> impl Strategy<Value = Case> {
    prop::option::weighted(0.9, case).prop_map(move |case| {
        let (sql, json) = case.unwrap_or(("NULL".to_owned(), Value::Null));
        (format!("({sql})::{name}"), json)
    })
}

fn join(open: &str, cases: Vec<Case>, close: &str) -> (String, Vec<Value>) {
    let (sql, json): (Vec<_>, _) = cases.into_iter().unzip();
    (format!("{open}{}{close}", sql.join(",")), json)
}

/// Arrays of one to three dimensions.
fn any_array(element: impl Strategy<Value = Case>) -> impl Strategy<Value = Case> {
    (vec(element, 4), 0..3_usize).prop_map(|(mut cases, extra)| {
        let wrap = |cases: &[Case]| {
            let (sql, json) = join("ARRAY[", cases.to_vec(), "]");
            (sql, json.into())
        };
        for _ in 0..extra {
            cases = cases.chunks(2).map(wrap).collect();
        }
        wrap(&cases)
    })
}

fn any_timestamp() -> impl Strategy<Value = Case> {
    let year = prop_oneof![-4712..294_276, -2..3, 9998..10_002];
    (year, 1..=12, 1..=28, 0..24, 1..1_000_000).prop_map(|(year, month, day, hour, micros)| {
        let second = format!("59.{micros:06}").trim_end_matches('0').to_owned();
        let counted = if year > 0 { year } else { year - 1 };
        let sql = format!("make_timestamptz({counted}, {month}, {day}, {hour}, 7, {second})");
        let year = match year {
            ..0 => format!("-{:06}", -year),
            0..=9999 => format!("{year:04}"),
            _ => format!("+{year:06}"),
        };
        (sql, json!(format!("{year}-{month:02}-{day:02}T{hour:02}:07:{second}Z")))
    })
}

fn any_sample() -> impl Strategy<Value = Case> {
    let text = || or_null("text", any_text().prop_map(|text| (quote_literal(&text), json!(text))));
    let bytes = vec(any::<u8>(), 0..400).prop_map(|bytes| {
        let encoded = STANDARD.encode(bytes);
        (format!("decode('{encoded}', 'base64')"), json!(encoded))
    });
    let span = (any_text(), any_text()).prop_map(|(lower, more)| {
        let upper = format!("{lower}{more}");
        let sql = format!(
            "textmultirange(textrange({}, {}, '[]'))",
            quote_literal(&lower),
            quote_literal(&upper)
        );
        (sql, json!([{"lower": lower, "upper": upper, "bounds": "[]"}]))
    });
    let map = btree_map(any_text(), text(), 0..3).prop_map(|map| {
        let pair =
            |(key, (sql, _)): (&String, &Case)| format!("||hstore({}, {sql})", quote_literal(key));
        let sql = format!("''::hstore{}", map.iter().map(pair).collect::<String>());
        (sql, map.into_iter().map(|(key, (_, json))| (key, json)).collect())
    });
    let document = (any_text(), any_text()).prop_map(|(key, value)| {
        let document = json!({key: [value, null]});
        (quote_literal(&document.to_string()), document)
    });
    let digits = (any::<i128>(), any::<u64>()).prop_map(|(whole, part)| format!("{whole}.{part}"));
    let fields = vec![
        text().boxed(),
        or_null("int8", any::<i64>().prop_map(|n| (n.to_string(), json!(n)))).boxed(),
        or_null("numeric", digits.prop_map(|digits| (digits.clone(), json!(digits)))).boxed(),
        or_null("bytea", bytes).boxed(),
        or_null("timestamptz", any_timestamp()).boxed(),
        or_null("text[]", any_array(text())).boxed(),
        or_null("textmultirange", span).boxed(),
        or_null("hstore", map).boxed(),
        or_null("jsonb", document).boxed(),
    ];
    fields.prop_map(|fields| {
        let (sql, json) = join("ROW(", fields, ")");
        (sql, ('a'..).map(String::from).zip(json).collect())
    })
}

fn run_cases<S: Strategy>(strategy: &S, check: impl Fn(S::Value)) {
    let config = Config { cases: 48, max_shrink_iters: 200, ..Config::default() };
    let mut runner = TestRunner::new(Config { failure_persistence: None, ..config });
    let outcome = runner.run(strategy, |case| {
        check(case);
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn a_random_nested_value_comes_out_as_it_went_in() {
    for version in Version::ALL {
        let fixture = Fixture::new(version);
        let types = "CREATE TYPE textrange AS RANGE (subtype = text, collation = \"C\");
            CREATE TYPE sample AS (a text, b int8, c numeric, d bytea, e timestamptz, f text[],
                g textmultirange, h hstore, i jsonb)";
        fixture.database.psql(types).unwrap();
        run_cases(&any_array(or_null("sample", any_sample())), |(sql, json)| {
            assert_eq!(serde_json::from_str::<Value>(&fixture.convert(&sql)).unwrap(), json);
        });
    }
}

#[test]
fn the_server_reads_a_random_interval_or_float_back_as_the_same_value() {
    let field = || prop_oneof![Just(0), -30..30, any::<i32>()];
    let micros = prop_oneof![Just(0), -2_000_000..2_000_000_i64, any::<i64>()];
    let interval = (field(), field(), micros).prop_map(|(months, days, micros)| {
        format!("'{months:+} months {days:+} days {micros:+} microseconds'")
    });
    let float = any::<u64>().prop_map(|bits| format!("'{:e}'", f64::from_bits(bits)));
    for version in Version::ALL {
        let fixture = Fixture::new(version);
        run_cases(&(vec(&interval, 20), vec(&float, 20)), |(intervals, floats)| {
            for (name, values) in [("interval", intervals), ("float8", floats)] {
                let (column, text) =
                    fixture.evaluate(&format!("ARRAY[{}]::{name}[]", values.join(",")));
                let json = quote_literal(&write(&column, text.as_bytes()));
                let back = format!("ARRAY(SELECT json_array_elements_text({json})::{name})");
                assert_eq!(fixture.evaluate(&back).1, text);
                assert!(name != "interval" || json.matches("\"P").count() == 20, "{json}");
            }
        });
    }
}
