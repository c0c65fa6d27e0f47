//! Runs the SQL that the pages on PostgreSQL show, on every version that tests run against.
//!
//! Invariant: a page runs in a fresh database of a server of its own, initialised by the binary,
//! and a block of text behind a block of SQL is all that this SQL prints.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use postrider_servers::postgres::{Options, Server, Version};

use super::tally::Tally;
use crate::process;
use crate::workspace::TextFile;

/// The pages on PostgreSQL's outbox, by the start of their path in the manual.
const OUTBOX: [&str; 2] = ["stores/postgres", "appendix/postgres"];
/// The sample that reads an outbox without a relay.
const SQL_FEEDS: &str = "samples/postgres-sql-feeds/README.md";
/// The page on the write-ahead log, whose outbox is initialised for it.
const WAL: &str = "docs/stores/postgres-wal.md";
/// Pages on the changes of tables. They create their tables after `init`, so none is published.
const CHANGES: &str = "docs/changes/";
/// What stands before a statement that has to fail, before its SQLSTATE.
const FAILS: &str = "-- fails: ";
/// What the script prints before each block of SQL, to separate their outputs.
const NEXT_BLOCK: &str = "NEXT_BLOCK_OF_SQL";

/// A page's SQL, and what it prints.
#[derive(Debug, PartialEq)]
struct SqlExample {
    script: String,
    /// The output of each block of SQL; empty if the page shows none.
    outputs: Vec<String>,
}

/// Runs every page with SQL for PostgreSQL; what failed is added to `shown`.
pub(super) fn run(pages: &[TextFile], programs: &Path, shown: &mut String) -> Result<Tally> {
    let mut tally = Tally::default();
    let pages: Vec<_> = pages
        .iter()
        .filter(|page| page.path.ends_with(".md"))
        .filter(|page| is_about_postgres(&page.path))
        .filter_map(|page| Some((page.path.as_str(), parse_example(&page.text)?)))
        .collect();
    for version in Version::ALL {
        let server = Options::new(version).launch().context("start PostgreSQL")?;
        for (path, page) in &pages {
            match run_page(&server, path, page, programs)? {
                None => tally.passed += 1,
                Some(failure) => {
                    tally.failed += 1;
                    shown.push_str(&failure);
                }
            }
        }
    }
    Ok(tally)
}

/// Returns whether the SQL on this page is for PostgreSQL, and has to run.
fn is_about_postgres(path: &str) -> bool {
    let is_outbox = OUTBOX.iter().any(|start| path.starts_with(&format!("docs/{start}")));
    is_outbox || path == SQL_FEEDS || path.starts_with(CHANGES)
}

/// The page's blocks of SQL, each in the line in which it stands there, and those of text behind.
fn parse_example(page: &str) -> Option<SqlExample> {
    let mut found = SqlExample { script: String::new(), outputs: Vec::new() };
    let mut lines = 0;
    let mut open: Option<&str> = None;
    let mut before = "";
    let mut expected: Option<&str> = None;
    for (at, line) in page.lines().enumerate() {
        let mut code = None;
        match (open, line.trim_end().strip_prefix("```")) {
            (None, Some("sql")) => {
                open = Some("sql");
                found.outputs.push(String::new());
                code = Some(format!("\\qecho {NEXT_BLOCK}\n"));
            }
            (None, Some(tag)) => open = Some(tag),
            (Some(tag), Some("")) => (before, open) = (tag, None),
            (Some("sql"), _) => code = Some(translate_line(line, &mut expected)),
            (Some("text"), _) if before == "sql" => {
                let output = found.outputs.last_mut()?;
                output.push_str(line);
                output.push('\n');
            }
            _ => {}
        }
        if let Some(code) = code {
            let padding = at.saturating_sub(lines);
            found.script.push_str(&"\n".repeat(padding));
            lines += padding + code.lines().count();
            found.script.push_str(&code);
        }
    }
    (!found.script.is_empty()).then_some(found)
}

/// Returns the input of `psql` for one line of SQL. `expected` holds the SQLSTATE with which the
/// current statement has to fail.
fn translate_line<'a>(line: &'a str, expected: &mut Option<&'a str>) -> String {
    match line.strip_prefix(FAILS) {
        Some(code) => {
            *expected = Some(code.trim());
            "\\set ON_ERROR_STOP 0\n".to_owned()
        }
        None if line.ends_with(';') && expected.is_some() => {
            let code = expected.take().unwrap_or_default();
            format!(
                "{line}\n\\set ON_ERROR_STOP 1\nSELECT 1 / (:'SQLSTATE' = '{code}')\
                 ::integer \\g /dev/null\n"
            )
        }
        None => format!("{line}\n"),
    }
}

/// Returns whether each block whose output the page shows has printed that output.
fn has_shown_outputs(printed: &str, page: &SqlExample) -> bool {
    let blocks: Vec<_> = printed.split(NEXT_BLOCK).skip(1).collect();
    let mut pairs = blocks.iter().zip(&page.outputs);
    blocks.len() == page.outputs.len()
        && pairs.all(|(block, shown)| shown.is_empty() || list_lines(block) == list_lines(shown))
}

/// Lists the lines without the spaces and empty lines that `psql` adds behind its output.
fn list_lines(text: &str) -> Vec<&str> {
    text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect()
}

/// Runs a page; what was wrong, if anything was.
fn run_page(
    server: &Server,
    path: &str,
    page: &SqlExample,
    programs: &Path,
) -> Result<Option<String>> {
    let database = server.create_database().context("make a database")?;
    let folder = tempfile::tempdir().context("make a temporary folder")?;
    let file = |name: &str, text: &str| {
        let file = folder.path().join(name);
        std::fs::write(&file, text).with_context(|| format!("write {name}"))?;
        anyhow::Ok(file)
    };
    let keys = match path {
        _ if path.starts_with(WAL) => "kind = 'postgres-wal'",
        _ if path.starts_with(CHANGES) => "kind = 'postgres-changes'\ntable = [{ name = '*.*' }]",
        _ => "kind = 'postgres-feed'",
    };
    let source = format!("[source]\nurl = \"{}\"\n{keys}\n", database.url());
    let mut init = Command::new(programs.join("postrider"));
    let config = file("postrider.toml", &source)?;
    let initialised = process::run(path, init.arg("--config").arg(config).arg("init"))?;
    if !initialised.status.success() {
        return Ok(Some(format!("{path}: postrider init\n{}", initialised.output)));
    }
    let version = server.version();
    let script = file("page.sql", &page.script)?;
    let printed = folder.path().join("printed");
    let mut psql = Command::new(version.find_program("psql").context("find psql")?);
    psql.args(["--no-psqlrc", "--quiet"])
        .args(["-v", "ON_ERROR_STOP=1", "-d", &database.url(), "-f"])
        .arg(script)
        .arg("-o")
        .arg(&printed);
    let ran = process::run(path, &mut psql)?;
    let printed = std::fs::read_to_string(printed).unwrap_or_default();
    if ran.status.success() && has_shown_outputs(&printed, page) {
        return Ok(None);
    }
    Ok(Some(format!(
        "{path} on PostgreSQL {}: {}\n{}\nit printed:\n{printed}\nthe page shows:\n{}\n",
        version.major(),
        ran.status,
        ran.output,
        page.outputs.concat()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# A\n```sql\nSELECT 1;\n```\n\n```text\n\
        \x20?column?\n----------\n        1\n(1 row)\n```\n\
        ```text\nno\n```\n\
        ```sh\nfalse\n```\n\n```sql\n-- fails: 22012\nSELECT 1\n / 0;\nSELECT 2;\n```\n";

    #[test]
    fn sql_keeps_its_lines_and_only_the_text_right_behind_it_is_its_output() {
        let found = parse_example(PAGE).expect("there is SQL");
        let lines: Vec<_> = found.script.lines().collect();
        assert_eq!(lines[2], "SELECT 1;");
        assert_eq!(lines[19], "\\set ON_ERROR_STOP 0");
        assert_eq!(lines[21], " / 0;");
        assert!(lines[23].contains("'22012'"), "{lines:?}");
        assert_eq!(found.outputs, [" ?column?\n----------\n        1\n(1 row)\n", ""]);
        assert_eq!(parse_example("# B\n```sh\ntrue\n```\n"), None);
    }

    #[test]
    fn a_page_whose_output_or_error_is_another_one_fails() {
        let server = Options::new(Version::V15).launch().expect("a server");
        let programs = tempfile::tempdir().expect("a folder");
        let postrider = programs.path().join("postrider");
        std::os::unix::fs::symlink("/bin/true", &postrider).expect("a program");
        let run = |text: &str| {
            let page = parse_example(text).expect("there is SQL");
            run_page(&server, "docs/a.md", &page, programs.path()).expect("psql runs")
        };
        assert_eq!(run(PAGE), None, "the page need not show the output of its last block");
        let longer = PAGE.replace("SELECT 1;", "SELECT 1; SELECT 3;");
        assert!(run(&longer).is_some_and(|shown| shown.contains("it printed")), "3 is not shown");
        assert!(run(&PAGE.replace("22012", "22013")).is_some(), "another error");
        assert!(run(&PAGE.replace(" / 0", " / 1")).is_some(), "no error");
        assert!(run(&PAGE.replace(" 1\n(", " 3\n(")).is_some(), "another output");
    }
}
