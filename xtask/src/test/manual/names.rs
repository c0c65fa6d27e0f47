//! The names on the reference pages, and the cargo features of the crates that users build.
//!
//! Tests keep those pages equal to the code, so a name that leaves the code leaves its page too.

use std::collections::BTreeSet;
use std::fmt;

use crate::workspace::TextFile;

const REFERENCE: &str = "docs/reference/";
const MANIFESTS: [&str; 3] =
    ["crates/cli/Cargo.toml", "crates/client/app/Cargo.toml", "crates/postrider/Cargo.toml"];

/// A name with the names around it, such as `["nats", "encoding", "plain"]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    /// What kind of name it is, for people.
    pub kind: &'static str,
    pub path: Vec<String>,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} `{}`", self.kind, self.path.join("` > `"))
    }
}

pub(super) fn list(files: &[TextFile]) -> BTreeSet<Name> {
    let mut names = BTreeSet::new();
    for TextFile { path, text } in files {
        let (kind, paths) = match path.strip_prefix(REFERENCE) {
            Some("configuration.md") => ("setting", list_settings(text)),
            Some("commands.md") => ("command", list_in_sections(text, find_flag)),
            Some("sql-functions.md") => ("SQL function", list_in_sections(text, find_parameter)),
            Some("error-codes.md") => ("code", list_rows(text, None)),
            Some("log-events.md") => ("log event", list_rows(text, Some(2))),
            Some("metrics.md") => ("metric", list_rows(text, Some(1))),
            _ if MANIFESTS.contains(&path.as_str()) => ("feature", list_features(text)),
            _ => continue,
        };
        let own = |path: Vec<&str>| path.into_iter().map(str::to_owned).collect();
        names.extend(paths.into_iter().map(|path| Name { kind, path: own(path) }));
    }
    names
}

fn list_quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the name that begins a row of a table, and the row's cells.
fn parse_row(line: &str) -> Option<(&str, Vec<&str>)> {
    let name = line.strip_prefix("| `")?.split('`').next()?;
    Some((name, line.split('|').skip(1).collect()))
}

/// Lists each row's name, and with it each word in the column of its fields or labels.
fn list_rows(page: &str, column: Option<usize>) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    for (name, cells) in page.lines().filter_map(parse_row) {
        let words = column.and_then(|at| cells.get(at)).unwrap_or(&"").split([',', ' ', '`']);
        paths.push(vec![name]);
        paths.extend(words.filter(|word| !word.is_empty()).map(|word| vec![name, word]));
    }
    paths
}

/// Lists the keys of each generated table, and their choices. A row with a link stands for a table
/// of shared keys.
fn list_settings(page: &str) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    for part in page.split("<!-- keys: ").skip(1) {
        let (table, rest) = part.split_once(" -->").unwrap_or_default();
        for row in rest.trim_start().lines().take_while(|line| line.starts_with('|')) {
            let shared = row.strip_prefix("| [").and_then(|link| link.split(']').next());
            paths.extend(shared.map(|keys| vec![table, keys]));
            let Some((key, cells)) = parse_row(row) else { continue };
            paths.push(vec![table, key]);
            let choices = list_quoted(cells.get(2).unwrap_or(&""));
            paths.extend(choices.map(|choice| vec![table, key, choice.trim_matches('"')]));
        }
    }
    paths
}

/// Lists the names in each heading, and what `find` finds in the blocks of code below it.
fn list_in_sections(page: &str, find: fn(&str) -> Vec<&str>) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    let mut section = "";
    for (at, part) in page.split("```").enumerate() {
        if at % 2 == 1 {
            paths.extend(find(part).into_iter().map(|name| vec![section, name]));
            continue;
        }
        for heading in part.lines().filter(|line| line.starts_with('#')) {
            section = list_quoted(heading).next().unwrap_or("");
            paths.extend(list_quoted(heading).map(|name| vec![name]));
        }
    }
    paths
}

/// Finds the flags that begin the lines of a help text.
fn find_flag(help: &str) -> Vec<&str> {
    let lines = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    lines.flat_map(|line| line.split([' ', ',']).filter(|word| word.starts_with('-'))).collect()
}

/// Finds the first word of each item in the brackets of a signature.
fn find_parameter(signature: &str) -> Vec<&str> {
    let lists = signature.split('(').skip(1).filter_map(|rest| rest.split(')').next());
    let items = lists.flat_map(|list| list.split(','));
    let words = items.filter_map(|item| item.split_whitespace().next());
    words.filter(|word| word.starts_with(|first: char| first.is_ascii_lowercase())).collect()
}

fn list_features(manifest: &str) -> Vec<Vec<&str>> {
    let package = manifest.split('"').nth(1).unwrap_or_default();
    let lines = manifest.lines().skip_while(|line| *line != "[features]").skip(1);
    let lines = lines.take_while(|line| !line.starts_with('['));
    lines.filter_map(|line| Some(vec![package, line.split_once(" = [")?.0])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_paths(path: &str, text: &str) -> Vec<String> {
        let names = list(&[TextFile { path: path.to_owned(), text: text.to_owned() }]);
        names.iter().map(|name| name.path.join(" ")).collect()
    }

    #[test]
    fn a_setting_belongs_to_its_table_and_a_choice_to_its_setting() {
        let page = "<!-- keys: nats -->\n| key | default | values |\n|---|\n\
            | `names` | `\"a\"` | `\"a\"`, `\"b\"` | Not `c`. |\n| [TLS keys](#tls) | |\n\n| `d` |";
        let paths = list_paths("docs/reference/configuration.md", page);
        assert_eq!(paths, ["nats TLS keys", "nats names", "nats names a", "nats names b"]);
    }

    #[test]
    fn flags_and_parameters_belong_to_their_headings() {
        let page = "## `run`\n```text\n  -q, --quiet\n          As --json does\n      --once\n```";
        let paths = list_paths("docs/reference/commands.md", page);
        assert_eq!(paths, ["run", "run --once", "run --quiet", "run -q"]);
        let page = "### `a`, `b`\n\n```\na(key text,\n  id uuid DEFAULT NULL) RETURNS uuid\n```\n";
        assert_eq!(
            list_paths("docs/reference/sql-functions.md", page),
            ["a", "a id", "a key", "b"]
        );
    }

    #[test]
    fn labels_and_features_are_names_too() {
        let page = "| metric | labels |\n| `lag` | sink, partition | how late |";
        let paths = list_paths("docs/reference/metrics.md", page);
        assert_eq!(paths, ["lag", "lag partition", "lag sink"]);
        let manifest = "name = \"a\"\n[features]\n# No.\nb = [\"c\"]\n[dependencies]\nd = [1]\n";
        assert_eq!(list_paths(MANIFESTS[0], manifest), ["a b"]);
    }
}
