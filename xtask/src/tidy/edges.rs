//! Who may use whom: the table in crates/README.md against `cargo metadata`.
//!
//! Invariant: the check fails for a dependency or a crate that is not in the table.

use serde_json::Value;

use super::finding::Finding;
use crate::workspace::{TextFile, strip_layer};

const PAGE: &str = "crates/README.md";
const HEAD: &str = "| crate | may use | its tests may also use |";
/// In the table: every crate of the workspace.
const EVERYTHING: &str = "everything";

/// One row of the table.
struct Row<'a> {
    name: &'a str,
    uses: Vec<&'a str>,
    tests_use: Vec<&'a str>,
}

/// Every dependency between crates stands in the table.
pub(super) fn check(files: &[TextFile], metadata: &Value) -> Vec<Finding> {
    let page = files.iter().find(|file| file.path == PAGE).map(|file| file.text.as_str());
    let rows = parse_table(page.unwrap_or_default());
    if rows.is_empty() {
        return vec![Finding::new(PAGE, 1, "edges", format!("give it the table {HEAD}"))];
    }
    let packages = as_list(&metadata["packages"]);
    packages.iter().flat_map(|package| check_package(package, metadata, &rows)).collect()
}

fn parse_table(page: &str) -> Vec<Row<'_>> {
    let lines = page.lines().skip_while(|line| line.trim() != HEAD).skip(2);
    lines
        .take_while(|line| line.starts_with('|'))
        .filter_map(|line| {
            let mut cells = line.trim_matches('|').split('|').map(split_words);
            let name = cells.next()?.first().copied()?;
            let uses = cells.next()?;
            let tests_use = cells.next().unwrap_or_default();
            Some(Row { name, uses, tests_use })
        })
        .collect()
}

fn split_words(cell: &str) -> Vec<&str> {
    let separators = [',', ' ', '`', '–'];
    cell.split(separators).filter(|word| !word.is_empty()).collect()
}

fn check_package(package: &Value, metadata: &Value, rows: &[Row<'_>]) -> Vec<Finding> {
    let manifest = as_text(&package["manifest_path"]);
    let root = as_text(&metadata["workspace_root"]);
    let path = manifest.strip_prefix(root).unwrap_or(manifest).trim_start_matches('/');
    let folder = &folder_name(path.trim_end_matches("/Cargo.toml"));
    let mut findings = Vec::new();
    if as_text(&package["name"]) != crate_name(folder) {
        let remedy = format!("the crate in this folder is called {}", crate_name(folder));
        findings.push(Finding::new(path, 1, "crate name", remedy));
    }
    let Some(row) = rows.iter().find(|row| matches(row.name, folder)) else {
        let remedy =
            format!("{folder} has no row in the table of {PAGE}; add one, with its reason");
        findings.push(Finding::new(path, 1, "edges", remedy));
        return findings;
    };
    findings.extend(check_features(package, path));
    for dependency in as_list(&package["dependencies"]) {
        let Some(target) = dependency["path"].as_str().and_then(|path| path.strip_prefix(root))
        else {
            continue;
        };
        let target = &folder_name(target.trim_start_matches('/'));
        let in_tests = dependency["kind"].as_str() == Some("dev");
        let mut allowed =
            row.uses.iter().chain(in_tests.then_some(&row.tests_use).into_iter().flatten());
        if !allowed.any(|pattern| matches(pattern, target)) {
            let remedy = format!("{folder} may not use {target} (table in {PAGE})");
            findings.push(Finding::new(path, 1, "edges", remedy));
        }
    }
    findings
}

/// A binary's feature names no dev-dependency. `cargo build` accepts that, but `cargo install` does
/// not.
fn check_features(package: &Value, path: &str) -> Vec<Finding> {
    if !as_list(&package["targets"]).iter().any(|target| target["kind"][0] == "bin") {
        return Vec::new();
    }
    let is_installed = |name: &str| {
        as_list(&package["dependencies"]).iter().any(|dependency| {
            let own = dependency["rename"].as_str().unwrap_or(as_text(&dependency["name"]));
            own == name && dependency["kind"] != "dev"
        })
    };
    let features = package["features"].as_object().into_iter().flatten();
    features
        .flat_map(|(_, entries)| as_list(entries))
        .filter_map(|entry| Some(as_text(entry).split_once('/')?.0.trim_end_matches('?')))
        .filter(|name| !is_installed(name))
        .map(|name| {
            let remedy = format!(
                "a feature names the dev-dependency {name}, which `cargo install` refuses; \
                 use an optional dependency"
            );
            Finding::new(path, 1, "features", remedy)
        })
        .collect()
}

fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// `crates/stores/sqlite` is `stores/sqlite` in the table, and `harness/faults` is `faults`.
fn folder_name(path: &str) -> String {
    strip_layer(path.strip_prefix("harness/").unwrap_or(path))
}

/// The name of the crate in a folder, by which others depend on it.
fn crate_name(folder: &str) -> String {
    match folder.split_once('/') {
        Some((kinds, name)) => format!("postrider-{}-{name}", kinds.trim_end_matches('s')),
        None if ["postrider", "xtask"].contains(&folder) => folder.to_owned(),
        None => format!("postrider-{folder}"),
    }
}

fn matches(pattern: &str, folder: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => folder.starts_with(prefix),
        None => pattern == folder || pattern == EVERYTHING,
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    const TABLE: &str = "# Map\n\n| crate | may use | its tests may also use |\n|---|---|---|\n\
        | `core` | – | – |\n| `stores/*` | `core` | `conformance`, `stores/memory` |\n\
        | `conformance` | `core` | – |\n| `postgres-*`  | – | – |\n| `cli` | everything | – |\n\n\
        Text | with | bars |\n";

    fn list_findings(
        folder: &str,
        name: &str,
        dependencies: &[(&str, Option<&str>)],
    ) -> Vec<String> {
        let dependencies: Vec<Value> = dependencies
            .iter()
            .map(|(path, kind)| serde_json::json!({ "path": format!("/w/{path}"), "kind": kind }))
            .collect();
        let metadata = serde_json::json!({
            "workspace_root": "/w",
            "packages": [{
                "name": name,
                "manifest_path": format!("/w/{folder}/Cargo.toml"),
                "dependencies": dependencies,
            }],
        });
        let findings = check(&[sample(PAGE, TABLE)], &metadata);
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_edge_outside_the_table_is_found() {
        let name = "postrider-store-sqlite";
        let folder = "crates/stores/sqlite";
        assert!(list_findings(folder, name, &[("crates/core", None)]).is_empty());
        assert!(list_findings(folder, name, &[("crates/conformance", Some("dev"))]).is_empty());
        assert_eq!(
            list_findings(folder, name, &[("crates/conformance", None)]),
            ["crates/stores/sqlite/Cargo.toml:1: edges: stores/sqlite may not use conformance \
              (table in crates/README.md)"]
        );
        assert_eq!(list_findings(folder, name, &[("crates/sinks/jsonl", Some("dev"))]).len(), 1);
        assert_eq!(
            list_findings("crates/core", "postrider-core", &[("crates/cli", None)]).len(),
            1
        );
        let all = [("crates/core", None), ("crates/sinks/jsonl", None)];
        assert!(list_findings("crates/cli", "postrider-cli", &all).is_empty());
    }

    #[test]
    fn an_unknown_crate_and_a_wrong_name_are_found() {
        assert_eq!(list_findings("crates/new", "postrider-new", &[]).len(), 1);
        assert_eq!(list_findings("crates/stores/a", "postrider-stores-a", &[]).len(), 1);
        assert!(list_findings("crates/stores/a", "postrider-store-a", &[]).is_empty());
        assert!(list_findings("crates/engine/core", "postrider-core", &[]).is_empty());
        assert!(list_findings("crates/postgres/a", "postrider-postgres-a", &[]).is_empty());
    }

    #[test]
    fn a_binarys_feature_that_names_a_dev_dependency_is_found() {
        let count = |target: &str, entry: &str| {
            let package = serde_json::json!({
                "targets": [{ "kind": [target] }],
                "dependencies": [{ "name": "kinds" }, { "name": "servers", "kind": "dev" }],
                "features": { "kafka": ["jemalloc", entry] },
            });
            check_features(&package, "Cargo.toml").len()
        };
        assert_eq!(count("bin", "servers/kafka"), 1);
        assert_eq!(count("bin", "kinds?/kafka"), 0);
        assert_eq!(count("lib", "servers/kafka"), 0);
    }

    #[test]
    fn a_page_without_the_table_is_found() {
        let metadata = serde_json::json!({ "packages": [] });
        assert_eq!(check(&[sample(PAGE, "# Map\n")], &metadata).len(), 1);
        assert_eq!(check(&[], &metadata).len(), 1);
    }
}
