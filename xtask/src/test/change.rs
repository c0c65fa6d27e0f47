//! Decides which tests and steps a set of changed files can affect.
//!
//! Invariant: a file that no rule here knows affects everything.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::workspace::{TextFile, Workspace, read_output};

/// These are cheap, and some of them read the whole tree.
const ALWAYS: &str = "not kind(test) | package(=postrider-misuse)";

/// The paths of the files that were added, edited or removed.
pub(super) struct Change(pub BTreeSet<String>);

impl Change {
    /// Compares the work tree, new files included, with a revision.
    pub(super) fn find(workspace: &Workspace, since: &str) -> Result<Self> {
        let git = |arguments: &[&str]| read_output(workspace.command("git").args(arguments));
        let paths = git(&["diff", "--name-only", "--no-renames", "--end-of-options", since, "--"])?
            + &git(&["ls-files", "--others", "--exclude-standard"])?;
        Ok(Self(paths.lines().map(str::to_owned).collect()))
    }

    /// Returns whether a step that never reads the `ignored` files could end differently now.
    pub(super) fn affects(&self, ignored: &[Files]) -> bool {
        self.0
            .iter()
            .any(|path| is_runner(path) || !ignored.iter().any(|files| files.contain(path)))
    }

    /// Returns whether a package that the clients' kit tests has changed, or the kit itself.
    pub(super) fn has_client(&self) -> bool {
        self.0.iter().any(|path| is_below(path, &["clients", "crates/client"]))
    }

    /// Returns nextest's filter for the tests that the change can affect, or `None` for all tests.
    pub(super) fn to_filter(&self, workspace: &Workspace) -> Result<Option<String>> {
        Ok(self.select(&workspace.list_packages()?, &workspace.read_current_files()?))
    }

    /// Returns nextest's filter for the tests of the changed crates themselves.
    pub(super) fn select_own(&self, packages: &BTreeMap<String, String>) -> String {
        let names = BTreeSet::from_iter(self.0.iter().filter_map(|at| find_owner(packages, at)));
        names.iter().fold("none()".to_owned(), |terms, name| format!("{terms} | package(={name})"))
    }

    fn select(&self, packages: &BTreeMap<String, String>, files: &[TextFile]) -> Option<String> {
        let mut terms = BTreeSet::from([ALWAYS.to_owned()]);
        for path in &self.0 {
            terms.extend(match find_owner(packages, path) {
                _ if is_runner(path) => return None,
                Some(name) if Files::RustTests.contain(path) => Some(format!("package(={name})")),
                Some(name) => Some(format!("rdeps(={name})")),
                None if Files::Pages.contain(path) || Files::Clients.contain(path) => None,
                None => return None,
            });
            // Cargo does not know that a test reads a page or another crate's file by its path.
            let end_of_path = format!("{}\"", path.rsplit('/').next()?);
            let readers =
                files.iter().filter(|file| file.is_rust() && file.text.contains(&end_of_path));
            let readers = readers.filter_map(|file| find_owner(packages, &file.path));
            terms.extend(readers.map(|name| format!("package(={name})")));
        }
        Some(Vec::from_iter(terms).join(" | "))
    }
}

/// A kind of files that some step never reads.
#[derive(Clone, Copy)]
pub(super) enum Files {
    Pages,
    Clients,
    RustAndSql,
    RustTests,
    /// The crates that no package for applications is built from.
    RelayCrates,
}

impl Files {
    fn contain(self, path: &str) -> bool {
        let is_in_crate = is_below(path, &["crates", "samples"]);
        match self {
            Self::Pages => path.ends_with(".md"),
            Self::Clients => is_below(path, &["clients"]),
            Self::RustAndSql => path.ends_with(".rs") || path.ends_with(".sql"),
            Self::RustTests => is_in_crate && path.contains("/tests/"),
            Self::RelayCrates => {
                is_in_crate && !is_below(path, &["crates/client", "crates/engine/core"])
            }
        }
    }
}

fn find_owner<'a>(packages: &'a BTreeMap<String, String>, path: &str) -> Option<&'a String> {
    packages.iter().find(|(folder, _)| is_below(path, &[folder])).map(|(_, name)| name)
}

/// xtask pins the servers and tools, and says what each step does.
fn is_runner(path: &str) -> bool {
    is_below(path, &["xtask"])
}

fn is_below(path: &str, folders: &[&str]) -> bool {
    folders.iter().any(|folder| path.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(path: &str) -> Change {
        Change([path.to_owned()].into())
    }

    fn select(path: &str) -> Option<String> {
        let packages = [("crates/a", "a"), ("crates/a-b", "a-b"), ("xtask", "xtask")];
        let packages = packages.map(|(folder, name)| (folder.to_owned(), name.to_owned()));
        let text = r#"read("../docs/a.md"); read("../a-b/tests/shared.rs");"#.into();
        let reader = TextFile { path: "crates/a/tests/it.rs".into(), text };
        let filter = change(path).select(&packages.into(), &[reader])?;
        Some(filter.strip_prefix(ALWAYS).expect("the unit tests").to_owned())
    }

    #[test]
    fn a_change_selects_the_crates_that_depend_on_it_or_read_it() {
        for (path, expected) in [
            ("crates/a-b/src/lib.rs", " | rdeps(=a-b)"),
            ("crates/a-b/tests/own.rs", " | package(=a-b)"),
            ("crates/a-b/tests/shared.rs", " | package(=a) | package(=a-b)"),
            ("docs/a.md", " | package(=a)"),
            ("docs/unread.md", ""),
        ] {
            assert_eq!(select(path).as_deref(), Some(expected), "{path}");
        }
    }

    #[test]
    fn only_a_file_in_a_crate_makes_that_crates_tests_come_first() {
        let packages = [("crates/a".to_owned(), "a".to_owned())].into();
        assert_eq!(change("crates/a/src/lib.rs").select_own(&packages), "none() | package(=a)");
        assert_eq!(change("docs/a.md").select_own(&packages), "none()");
    }

    #[test]
    fn the_runner_and_unknown_files_affect_everything() {
        for path in ["Cargo.lock", "xtask/src/main.rs", "harness/releases/last.txt", "new/file"] {
            assert_eq!(select(path), None, "{path}");
            assert!(change(path).affects(&[Files::RustAndSql, Files::Pages]), "{path}");
        }
    }

    #[test]
    fn a_step_is_affected_by_all_but_the_files_that_it_ignores() {
        assert!(!change("crates/sinks/a/src/lib.rs").affects(&[Files::RelayCrates]));
        assert!(change("crates/engine/core/src/lib.rs").affects(&[Files::RelayCrates]));
    }
}
