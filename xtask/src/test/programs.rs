//! The step `programs`: the Rust programs of the last release compile against today's library.
//!
//! They are taken from the release's commit, and become one package in the target folder. Contacts
//! is its library. All other programs are modules of one test, which never calls them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::last_release;
use super::manual::UpgradeSteps;
use super::outcome::{Outcome, run_and_tally};
use crate::process;
use crate::workspace::{TextFile, Workspace};

const CONTACTS: &str = "samples/contacts/";
const PACKAGE: &str = "released";
const FACADE: &str = "crates/postrider/";
/// What the pages' programs use besides the dependencies of Contacts.
const OTHER_CRATES: [&str; 3] =
    ["postrider-conformance", "postrider-servicebus-emulator", "tempfile"];
const LINTS: &str = "[lints.rust]\nwarnings = \"allow\"\n";

fn find_folder(workspace: &Workspace) -> Result<PathBuf> {
    Ok(workspace.find_target()?.join("programs"))
}

/// Writes a workspace with the programs' package, and downloads its crates.
pub(super) fn prepare(workspace: &Workspace) -> Result<()> {
    let folder = find_folder(workspace)?;
    if folder.exists() {
        fs::remove_dir_all(&folder).context("remove the programs of the last run")?;
    }
    let steps = UpgradeSteps::read(workspace)?;
    write_package(&last_release::open(workspace)?, &steps, &folder.join(PACKAGE))?;
    // With our versions and profiles, cargo can reuse the build scripts and macros of other builds.
    let own = fs::read_to_string(workspace.root.join("Cargo.toml")).context("read Cargo.toml")?;
    let shared = own.find("[workspace.package]").context("find [workspace.package]")?;
    let shared =
        own[shared..].replace("path = \"", &format!("path = \"{}/", workspace.root.display()));
    let manifest = format!("[workspace]\nresolver = \"3\"\nmembers = [{PACKAGE:?}]\n\n{shared}");
    fs::write(folder.join("Cargo.toml"), manifest)
        .and_then(|()| fs::copy(workspace.root.join("Cargo.lock"), folder.join("Cargo.lock")))
        .context("write the programs' workspace")?;
    process::require("cargo fetch", workspace.cargo().arg("fetch").current_dir(folder)).map(drop)
}

/// Compiles them.
pub(super) fn check(workspace: &Workspace) -> Result<Outcome> {
    let mut check = workspace.cargo();
    check.args(["check", "--offline", "--workspace", "--all-features", "--lib", "--tests"]);
    check.env_remove(super::clippy::WRAPPER).arg("--target-dir").arg(workspace.find_target()?);
    run_and_tally("programs", check.current_dir(find_folder(workspace)?))
}

fn write_package(checkout: &Workspace, steps: &UpgradeSteps, folder: &Path) -> Result<()> {
    let mut sources = checkout.read_current_files()?;
    sources.retain(|file| !steps.break_file(&file.path));
    let mut files = extract_programs(&sources);
    for kind in ["contacts/", "examples/", "pages/"] {
        ensure!(files.keys().any(|path| path.starts_with(kind)), "the last release has no {kind}");
    }
    let features = list_features(&checkout.read_metadata()?, &files)?;
    let contacts = sources.iter().find(|file| file.path == format!("{CONTACTS}Cargo.toml"));
    let contacts = &contacts.context("find the manifest of Contacts")?.text;
    files.insert("programs.rs".to_owned(), format_root(&files));
    files.insert("Cargo.toml".to_owned(), format_manifest(contacts, &features));
    for (path, text) in files {
        let path = folder.join(path);
        path.parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| fs::write(&path, text))
            .with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// Returns the text of each program's file by its path.
fn extract_programs(sources: &[TextFile]) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    let mut tests = Vec::new();
    for TextFile { path, text } in sources {
        let mut blocks = Vec::new();
        if let Some(name) = path.strip_prefix(&format!("{CONTACTS}src/")) {
            files.insert(format!("contacts/{name}"), text.clone());
        } else if let Some(name) = path.strip_prefix(&format!("{FACADE}examples/")) {
            files.insert(format!("examples/{name}"), text.clone());
        } else if path.starts_with(&format!("{FACADE}src/")) {
            blocks = extract_blocks(text.lines().filter_map(read_doc_line), true);
        } else if path.ends_with(".md") {
            blocks = extract_blocks(text.lines(), false);
        }
        let page = path.rsplit_once('.').map_or("", |(stem, _)| stem).to_lowercase();
        let page = page.trim_start_matches("docs/").replace(['/', '-'], "_");
        for (block, number) in blocks.into_iter().zip(1..) {
            if block.starts_with("#[cfg(test)]") {
                tests.push((page.clone(), block));
            } else if block.contains("fn main(") {
                files.insert(format!("pages/{page}_{number}.rs"), block);
            } else {
                files.insert(
                    format!("pages/{page}_{number}.rs"),
                    format!("fn main() {{\n{block}}}\n"),
                );
            }
        }
    }
    // A test module continues the program of its own page, or else that of the page above.
    for (page, block) in tests {
        let above = page.rsplit_once('_').map_or("", |(above, _)| above);
        let own = format!("pages/{page}_1.rs");
        let program = if files.contains_key(&own) { own } else { format!("pages/{above}_1.rs") };
        *files.entry(program).or_default() += &format!("\n{block}");
    }
    files
}

/// Returns the text of a doc comment. A fence that depends on features counts as a plain one.
fn read_doc_line(line: &str) -> Option<&str> {
    let line = line.trim_start();
    let text = line.strip_prefix("//!").or(line.strip_prefix("///"));
    let fence = line.ends_with("doc = \"```\")]").then_some("```");
    text.map(|text| text.strip_prefix(' ').unwrap_or(text)).or(fence)
}

/// Returns the Rust blocks of a page as rustdoc compiles them: with their hidden lines.
fn extract_blocks<'a>(mut lines: impl Iterator<Item = &'a str>, is_rustdoc: bool) -> Vec<String> {
    let mut blocks = Vec::new();
    while let Some(tags) = lines.find_map(|line| line.trim_start().strip_prefix("```")) {
        let block = lines.by_ref().take_while(|line| line.trim() != "```");
        let show = |line: &'a str| line.strip_prefix("# ").or((line == "#").then_some(""));
        let block: String = block.map(|line| format!("{}\n", show(line).unwrap_or(line))).collect();
        if matches!(tags, "rust" | "rust,no_run") || (is_rustdoc && matches!(tags, "" | "no_run")) {
            blocks.push(block);
        }
    }
    blocks
}

/// Returns the facade's features that users had to name: those of the modules in the programs, and
/// those that the examples require.
fn list_features(metadata: &Value, files: &BTreeMap<String, String>) -> Result<BTreeSet<String>> {
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let facade = packages.find(|package| package["name"] == "postrider");
    let features = facade.and_then(|facade| facade["features"].as_object());
    let features = features.context("read the facade's features")?;
    let is_default = |name: &str| {
        features["default"].as_array().is_some_and(|all| all.iter().any(|one| one == name))
    };
    let is_used = |name: &str| {
        let module = name.replace('-', "_");
        let paths = [format!("postrider::{module}::"), format!("postrider::sinks::{module}::")];
        files.values().any(|text| paths.iter().any(|path| text.contains(path)))
    };
    let targets = facade.and_then(|facade| facade["targets"].as_array()).into_iter().flatten();
    let required = targets.filter_map(|target| target["required-features"].as_array()).flatten();
    let required: BTreeSet<_> = required.filter_map(Value::as_str).collect();
    let is_needed = |name: &str| is_used(name) || required.contains(name);
    Ok(features.keys().filter(|name| is_needed(name) && !is_default(name)).cloned().collect())
}

fn format_root(files: &BTreeMap<String, String>) -> String {
    let mut text = format!("extern crate {PACKAGE} as postrider_sample_contacts;\n\n");
    for path in files.keys().filter(|at| !at.starts_with("contacts/") || *at == "contacts/main.rs")
    {
        let module = path.trim_end_matches(".rs").replace('/', "_");
        text += &format!("#[path = \"{path}\"]\nmod {module};\n");
    }
    text
}

/// Takes the features and dependencies from the manifest of Contacts.
fn format_manifest(contacts: &str, features: &BTreeSet<String>) -> String {
    let read_table = |name: &str| -> String {
        let lines = contacts.lines().skip_while(|line| *line != name).skip(1);
        let lines = lines.take_while(|line| !line.starts_with('['));
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("postrider = "));
        lines.map(|line| format!("{line}\n")).collect()
    };
    let others = OTHER_CRATES.map(|name| format!("{name}.workspace = true\n")).concat();
    format!(
        r#"[package]
name = "{PACKAGE}"
description = "The Rust programs of the last release"
edition = "2024"
license.workspace = true
publish = false
autoexamples = false

[lib]
path = "contacts/lib.rs"
test = false
doctest = false
doc = false

[[test]]
name = "programs"
path = "programs.rs"

[features]
{}
[dependencies]
postrider = {{ workspace = true, features = {:?} }}
{}
[dev-dependencies]
{others}
{LINTS}"#,
        read_table("[features]"),
        Vec::from_iter(features),
        read_table("[dependencies]"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_compiled_block_becomes_a_program_with_its_hidden_lines() {
        let sources = [
            (
                "docs/a-b.md",
                "```sh\nls\n```\n```rust\n# use x;\ny();\n```\n```rust,ignore\nz\n```\n",
            ),
            ("docs/a-b/test.md", "```rust\n#[cfg(test)]\nmod tests {}\n```\n"),
            (
                "crates/postrider/src/c.rs",
                "#[cfg_attr(f, doc = \"```\")]\n/// fn main() {}\n/// ```",
            ),
            ("docs/d.md", "```rust\nfn main() {}\n```\n```rust\n#[cfg(test)]\nmod e {}\n```\n"),
        ];
        let sources = sources.map(|(path, text)| TextFile { path: path.into(), text: text.into() });
        let expected = [
            ("pages/a_b_1.rs", "fn main() {\nuse x;\ny();\n}\n\n#[cfg(test)]\nmod tests {}\n"),
            ("pages/crates_postrider_src_c_1.rs", "fn main() {}\n"),
            ("pages/d_1.rs", "fn main() {}\n\n#[cfg(test)]\nmod e {}\n"),
        ];
        let expected = expected.map(|(path, text)| (path.to_owned(), text.to_owned()));
        assert_eq!(extract_programs(&sources), BTreeMap::from(expected));
    }
}
