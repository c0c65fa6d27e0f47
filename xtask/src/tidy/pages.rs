//! Pages are in the table of contents, and point at files that exist. Code names pages that exist.
//!
//! Invariant: a file that is moved or renamed takes every page with it, or the check fails.

use std::path::Path;

use super::finding::Finding;
use crate::workspace::{TextFile, strip_layer};

/// The book's table of contents.
pub(super) const CONTENTS: &str = "docs/SUMMARY.md";

/// Checks that every page in `docs/` is in the table of contents.
pub(super) fn check_contents(files: &[TextFile]) -> Vec<Finding> {
    let contents = files.iter().filter(|file| file.path == CONTENTS);
    let listed: Vec<&str> = contents.flat_map(|file| find_links(&file.text)).collect();
    let missing = files.iter().filter(|file| {
        let page = file.path.strip_prefix("docs/").filter(|path| path.ends_with(".md"));
        file.path != CONTENTS && page.is_some_and(|page| !listed.contains(&page))
    });
    let remedy = format!("add it to {CONTENTS}");
    missing.map(|page| Finding::new(&page.path, 1, "contents", &remedy)).collect()
}

/// Every relative link and every path of a Rust file in a page leads somewhere.
pub(super) fn check_links(files: &[TextFile]) -> Vec<Finding> {
    let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
    let short: Vec<String> = paths.iter().map(|path| shorten_path(path)).collect();
    let mut findings = Vec::new();
    for page in files.iter().filter(|file| file.path.ends_with(".md")) {
        for (at, line) in page.text.lines().enumerate() {
            for link in find_links(line).filter(|link| !is_link_valid(page, link, &paths)) {
                let remedy = format!("{link} is no file of this repository");
                findings.push(Finding::new(&page.path, at + 1, "link", remedy));
            }
            for code in
                find_code_paths(line).filter(|code| !short.iter().any(|p| is_same_path(code, p)))
            {
                let remedy = format!("{code} is no file; name the one that holds it now");
                findings.push(Finding::new(&page.path, at + 1, "path", remedy));
            }
        }
    }
    findings
}

/// Checks that each page or folder of the manual that a message, comment or alert names exists.
pub(super) fn check_page_paths(files: &[TextFile]) -> Vec<Finding> {
    let exists = |path: &&str| files.iter().any(|file| Path::new(&file.path).starts_with(path));
    let mut findings = Vec::new();
    for file in files {
        // Unit tests invent pages.
        let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (at, line) in code.lines().enumerate() {
            for path in find_page_paths(line).filter(|path| !exists(path)) {
                let remedy = format!("{path} does not exist; name the page that has the topic now");
                findings.push(Finding::new(&file.path, at + 1, "page", remedy));
            }
        }
    }
    findings
}

/// Returns the paths that begin with `docs/`, except those with a `{placeholder}`.
fn find_page_paths(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| !c.is_alphanumeric() && !"/.-_{".contains(c));
    let paths = words.filter(|word| word.starts_with("docs/") && !word.contains('{'));
    paths.map(|path| path.trim_end_matches('.')).filter(|path| !path.ends_with(".png"))
}

/// The relative targets of `[text](target)`, except PNG images: tidy sees only text files.
pub(super) fn find_links(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| {
        let target = rest.split([')', '#', ' ']).next()?;
        let is_relative = !target.is_empty() && !target.contains("://");
        (is_relative && !target.ends_with(".png")).then_some(target)
    })
}

fn is_link_valid(page: &TextFile, link: &str, paths: &[&str]) -> bool {
    let mut folder: Vec<&str> = page.path.split('/').collect();
    folder.pop();
    for part in link.split('/') {
        match part {
            "." | "" => {}
            ".." => drop(folder.pop()),
            name => folder.push(name),
        }
    }
    let target = folder.join("/");
    let below = format!("{target}/");
    paths.iter().any(|path| *path == target || path.starts_with(&below))
}

/// Texts such as `relay/lanes.rs` in backticks.
fn find_code_paths(line: &str) -> impl Iterator<Item = &str> {
    let quoted = line.split('`').skip(1).step_by(2);
    quoted.filter(|text| {
        text.ends_with(".rs") && text.contains('/') && !text.contains([' ', '<', '{', '…'])
    })
}

/// As pages write it: without `crates/`, the layer and `src/`.
fn shorten_path(path: &str) -> String {
    strip_layer(path).replace("/src/", "/")
}

/// Whether a page's path is this one; `*` stands for one folder.
fn is_same_path(code: &str, short: &str) -> bool {
    let code = shorten_path(code);
    let mut parts = short.split('/');
    code.split('/').all(|part| parts.next().is_some_and(|other| part == "*" || part == other))
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    fn list_findings(text: &str) -> Vec<String> {
        let files = [
            sample("docs/a.md", text),
            sample("README.md", ""),
            sample("crates/relay/src/lanes.rs", ""),
            sample("crates/stores/sqlite/src/feed.rs", ""),
        ];
        check_links(&files).into_iter().map(|finding| finding.remedy).collect()
    }

    #[test]
    fn a_page_that_is_not_in_the_table_of_contents_is_found() {
        let files =
            [sample(CONTENTS, "- [A](a.md)"), sample("docs/a.md", ""), sample("docs/b/a.md", "")];
        let paths: Vec<_> = check_contents(&files).into_iter().map(|it| it.path).collect();
        assert_eq!(paths, ["docs/b/a.md"]);
    }

    #[test]
    fn a_message_that_names_a_missing_page_is_found() {
        let code = "see docs/a/b.md. Or docs/a, docs/a/b.md#c, docs/{page}.md, /dbs/docs/1\n\
                    (see docs/a.md)\n`docs/a/b`";
        let found = check_page_paths(&[sample("docs/a/b.md", ""), sample("a.rs", code)]);
        assert_eq!(Vec::from_iter(found.iter().map(|finding| finding.line)), [2, 3]);
    }

    #[test]
    fn a_link_to_no_file_is_found() {
        assert!(
            list_findings("[a](../README.md#top) [b](a.md) [c](https://example.org/x) [d](#x)")
                .is_empty()
        );
        assert!(list_findings("[e](../crates/relay)").is_empty());
        assert_eq!(list_findings("[f](README.md) and [g](../docs/b.md)").len(), 2);
    }

    #[test]
    fn a_path_of_a_file_that_was_renamed_is_found() {
        assert!(
            list_findings("`relay/lanes.rs`, `crates/relay/src/lanes.rs`, `stores/*/feed.rs`")
                .is_empty()
        );
        assert!(list_findings("`lanes.rs`, relay/no.rs, `stores/<name>/feed.rs`").is_empty());
        assert_eq!(list_findings("`relay/lane.rs` and `sinks/*/feed.rs`").len(), 2);
    }
}
