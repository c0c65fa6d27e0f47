//! Whole configuration files: the examples of a release's pages, and files that use every key.

use std::collections::BTreeSet;
use std::path::Path;

use postrider_servers::certificate;
use serde_json::{Value, json};

use super::build::{
    find_freeze_folder, find_refusal, find_refusal_with, list_names, list_sources, read_source,
};
use super::frozen::{Lines, Release, assert_kept, write};
use super::settings::{format_header, read_tables};
use crate::harness::Home;

/// Values for keys that have no default or need other keys. Its head explains the layout.
const SAMPLES: &str = include_str!("samples.toml");
/// Examples name variables and files that are not there. The other files are checked in full.
const FOR_EXAMPLES: &str = "--skip-references";

#[test]
#[ignore = "needs: releases, tools"]
fn configurations_are_accepted() {
    let home = Home::new();
    certificate::make(&home.path(""), &home.path("ca.pem")).expect("certificates");
    std::fs::create_dir(home.path("members")).expect("a folder");
    if let Some(folder) = find_freeze_folder() {
        let folder = folder.join("configurations");
        freeze_keys(&home, &folder);
        return freeze_examples(&home, &folder);
    }
    let mut report = String::new();
    for release in Release::list_all() {
        let names = list_names(&release.folder.join("configurations"));
        assert!(!names.is_empty(), "release {} has no configurations", release.name);
        let is_refused = |name: &String| {
            let flags = if name.starts_with("example-") { FOR_EXAMPLES } else { "" };
            let config = release.read(&format!("configurations/{name}"));
            let refusal = find_refusal_with(&home, &config, flags);
            refusal.inspect(|why| eprintln!("{}, {name}: {why}", release.name)).is_some()
        };
        let refused: Lines = names.into_iter().filter(is_refused).collect();
        report += &release.judge("configurations", "", &refused);
    }
    assert_kept(&report);
}

fn read_samples(group: &str, table: &str) -> Vec<toml::Table> {
    let samples: toml::Table = SAMPLES.parse().expect("TOML");
    let found = samples[group].get(table).and_then(toml::Value::as_array).into_iter().flatten();
    found.map(|keys| keys.as_table().expect("keys").clone()).collect()
}

/// Returns a table with its required keys and `keys`. An empty list removes a required key.
fn format_table(table: &str, keys: &toml::Table) -> String {
    let mut all = read_samples("required", table).pop().unwrap_or_default();
    all.extend(keys.clone());
    all.retain(|_, value| value.as_array().is_none_or(|list| !list.is_empty()));
    let lines: Vec<_> = all.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    format_header(table) + &lines.concat()
}

/// Adds the tables that a part of a configuration lacks.
fn complete(part: &str) -> String {
    let minimal = |table| format_table(table, &toml::Table::new());
    let mut text = part.to_owned();
    if text.contains("[[route]]") {
        return text;
    }
    if !text.contains("[source]") {
        let has_tables = text.contains("[[source.table]]");
        let source = if has_tables { "source(postgres-changes)" } else { "source(sqlite)" };
        text = format!("{}\n{text}", minimal(source));
    }
    if text.contains("\"postgres-changes\"") && !text.contains("[[source.table]]") {
        text += &format!("\n{}", minimal("source(postgres-changes)/table"));
    }
    if !text.contains("[[sink]]") {
        let from = if text.contains("\"postgres-wal\"") { "from = \"oldest\"\n" } else { "" };
        text += &format!("\n{}{from}", minimal("sink(jsonl)"));
    }
    text
}

/// Writes as few files for each table as its keys allow, and one for each sample of plain text.
fn freeze_keys(home: &Home, folder: &Path) {
    let mut unused = Vec::new();
    for (table, schemas) in read_tables(home) {
        let format = |keys: &toml::Table| complete(&format_table(&table, keys));
        let is_accepted = |keys: &toml::Table| find_refusal(home, &format(keys)).is_none();
        let mut files: Vec<toml::Table> = Vec::new();
        let unusable = read_samples("unusable", &table);
        for (key, schema) in &schemas {
            if files.iter().chain(&unusable).any(|file| file.contains_key(key)) {
                continue;
            }
            let Some(usage) = list_usages(&table, key, schema).into_iter().find(is_accepted) else {
                unused.push(format!("{table}.{key}"));
                continue;
            };
            let joined = files.iter_mut().find_map(|file| {
                let is_apart =
                    usage.iter().all(|(key, new)| file.get(key).is_none_or(|v| v == new));
                let both: toml::Table = file.clone().into_iter().chain(usage.clone()).collect();
                (is_apart && is_accepted(&both)).then(|| *file = both)
            });
            files.extend(joined.is_none().then_some(usage));
        }
        let plain = read_samples("plain", &table).into_iter().filter(is_accepted).collect();
        for (group, files) in [("keys", files), ("plain", plain)] {
            for (number, keys) in (1..).zip(&files) {
                write(folder, &name_file(&format!("{group} {table} {number}")), &format(keys));
            }
        }
    }
    assert!(unused.is_empty(), "add a valid use of these keys to samples.toml: {unused:?}");
}

/// Lists ways to use a key, the most specific first.
fn list_usages(table: &str, key: &str, schema: &Value) -> Vec<toml::Table> {
    let groups = [("required", table), ("optional", table), ("optional", "any")];
    let mut usages: Vec<_> = groups.iter().flat_map(|(of, name)| read_samples(of, name)).collect();
    let is_set = |value: &toml::Value| value.as_array().is_none_or(|list| !list.is_empty());
    usages.retain(|keys| keys.get(key).is_some_and(is_set));
    let guesses = [&schema["default"], &schema["anyOf"][0]["enum"][0], &json!(1), &json!("name")];
    usages.extend(
        guesses.iter().filter_map(|value| format!("{key} = {value}").parse::<toml::Table>().ok()),
    );
    usages
}

fn name_file(words: &str) -> String {
    let words = words.split(|letter: char| !letter.is_ascii_alphanumeric());
    Vec::from_iter(words.filter(|word| !word.is_empty())).join("-") + ".toml"
}

fn freeze_examples(home: &Home, folder: &Path) {
    let tables = read_tables(home);
    let paths = ["README.md", "crates/sinks", "docs", "packaging", "samples"].map(list_sources);
    let mut seen = BTreeSet::new();
    for path in paths.concat() {
        for (number, block) in (1..).zip(list_blocks(&path)) {
            // A few keys alone belong to whichever table accepts them.
            let within = tables.keys().filter_map(|table| {
                let keys: toml::Table = block.parse().ok()?;
                let is_known = keys.keys().all(|key| tables[table].contains_key(key));
                is_known.then(|| format_table(table, &keys))
            });
            let mut files = [block.clone()].into_iter().chain(within).map(|part| complete(&part));
            match files.find(|file| find_refusal_with(home, file, FOR_EXAMPLES).is_none()) {
                Some(file) if seen.insert(file.clone()) => {
                    let stem = path.rsplit_once('.').unwrap_or_default().0.to_lowercase();
                    write(folder, &name_file(&format!("example {stem} {number}")), &file);
                }
                Some(_) => {}
                None => eprintln!("left out, because the release refuses it: {path}\n{block}"),
            }
        }
    }
}

/// Returns the TOML in a file: all of it, fenced blocks, here-documents, or a chart's `config`.
fn list_blocks(path: &str) -> Vec<String> {
    let text = read_source(path).unwrap_or_default();
    match path.rsplit_once('.').unwrap_or_default().1 {
        "toml" if text.contains("[source]") => return vec![text],
        "md" | "yaml" => {}
        _ => return Vec::new(),
    }
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(first) = lines.next() {
        let indent = first.len() - first.trim_start().len();
        let (end, indent) = match first.split_once(".toml <<") {
            Some((_, end)) => (end.trim_matches('\''), indent),
            None if first.trim_start().starts_with("```toml") => ("```", indent),
            None if first == "config: |" => ("\n", 2),
            None => continue,
        };
        let own = lines.by_ref().take_while(|line| line.trim() != end).map_while(|line| {
            line.strip_prefix(&" ".repeat(indent)).or(line.is_empty().then_some(""))
        });
        blocks.push(Vec::from_iter(own).join("\n").trim_end().to_owned() + "\n");
    }
    blocks
}
