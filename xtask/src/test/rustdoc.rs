//! The step `doc`: rustdoc has no warning for any library.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};

use super::outcome::{Outcome, run_and_tally};
use crate::workspace::{WHOLE_WORKSPACE, Workspace};

/// Stands in for rustdoc in `cargo test --doc`, and writes JSON beside itself instead of testing.
/// A crate's JSON is current while it is newer than the crate's compiled library.
const RUSTDOC_OF_TESTS: &str = r#"#!/bin/sh
for argument do
    shift
    [ "$before" = --crate-name ] && name=$argument
    case "$before $argument" in
        *" --test" | *" --test-"* | "--test-"* | *" --extern") ;;
        "--extern $name="*) library=${argument#*=} ;;
        "--extern "*) set -- "$@" --extern "$argument" ;;
        *) set -- "$@" "$argument" ;;
    esac
    before=$argument
done
folder=$(dirname "$0")
[ -n "$library" ] && [ "$folder/$name.json" -nt "$library" ] && exit 0
RUSTC_BOOTSTRAP=1 rustdoc -Z unstable-options --output-format json --document-hidden-items \
    -D warnings -o "$folder" "$@" && exit 0
rm -f "$folder/$name.json"
exit 1
"#;

/// Documents every library as JSON, which is quick. It reuses the libraries that the tests link,
/// where `cargo doc` would check every dependency again.
pub(super) fn check(workspace: &Workspace) -> Result<Outcome> {
    let script = workspace.find_target()?.join("doc-check/rustdoc");
    write_script(&script, RUSTDOC_OF_TESTS)?;
    let mut command = workspace.cargo();
    command.env("RUSTDOC", script).args(["test", "--doc", "--no-fail-fast"]).args(WHOLE_WORKSPACE);
    run_and_tally("doc", &mut command)
}

fn write_script(path: &Path, text: &str) -> Result<()> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(path, text))
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o755)))
        .with_context(|| format!("write {}", path.display()))
}
