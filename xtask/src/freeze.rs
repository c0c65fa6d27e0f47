//! `cargo xtask freeze`: records in `releases/` what a release promises.
//!
//! The binary's tests do the observing, so that writing and checking cannot drift apart.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};

use crate::checkout::check_out;
use crate::test::last_release::{FOLDER, MARK, build_binary};
use crate::workspace::{Workspace, is_product, read_output};
use crate::{api, process};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The release's commit or tag.
    #[arg(value_name = "REV")]
    revision: String,
    /// The release's binary, built with `--features full`. Without it, the binary is built.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Freezes a release. If it fails, it leaves `releases/` as it was.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    let checkout = check_out(&workspace, &args.revision)?;
    let mark = read_output(checkout.command("git").args(["show", "-s", "--format=%H %ct"]))?;
    let name = mark.get(..7).context("read the commit")?;
    let releases = workspace.root.join(FOLDER);
    let folder = releases.join(name);
    ensure!(
        !folder.join(MARK).exists(),
        "{FOLDER}/{name} is frozen already, and a frozen release never changes"
    );
    let binary = match &args.binary {
        Some(path) => path.canonicalize().with_context(|| format!("find {}", path.display()))?,
        None => build_binary(&workspace, &args.revision)?,
    };
    fs::create_dir_all(&releases).context("create the folder of releases")?;
    let scratch = tempfile::tempdir_in(&releases).context("create a folder for the draft")?;
    let draft = scratch.path().join(name);
    observe(&workspace, &checkout, &binary, &draft)?;
    check_metrics(&checkout, &fs::read_to_string(draft.join("metrics.txt"))?)?;
    // An interrupted run may have left a part, and this one can take minutes.
    if !folder.join("rust.txt").exists() {
        fs::write(draft.join("rust.txt"), api::list_for_freeze(&checkout)?)?;
    }

    fs::create_dir_all(&folder).context("create the release's folder")?;
    for entry in fs::read_dir(&draft)? {
        let entry = entry?;
        let place = folder.join(entry.file_name());
        if !place.exists() {
            fs::rename(entry.path(), &place).with_context(|| format!("write {place:?}"))?;
        }
    }
    fs::write(folder.join(MARK), &mark).context("mark the release as frozen")?;
    eprintln!("wrote {FOLDER}/{name}; run cargo xtask test, then commit it");
    Ok(ExitCode::SUCCESS)
}

/// Runs the tests of releases in their writing mode, and sorts the lists that they wrote.
fn observe(workspace: &Workspace, checkout: &Workspace, binary: &Path, to: &Path) -> Result<()> {
    let mut tests = workspace.cargo();
    tests.args(["nextest", "run", "--workspace", "--all-features"]);
    tests.args(["--locked", "--no-fail-fast", "--run-ignored=all", "--test-threads=4"]);
    // The tests of events compare two binaries, and record nothing.
    let filter = "package(postrider-cli) & test(/^releases::/) - test(/^releases::events::/)";
    tests.args(["--filterset", filter]);
    tests.env("POSTRIDER_FREEZE_BINARY", binary).env("POSTRIDER_FREEZE_CHECKOUT", &checkout.root);
    process::require("observe the release", tests.env("POSTRIDER_FREEZE_FOLDER", to))?;
    for entry in fs::read_dir(to)? {
        let path = entry?.path();
        if path.is_file() {
            let text = fs::read_to_string(&path)?;
            let lines: BTreeSet<_> = text.split_inclusive('\n').collect();
            fs::write(&path, String::from_iter(lines))?;
        }
    }
    Ok(())
}

/// Fails if the code declares a metric that no test made the binary show.
fn check_metrics(checkout: &Workspace, observed: &str) -> Result<()> {
    let mut files = checkout.read_files()?;
    files.retain(|file| file.is_rust() && is_product(&file.path));
    let declared = files.iter().flat_map(|file| list_metrics(&file.text));
    let missed: BTreeSet<_> =
        declared.filter(|name| !observed.contains(&format!(" {name} is a "))).collect();
    ensure!(
        missed.is_empty(),
        "the binary never showed the metrics {missed:?}; make it show them in \
         crates/cli/tests/it/releases/relay.rs"
    );
    Ok(())
}

/// Returns the texts that look like a metric's name, in code that records metrics.
fn list_metrics(code: &str) -> Vec<&str> {
    if !["counter!(", "gauge!(", "histogram!("].iter().any(|call| code.contains(call)) {
        return Vec::new();
    }
    let is_name = |text: &&str| {
        text.starts_with("postrider_") && text.chars().all(|c| c.is_ascii_lowercase() || c == '_')
    };
    code.split('"').filter(is_name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_a_name_in_code_that_records_metrics() {
        let names = r#"const A: &str = "postrider_a_total"; f("postrider_b c");"#;
        assert!(list_metrics(names).is_empty());
        assert_eq!(list_metrics(&format!("{names} counter!(A);")), ["postrider_a_total"]);
    }
}
