//! The catalogue against the messages that it quotes, and against its page.
//!
//! What lives here: these comparisons. What does not: seeding any cause.
//! Invariant: a phrase is in a message of this project, or in the list of foreign ones.

use std::collections::HashSet;
use std::path::Path;

use super::*;
use crate::compose::{SINKS, SOURCES};

/// Phrases of the operating system, of rustls, of librdkafka and of brokers.
const FOREIGN: [&str; 11] = [
    "failed to lookup address",
    "Connection refused",
    "No route to host",
    "Network is unreachable",
    "UnknownIssuer",
    "not valid for name",
    "certificate expired",
    "NOT_FOUND",
    "Permissions Violation for Publish",
    "PRECONDITION_FAILED - message size",
    "SASL authentication error",
];

/// Appends the product's Rust and SQL, with texts that continue on the next line joined.
fn read_sources(folder: &Path, all: &mut String) {
    for entry in folder.read_dir().expect("a folder") {
        let path = entry.expect("an entry").path();
        if ["tests", "target", "catalogue.rs", "catalogue"].iter().any(|name| path.ends_with(name))
        {
            continue;
        }
        if path.is_dir() {
            read_sources(&path, all);
        } else if path.extension().is_some_and(|ending| ending == "rs" || ending == "sql") {
            let text = std::fs::read_to_string(&path).expect("a text");
            let code = text.split("\nmod tests {").next().unwrap_or_default();
            let lines: Vec<_> = code.lines().map(str::trim_start).collect();
            all.push_str(&lines.join("\n").replace("\\\n", "").replace("'\n'", ""));
        }
    }
}

#[test]
fn every_phrase_stands_in_a_message() {
    let mut sources = String::new();
    read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut sources);
    let phrases = CHECKS.iter().flat_map(|check| check.phrases);
    let gone: Vec<_> =
        phrases.filter(|one| !FOREIGN.contains(one) && !sources.contains(**one)).collect();
    assert!(gone.is_empty(), "no message says {gone:?} any more; update the catalogue");
}

#[test]
fn ids_are_unique_and_kinds_exist() {
    let ids: HashSet<_> = CHECKS.iter().map(|check| check.id).collect();
    assert_eq!(ids.len(), CHECKS.len());
    let named: HashSet<_> = CHECKS.iter().flat_map(|check| check.kinds).copied().collect();
    let sinks = SINKS.iter().map(|kind| kind.name).filter(|name| *name != "jsonl");
    let kinds = SOURCES.iter().map(|kind| kind.name).chain(sinks);
    assert_eq!(named, kinds.chain([OF_CONFIG, OF_PROCESS]).collect());
}

#[test]
fn the_page_lists_every_check() {
    let page = include_str!("../../../../../docs/doctor.md");
    let (_, table) = page.split_once("| check | level | why it matters |\n").expect("a table");
    let shown: Vec<_> = table.lines().skip(1).take_while(|line| !line.is_empty()).collect();
    let row = |one: &Check| format!("| `{}` | {} | {} |", one.id, one.level.name(), one.why);
    let rows: Vec<_> = CHECKS.iter().map(row).collect();
    assert!(shown == rows, "docs/doctor.md should have these rows:\n{}", rows.join("\n"));
}
