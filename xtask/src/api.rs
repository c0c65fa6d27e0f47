//! The public API of each library: as text in `releases/current/`, and against the releases.

mod code;
mod internal;
mod promises;
mod rustdoc;
mod signature;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};

use self::code::Code;
pub(crate) use self::rustdoc::document;
use crate::workspace::{API_FOLDER, Workspace, is_frozen, is_product, read_output};

const REMEDY: &str = "a release promised these lines. Restore them, or keep the former name as a \
    deprecated alias in the crate's compat.rs (CONTRIBUTING.md)\n";

/// Rewrites the lists.
pub(crate) fn run() -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    if let Some(reason) = explain_wrong_toolchain(&workspace)? {
        anyhow::bail!(reason);
    }
    let lists = list_items(&workspace)?;
    for path in read_lists(&workspace)?.keys().filter(|path| !lists.contains_key(*path)) {
        fs::remove_file(workspace.root.join(path)).with_context(|| format!("remove {path}"))?;
    }
    fs::create_dir_all(workspace.root.join(API_FOLDER)).context("make the folder for the lists")?;
    for (path, text) in &lists {
        fs::write(workspace.root.join(path), text).with_context(|| format!("write {path}"))?;
    }
    println!("api: wrote {} lists to {API_FOLDER}", lists.len());
    let new = check_internal(&workspace)?;
    ensure!(new.is_empty(), "\n{new}");
    Ok(ExitCode::SUCCESS)
}

/// Returns the lines by which the code differs from the lists, or an empty text. A warning of
/// rustdoc is an error.
pub(crate) fn check(workspace: &Workspace) -> Result<String> {
    Ok(compare(&read_lists(workspace)?, &list_items(workspace)?))
}

/// Returns what the lists of internal crates show beyond the releases, or an empty text.
pub(crate) fn check_internal(workspace: &Workspace) -> Result<String> {
    let mut frozen = workspace.read_files()?;
    frozen.retain(|file| is_frozen(&file.path) && file.path.ends_with("/rust.txt"));
    let released = frozen.iter().flat_map(|file| file.text.lines()).collect();
    let listed = list_for_freeze(workspace)?;
    let new = listed.lines().filter(|line| internal::is_new(line, &released));
    let new = String::from_iter(new.map(|line| format!("{line}\n")));
    Ok(if new.is_empty() { new } else { new + internal::REMEDY })
}

/// Returns the lines of each release's `rust.txt` that the code no longer keeps, or an empty text.
pub(crate) fn check_frozen(workspace: &Workspace) -> Result<String> {
    let packages = list_libraries(workspace)?;
    let folder = document(workspace, &packages)?;
    let mut code = Code::default();
    code.promises.extend(list_features(workspace)?);
    for package in packages {
        let name = package.replace('-', "_");
        let library = rustdoc::Library::read(&folder, &name)?;
        code.add_exports(&name, &library.document);
        code.promises.extend(promises::list(&name, &library.list_all()?));
        // A hidden field is missing from what a release's list says that a struct has.
        code.promises.extend(promises::list(&name, &library.list_visible()?));
    }
    let files = workspace.read_files()?;
    let mut broken = String::new();
    for file in files.iter().filter(|file| file.path.starts_with("releases/")) {
        let Some(release) = file.path.strip_suffix("/rust.txt") else { continue };
        let exceptions = files.iter().find(|file| file.path == format!("{release}/exceptions.txt"));
        let exceptions = exceptions.map_or("", |file| &file.text);
        for line in list_broken(&code, &file.text, exceptions) {
            broken += &format!("{}: {line}\n", file.path);
        }
    }
    Ok(if broken.is_empty() { broken } else { broken + REMEDY })
}

/// Returns the text of `rust.txt` for a release that is checked out, from its lists.
pub(crate) fn list_for_freeze(checkout: &Workspace) -> Result<String> {
    let lists = read_lists(checkout)?;
    ensure!(
        !lists.is_empty(),
        "this revision has no {API_FOLDER}; run `cargo xtask api` and commit"
    );
    let name = |path: &str| path[API_FOLDER.len() + 1..].trim_end_matches(".txt").replace('-', "_");
    let lists = lists.into_iter().map(|(path, text)| (name(&path), text)).collect();
    let mut lines = promises::list_all(&lists);
    lines.extend(list_features(checkout)?);
    Ok(lines.into_iter().map(|line| line + "\n").collect())
}

/// Says why the lists can't be made here, if so. Rustdoc's JSON changes with each Rust version.
pub(crate) fn explain_wrong_toolchain(workspace: &Workspace) -> Result<Option<String>> {
    let needed = env!("CARGO_PKG_RUST_VERSION");
    let version = read_output(workspace.command("rustdoc").arg("--version"))?;
    let reason = format!("the API is listed with Rust {needed}; run `cargo +{needed} xtask api`");
    Ok((!version.starts_with(&format!("rustdoc {needed}"))).then_some(reason))
}

fn list_broken<'a>(code: &Code, frozen: &'a str, exceptions: &str) -> Vec<&'a str> {
    let excepted: BTreeSet<_> =
        exceptions.lines().flat_map(|at| at.strip_prefix("rust: ")).collect();
    frozen.lines().filter(|line| !excepted.contains(line) && !code.keeps(line)).collect()
}

/// Returns the names of the packages that users depend on.
pub(crate) fn list_libraries(workspace: &Workspace) -> Result<Vec<String>> {
    let mut packages = workspace.list_packages()?;
    packages.retain(|at, _| is_product(at) && workspace.root.join(at).join("src/lib.rs").is_file());
    Ok(packages.into_values().collect())
}

fn list_features(workspace: &Workspace) -> Result<BTreeSet<String>> {
    let libraries = list_libraries(workspace)?;
    let metadata = workspace.read_metadata()?;
    let mut features = BTreeSet::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        if let Some(name) = libraries.iter().find(|name| package["name"] == **name) {
            features.extend(promises::list_features(&name.replace('-', "_"), package));
        }
    }
    Ok(features)
}

fn list_items(workspace: &Workspace) -> Result<BTreeMap<String, String>> {
    let packages = list_libraries(workspace)?;
    let folder = document(workspace, &packages)?;
    let list = |package: String| {
        let library = rustdoc::Library::read(&folder, &package.replace('-', "_"))?;
        Ok((format!("{API_FOLDER}/{package}.txt"), library.list_visible()?))
    };
    packages.into_iter().map(list).collect()
}

fn read_lists(workspace: &Workspace) -> Result<BTreeMap<String, String>> {
    let is_list =
        |path: &str| path.starts_with(&format!("{API_FOLDER}/")) && path.ends_with(".txt");
    let files = workspace.read_files()?.into_iter().filter(|file| is_list(&file.path));
    Ok(files.map(|file| (file.path, file.text)).collect())
}

fn compare(listed: &BTreeMap<String, String>, actual: &BTreeMap<String, String>) -> String {
    let [listed, actual] = [listed, actual].map(|lists| {
        let lines = lists.iter().flat_map(|(path, text)| text.lines().map(move |at| (path, at)));
        lines.collect::<BTreeSet<_>>()
    });
    let removed = listed.difference(&actual).map(|(path, item)| format!("{path}: - {item}\n"));
    let added = actual.difference(&listed).map(|(path, item)| format!("{path}: + {item}\n"));
    removed.chain(added).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_items_added_items_and_a_missing_list_are_reported() {
        let list = |text: &str| BTreeMap::from([("a.txt".to_owned(), text.to_owned())]);
        assert_eq!(compare(&list("x\ny\n"), &list("x\ny\n")), "");
        assert_eq!(compare(&list("x\ny\n"), &list("x\nz\n")), "a.txt: - y\na.txt: + z\n");
        assert_eq!(compare(&BTreeMap::new(), &list("x\n")), "a.txt: + x\n");
    }

    #[test]
    fn only_the_same_line_of_this_list_is_an_exception() {
        let mut code = Code::default();
        code.promises.insert("a::kept".to_owned());
        let exceptions = "# A case\nrust: a::excepted\nflags: a::gone\nrust: a::gon\n";
        assert_eq!(list_broken(&code, "a::excepted\na::gone\na::kept\n", exceptions), ["a::gone"]);
    }
}
