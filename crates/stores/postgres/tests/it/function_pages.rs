//! Generates `docs/reference/sql-functions.md` from the comments in `schema/`.
//!
//! It needs no server. With `POSTRIDER_REWRITE_PAGES` set, it writes the page.

use std::path::Path;

pub(crate) const SCHEMA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/schema");
const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs");
const CREATE: &str = "CREATE OR REPLACE FUNCTION {schema}.";
const NOTICE: &str =
    "<!-- Generated from the comments in crates/stores/postgres/schema. Do not edit. -->";

/// The title of each section, and its functions in order.
const SECTIONS: &[(&str, &str)] = &[
    (
        "Append events",
        "append append_json NAME_append_many NAME_append_all NAME_lock_keys NAME_lock_all uuid7",
    ),
    ("Events for later", "append_at cancel NAME_move_due"),
    ("Handle an event once", "first_time prune_inbox"),
    ("Test an application", "appended reset_for_tests"),
    ("Emit events without a table", "emit"),
    (
        "Read a feed",
        "tick read_feed head position_at partitions successors outboxes partition_of payload_text",
    ),
    (
        "Use any table as a feed",
        "setup_feed teardown_feed read_table_feed append_change table_feed_warnings",
    ),
    (
        "Adopt an outbox table",
        "adopt_table release_table keep_deleted_rows adopted_warnings list_adopted_problems \
         find_mapped_columns publish_all_columns renew_event_ids",
    ),
    (
        "Allocate ULIDs",
        "setup_serialised_feed teardown_serialised_feed serialised_feeds lock_feed next_ulid \
         ulid_plus ulid_text ulid_of_text ulid_time",
    ),
    (
        "Administer an outbox",
        "grant_writer revoke_ungranted allow raise_partitions renumber check_settings",
    ),
];

const INTRODUCTION: &str = "\
This page describes the functions that you can call on PostgreSQL. All other functions in the
schema are internal. The guides show how to [append](../stores/postgres.md) and how to
[read a feed](../../samples/postgres-sql-feeds/README.md).

- The functions are in Postrider's schema, which is `postrider` by default: `postrider.append(…)`.
- [An installation of the outbox alone](../stores/postgres-owner.md#what-is-installed) lacks the
  functions of the other features.
- `NAME` stands for the name of an outbox. For the default outbox, call `outbox_lock_keys`.
- [The table of rights](postgres-rights.md) shows who may call which function.
- [The table of errors](../../samples/postgres-sql-feeds/README.md#errors) explains the codes that
  begin with `PR`.
";

/// One definition of an SQL function. An overloaded function has several.
struct Function {
    signature: String,
    comment: String,
}

impl Function {
    /// Returns the names in the signature. A `DO` block can define several functions.
    fn list_names(&self) -> Vec<&str> {
        let words = self.signature.split_whitespace().take_while(|word| *word != "RETURNS");
        words.filter_map(|word| Some(word.split_once('(')?.0)).collect()
    }

    fn has_name(&self, name: &str) -> bool {
        self.list_names().contains(&name)
    }
}

/// Returns the texts of all files with this extension below `path`.
pub(crate) fn read_files(path: &Path, extension: &str) -> Vec<String> {
    if path.extension().is_some_and(|found| found == extension) {
        return vec![std::fs::read_to_string(path).expect("a readable file")];
    }
    let entries = std::fs::read_dir(path).into_iter().flatten();
    entries.flat_map(|entry| read_files(&entry.expect("an entry").path(), extension)).collect()
}

/// Parses a paragraph of SQL that defines a function: a comment, then `CREATE` or `DO`.
///
/// The comment above a `DO` block begins with the signature, followed by an empty line.
fn parse_function(paragraph: &str) -> Option<Function> {
    let lines = paragraph.lines().map_while(|line| line.strip_prefix("--"));
    let lines: Vec<_> = lines.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    let comment = lines.join("\n");
    let code: String = paragraph.split_inclusive('\n').skip(lines.len()).collect();
    if code.starts_with("DO ") {
        let (signature, comment) = comment.split_once("\n\n")?;
        return Some(Function { signature: signature.to_owned(), comment: comment.to_owned() });
    }
    let signature = code.strip_prefix(CREATE)?.split("LANGUAGE").next()?.trim_end();
    let signature = match signature.strip_prefix("{outbox") {
        Some(rest) => format!("NAME{}", rest.replacen('}', "", 1)),
        None => signature.to_owned(),
    };
    Some(Function { signature, comment })
}

fn list_functions() -> Vec<Function> {
    let files = read_files(Path::new(SCHEMA), "sql");
    files.iter().flat_map(|text| text.split("\n\n")).filter_map(parse_function).collect()
}

/// Returns the heading of a function, and the text below it.
fn render_function(functions: &[Function], name: &str) -> String {
    let overloads: Vec<_> = functions.iter().filter(|function| function.has_name(name)).collect();
    let first = overloads.first().unwrap_or_else(|| panic!("no file defines {name}"));
    let mut text = format!("\n### `{}`\n", first.list_names().join("`, `"));
    for Function { signature, comment } in &overloads {
        assert!(!comment.is_empty(), "write a comment above {name}");
        text += &format!("\n```\n{signature}\n```\n\n{comment}\n");
    }
    text
}

fn compare_or_write(page: &str, text: &str) {
    let path = Path::new(DOCS).join(page);
    if std::fs::read_to_string(&path).is_ok_and(|shown| shown == text) {
        return;
    }
    assert!(
        std::env::var_os("POSTRIDER_REWRITE_PAGES").is_some(),
        "docs/{page} differs from the SQL; run this test with POSTRIDER_REWRITE_PAGES=1 to \
         write:\n{text}"
    );
    std::fs::write(path, text).expect("a writable page");
}

#[test]
fn the_pages_show_the_comments_of_the_sql_functions() {
    let functions = list_functions();
    let mut page = format!("# SQL functions\n\n{NOTICE}\n\n{INTRODUCTION}");
    for (title, names) in SECTIONS {
        page += &format!("\n## {title}\n");
        page.extend(names.split_whitespace().map(|name| render_function(&functions, name)));
    }
    compare_or_write("reference/sql-functions.md", &page);
}

/// A function is public if any page calls it, or if its comment has a paragraph `Errors:`.
#[test]
fn every_public_sql_function_has_a_page() {
    let sample = include_str!("../../../../../samples/postgres-sql-feeds/README.md");
    let docs = read_files(Path::new(DOCS), "md").concat() + sample;
    let listed: Vec<_> = SECTIONS.iter().flat_map(|(_, names)| names.split_whitespace()).collect();
    for function in list_functions() {
        let names = function.list_names();
        let is_called = names.iter().any(|name| docs.contains(&format!("postrider.{name}(")));
        let is_public = is_called || function.comment.contains("\nErrors:");
        let is_listed = names.iter().any(|name| listed.contains(name));
        assert!(is_listed || !is_public, "add {names:?} to SECTIONS");
    }
}
