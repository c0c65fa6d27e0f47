//! The T-SQL of the SQL Server store, laid out for sqlcmd, Flyway and DbUp.
//!
//! Invariant: every script is its migration byte for byte, and a new schema version has new names.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::stage::{Stage, VERSION, find_only_file, read, write};
use crate::workspace::read_output;

const MIGRATIONS: &str = "crates/stores/sqlserver/migrations";
/// In the order in which they run.
const SCRIPTS: [&str; 7] =
    ["changefeed", "relay", "applications", "checks", "feeds", "transactions", "members"];

/// Returns each file's path in the package, and its text.
fn list_files(root: &Path) -> Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for (from, to) in [
        ("packaging/sqlserver/README.md", "README.md"),
        ("packaging/sqlserver/flyway.conf", "flyway/flyway.conf"),
        ("LICENSE-APACHE", "LICENSE-APACHE"),
        ("LICENSE-MIT", "LICENSE-MIT"),
    ] {
        files.push((to.to_owned(), read(&root.join(from))?));
    }
    let last = read(&root.join(MIGRATIONS).join("0007_members.sql"))?;
    let after = last.split("[migration] (version) values (").nth(1);
    let version = after.and_then(|rest| rest.split(')').next()?.parse::<u32>().ok());
    let version = version.context("find the schema version in 0007_members.sql")?;
    for (number, name) in (1..).zip(SCRIPTS) {
        let file = format!("{number:04}_{name}.sql");
        let text = read(&root.join(MIGRATIONS).join(&file))?;
        files.push((format!("flyway/sql/V{version}.{number}__{name}.sql"), text.clone()));
        files.push((format!("dbup/changefeed_v{version:04}_{file}"), text.clone()));
        files.push((format!("scripts/{file}"), text));
    }
    Ok(files)
}

/// Makes the tar.gz.
pub(super) fn make(stage: &Stage) -> Result<PathBuf> {
    let name = format!("postrider-{VERSION}-sqlserver");
    let folder = stage.make_folder(&name)?;
    for (path, text) in list_files(&stage.workspace.root)? {
        write(&folder.join(path), text)?;
    }
    stage.pack(&folder, &format!("{name}.tar.gz"))
}

/// Unpacks it and compares every file with its source. The store's tests run these scripts.
pub(super) fn compare(stage: &Stage, archive: &Path) -> Result<()> {
    let folder = stage.make_folder("unpacked-sqlserver")?;
    read_output(stage.command("tar").current_dir(&folder).arg("-xf").arg(archive))?;
    let top = find_only_file(&folder)?;
    for (path, text) in list_files(&stage.workspace.root)? {
        ensure!(read(&top.join(&path))? == text, "{path} differs from its source");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// sqlcmd replaces `$(name)`, Flyway `${name}` and DbUp `$name$`, also inside literals.
    fn has_variable(text: &str) -> bool {
        let starts_one = |c: char| c.is_alphanumeric() || "_({".contains(c);
        text.split('$').skip(1).any(|rest| rest.starts_with(starts_one))
    }

    #[test]
    fn each_tool_gets_every_migration_in_order_and_replaces_nothing_in_it() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let entries = std::fs::read_dir(root.join(MIGRATIONS)).expect("the folder is there");
        let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
        paths.sort();
        let sources: Vec<String> = paths.iter().map(|path| read(path).expect("a text")).collect();
        assert!(has_variable("N'$a$'") && !sources.iter().any(|text| has_variable(text)));
        let mut files = list_files(&root).expect("all sources are there");
        files.sort();
        for folder in ["scripts/", "flyway/sql/V", "dbup/"] {
            let scripts = files.iter().filter(|(path, _)| path.starts_with(folder));
            assert!(scripts.map(|(_, text)| text).eq(&sources), "{folder}");
        }
    }
}
