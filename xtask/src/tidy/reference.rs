//! Generates the tables of limits, metrics and log events in `docs/reference/`, and the runbook.
//!
//! The tests compare them with the pages. With `POSTRIDER_REWRITE_PAGES` set, they write the pages.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{TokenStream, TokenTree};

use super::logs::list_log_calls;
use crate::workspace::{TextFile, Workspace, is_product_source};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The end of a table's head.
const RULE: &str = "---|\n";

fn read_file(path: &str) -> String {
    std::fs::read_to_string(format!("{ROOT}/{path}")).expect(path)
}

fn read_sources() -> Vec<TextFile> {
    let workspace = Workspace { root: ROOT.into(), environment: Vec::new() };
    let files = workspace.read_current_files().expect("the workspace's files");
    files.into_iter().filter(|file| file.is_rust() && is_product_source(file)).collect()
}

/// Asserts that the table at the end of `page` has exactly these rows, or writes them.
fn compare_or_write(page: &str, rows: &str) {
    compare_or_write_after(page, RULE, rows);
}

/// Asserts that exactly `rest` follows the last `mark` in `page`, or writes it there.
fn compare_or_write_after(page: &str, mark: &str, rest: &str) {
    let text = read_file(page);
    let (head, shown) = text.rsplit_once(mark).expect(mark);
    if shown != rest {
        assert!(
            std::env::var_os("POSTRIDER_REWRITE_PAGES").is_some(),
            "{page} differs from the code; run this test with POSTRIDER_REWRITE_PAGES=1"
        );
        std::fs::write(format!("{ROOT}/{page}"), [head, mark, rest].concat()).expect(page);
    }
}

fn format_number(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", format_number(thousands), number % 1000),
    }
}

#[test]
fn the_pages_show_every_limit() {
    let mut rows = String::new();
    let mut comment = String::new();
    for line in read_file("crates/engine/core/src/limits.rs").lines() {
        comment += line.strip_prefix("///").unwrap_or_default();
        let Some(constant) = line.strip_prefix("pub const ") else { continue };
        let parts: Vec<&str> = constant.split([':', '=', ';']).collect();
        let factors = parts[2].split('*').map(|factor| factor.trim().replace('_', ""));
        let value = factors.map(|factor| factor.parse::<u64>().expect(line)).product();
        rows += &format!("|{comment} | {} | `{}` |\n", format_number(value), parts[0]);
        comment.clear();
    }
    compare_or_write("docs/reference/limits.md", &rows);
}

/// A file describes the metrics that it records in a list, under `# Metrics` in its first comment.
#[test]
fn the_pages_show_every_metric() {
    let mut rows = BTreeMap::new();
    let mut recorded = BTreeSet::new();
    for file in read_sources() {
        let code = file.text.replace("\n//!   ", " ");
        let list = code.split("//! # Metrics\n//!\n").nth(1).unwrap_or_default();
        for item in list.lines().map_while(|line| line.strip_prefix("//! - `")) {
            let (series, meaning) = item.split_once("`: ").expect(item);
            let (name, labels) =
                series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
            rows.insert(name.to_owned(), format!("| `{name}` | {labels} | {meaning} |\n"));
        }
        if ["counter!(", "gauge!(", "histogram!("].iter().any(|call| code.contains(call)) {
            let names = code.split('"').filter(|text| text.starts_with("postrider_"));
            recorded.extend(names.map(str::to_owned));
        }
    }
    let described: BTreeSet<String> = rows.keys().cloned().collect();
    let unmatched = Vec::from_iter(described.symmetric_difference(&recorded));
    assert!(unmatched.is_empty(), "only recorded, or only listed under `# Metrics`: {unmatched:?}");
    let rows = String::from_iter(rows.into_values());
    compare_or_write("docs/reference/metrics.md", &rows);
    compare_or_write("crates/runtime/telemetry/src/metrics/help.txt", &rows);
}

/// Returns the fields between `event` and the message, given the code from `event` on.
fn list_fields(code: &str) -> Vec<String> {
    // The call ends at the first parenthesis before which all others are closed.
    let call = code.match_indices(')').find_map(|(end, _)| code[..end].parse::<TokenStream>().ok());
    let tokens = Vec::from_iter(call.expect("a complete call"));
    let arguments = tokens.split(|token| token.to_string() == ",").skip(1);
    let names = arguments.map_while(|argument| match argument {
        [TokenTree::Ident(name), ..] | [TokenTree::Punct(_), TokenTree::Ident(name), ..] => {
            Some(name.to_string())
        }
        _ => None,
    });
    names.collect()
}

/// The meaning of an event is written on the page, because several calls can share one name.
#[test]
fn the_pages_show_every_log_event() {
    let page = "docs/reference/log-events.md";
    let sources = read_sources();
    let mut events = BTreeMap::<_, BTreeSet<String>>::new();
    for (_, level, code) in sources.iter().flat_map(list_log_calls) {
        let name = code.split('"').nth(1).expect("a name");
        events.entry((name, level.to_uppercase())).or_default().extend(list_fields(code));
    }
    let shown = read_file(page);
    let mut rows = String::new();
    let mut unexplained = Vec::new();
    for ((name, level), fields) in events {
        let row = shown.lines().find(|row| row.starts_with(&format!("| `{name}` |")));
        let meaning = row.and_then(|row| row.split('|').nth(4)).unwrap_or_default().trim();
        let fields = Vec::from_iter(fields).join(", ");
        rows += &format!("| `{name}` | {level} | {fields} | {meaning} |\n");
        unexplained.extend(meaning.is_empty().then_some(name));
    }
    compare_or_write(page, &rows);
    assert!(unexplained.is_empty(), "write the meaning of {unexplained:?} in {page}");
}

/// Each rule ends with its remedy, in the annotation `description`. Links there start at the root.
#[test]
fn the_pages_show_every_alert() {
    let mut sections = String::new();
    for rule in read_file("packaging/monitoring/alerts.yml").split("- alert: ").skip(1) {
        let name = rule.lines().next().expect("a name");
        let (_, remedy) = rule.split_once(" description: |\n").expect(name);
        sections += &format!("\n## {name}\n\n");
        for line in remedy.trim_end().lines() {
            sections += &line.trim_start().replace("](docs/", "](");
            sections.push('\n');
        }
    }
    compare_or_write_after("docs/runbook.md", "Do not edit the rest. -->\n", &sections);
}
