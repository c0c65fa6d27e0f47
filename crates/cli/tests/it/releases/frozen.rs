//! The lists in `releases/`: writing them, and comparing them with what is observed.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::build::{ROOT, find_freeze_folder, list_names};

pub(super) type Lines = BTreeSet<String>;

const RESTORE: &str = "A released interface must keep working. Bring it back, if need be as a \
    deprecated alias. Never edit the frozen files; releases/README.md has the one exception.";

/// A folder of `releases/`.
pub(super) struct Release {
    pub(super) name: String,
    pub(super) folder: PathBuf,
}

impl Release {
    pub(super) fn list_all() -> Vec<Self> {
        let all = Path::new(ROOT).join("releases");
        let names = list_names(&all).into_iter();
        let found = names.map(|name| Self { folder: all.join(&name), name });
        let found: Vec<_> =
            found.filter(|release| release.folder.join("release.txt").exists()).collect();
        assert!(!found.is_empty(), "releases/ has no release");
        found
    }

    pub(super) fn read(&self, file: &str) -> String {
        let text = std::fs::read_to_string(self.folder.join(file));
        text.unwrap_or_else(|error| panic!("read releases/{}/{file}: {error}", self.name))
    }

    /// Returns the lines of a list that begin with `scope`, without it.
    fn read_list(&self, list: &str, scope: &str) -> Lines {
        select(&self.read(&format!("{list}.txt")), scope)
    }

    fn read_exceptions(&self, list: &str, scope: &str) -> Lines {
        let text = std::fs::read_to_string(self.folder.join("exceptions.txt"));
        select(&text.unwrap_or_default(), &format!("{list}: {scope}"))
    }

    /// Reports the lines that are broken without an exception, and exceptions that are not needed.
    pub(super) fn judge(&self, list: &str, scope: &str, broken: &Lines) -> String {
        let excepted = self.read_exceptions(list, scope);
        let name = &self.name;
        let mut report = String::new();
        for line in broken.difference(&excepted) {
            let _ = writeln!(report, "release {name} is broken: {list}: {scope}{line}");
        }
        for line in excepted.difference(broken) {
            let _ = writeln!(
                report,
                "remove a needless line from releases/{name}/exceptions.txt: {list}: {scope}{line}"
            );
        }
        report
    }
}

fn select(text: &str, prefix: &str) -> Lines {
    text.lines().filter_map(|line| line.strip_prefix(prefix)).map(str::to_owned).collect()
}

/// Appends to a file of the release that is being frozen. Several tests may share a list.
pub(super) fn write(folder: &Path, file: &str, text: &str) {
    let path = folder.join(file);
    std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
    let mut file = OpenOptions::new().create(true).append(true).open(path).expect("opened");
    file.write_all(text.as_bytes()).expect("written");
}

/// Freezes the observed lines, or reports the frozen ones that are neither observed nor kept in
/// another way. `scope` begins each line in the file.
pub(super) fn compare(
    list: &str,
    scope: &str,
    observed: &Lines,
    is_kept: impl Fn(&str) -> bool,
) -> String {
    if let Some(folder) = find_freeze_folder() {
        let lines = observed.iter().map(|line| format!("{scope}{line}\n"));
        write(&folder, &format!("{list}.txt"), &Vec::from_iter(lines).concat());
        return String::new();
    }
    let judge = |release: &Release| {
        let mut broken = release.read_list(list, scope);
        broken.retain(|line| !observed.contains(line) && !is_kept(line));
        release.judge(list, scope, &broken)
    };
    Release::list_all().iter().map(judge).collect()
}

/// Returns whether every line that a release promises has been observed.
pub(super) fn is_complete(list: &str, scope: &str, observed: &Lines) -> bool {
    Release::list_all().iter().all(|release| {
        (&release.read_list(list, scope) - &release.read_exceptions(list, scope))
            .is_subset(observed)
    })
}

#[track_caller]
pub(super) fn assert_kept(report: &str) {
    assert!(report.is_empty(), "\n{report}\n{RESTORE}");
}

/// Adds the path of every field below `path`, and the type of each value that is not null.
pub(super) fn add_fields(lines: &mut Lines, path: &str, value: &Value) {
    lines.insert(path.to_owned());
    let kind = match value {
        Value::Null => return,
        Value::Array(items) => {
            // Whether a list has warnings or advice depends on the machine.
            for item in items.iter().filter(|item| !item.is_string()) {
                add_fields(lines, &format!("{path}[]"), item);
            }
            "list"
        }
        Value::Object(fields) => {
            let add = |(name, field)| add_fields(lines, &format!("{path}.{name}"), field);
            return fields.iter().for_each(add);
        }
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    lines.insert(format!("{path} is a {kind}"));
}

/// Drops the lines that a longer line implies, so that each field is frozen once.
pub(super) fn drop_implied(lines: &Lines) -> Lines {
    let is_implied = |line: &String| {
        let mut longer = lines.range::<String, _>(line..).map_while(|next| next.strip_prefix(line));
        longer.any(|rest| rest.starts_with([' ', '.', '[', '{']))
    };
    lines.iter().filter(|line| !is_implied(line)).cloned().collect()
}

#[test]
#[ignore = "needs: releases"]
fn a_broken_line_needs_an_exception_and_an_exception_needs_a_broken_line() {
    let home = crate::harness::Home::new();
    home.write("exceptions.txt", "# A case.\nflags: a\nflags: b\nmetrics: c\n");
    let release = Release { name: "r".to_owned(), folder: home.path("") };
    assert_eq!(
        release.judge("flags", "", &["a", "c"].map(str::to_owned).into()),
        "release r is broken: flags: c\n\
         remove a needless line from releases/r/exceptions.txt: flags: b\n"
    );
}
