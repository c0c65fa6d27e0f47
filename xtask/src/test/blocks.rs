//! Runs the commands and checks the configurations that the pages show, so that they stay true.
//!
//! Invariant: a page runs in an empty folder of its own, with the binary built from this tree first
//! on the search path, and has to end by itself. One that speaks of `DATABASE_URL` finds a fresh
//! database there, of each version in turn, and `psql` on the search path.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use postrider_servers::postgres::{Options, Version};

use super::outcome::{Outcome, build_test_binaries};
use super::sql_pages;
use super::tally::Tally;
use crate::process;
use crate::workspace::{TextFile, Workspace};

/// Commands.
const SHELL: &str = "```sh run";
/// Begins a configuration file, a part of one, or other TOML.
const TOML: &str = "```toml";
/// What a part of a configuration gets if it lacks the source, or a sink.
const FILLERS: [(&str, &str); 2] =
    [("[source]", "kind = 'sqlite'\nurl = 'app.db'"), ("[[sink]]", "kind = 'jsonl'\npath = '-'")];
const CLOSE: &str = "```";
/// The variable for pages that need a PostgreSQL database.
const DATABASE: &str = "DATABASE_URL";
/// A page's commands are quick; one that hangs must not hang the whole run.
const MOST_SECONDS: &str = "120";

/// Runs every page that has such blocks.
pub(super) fn run(workspace: &Workspace) -> Result<Outcome> {
    let mut output = String::new();
    let tally = run_pages(workspace, &workspace.read_current_files()?, &mut output)?;
    Ok(if tally.failed == 0 { Outcome::Passed(tally) } else { Outcome::Failed(tally, output) })
}

/// Runs the pages among `files`, and checks the configuration files. Failures go to `output`.
pub(super) fn run_pages(
    workspace: &Workspace,
    files: &[TextFile],
    output: &mut String,
) -> Result<Tally> {
    let target = build_test_binaries(workspace)?;
    let mut tally = sql_pages::run(files, &target, output)?;
    let scripts = files.iter().filter_map(|file| Some((file.path.as_str(), build_script(file)?)));
    let (on_database, plain): (Vec<_>, Vec<_>) =
        scripts.partition(|(_, script)| script.contains(&format!("${DATABASE}")));
    let mut ran = Vec::new();
    for (path, script) in &plain {
        ran.push(run_page(path, script, &[&target], &workspace.environment)?);
    }
    for version in Version::ALL {
        let server = Options::new(version).launch().context("start PostgreSQL")?;
        let psql = version.find_programs().context("find psql")?;
        for (path, script) in &on_database {
            let database = server.create_database().context("make a database")?;
            let environment = [(DATABASE, database.url())];
            let name = format!("{path} on PostgreSQL {}", version.major());
            ran.push(run_page(&name, script, &[&target, &psql], &environment)?);
        }
    }
    for shown in ran {
        match shown {
            None => tally.passed += 1,
            Some(shown) => {
                tally.failed += 1;
                output.push_str(&shown);
            }
        }
    }
    Ok(tally)
}

/// A page's blocks as one script that stops at the first failure and names its line.
fn build_script(page: &TextFile) -> Option<String> {
    let mut script = String::new();
    let mut add = |at: usize, commands: Option<String>| {
        let place = format!("{}:{}", page.path, at + 1);
        let trap = format!("trap 'echo \"{place}: a command failed\" >&2' ERR\n");
        script.extend(commands.map(|commands| trap + &commands));
    };
    if page.path.ends_with("/postrider.toml") {
        add(0, check_configuration(&page.text));
    } else if page.path.ends_with(".md") {
        let mut lines = page.text.lines().map(str::trim_end).enumerate();
        while let Some((at, open)) =
            lines.find(|(_, line)| *line == SHELL || line.starts_with(TOML))
        {
            let block = lines.by_ref().take_while(|(_, line)| *line != CLOSE);
            let block: String = block.map(|(_, line)| format!("{line}\n")).collect();
            add(at, if open == SHELL { Some(block) } else { check_configuration(&block) });
        }
    }
    (!script.is_empty()).then(|| format!("set -euo pipefail\n{script}"))
}

/// Returns the commands that check some TOML, if it describes a source or a sink.
fn check_configuration(toml: &str) -> Option<String> {
    if !toml.contains("\nkind ") {
        return None;
    }
    let lacking = FILLERS.iter().filter(|(table, _)| !toml.contains(table));
    let mut text = toml.to_owned();
    if !toml.contains("[[route]]") {
        text.extend(lacking.map(|(table, keys)| format!("{table}\n{keys}\n")));
    }
    let check = "postrider config check --skip-references page.toml";
    Some(format!("cat > page.toml <<'END OF PAGE'\n{text}END OF PAGE\n{check}\n"))
}

/// Runs a script in a folder of its own; its output, if it failed.
fn run_page(
    path: &str,
    script: &str,
    programs: &[&Path],
    environment: &[(&'static str, String)],
) -> Result<Option<String>> {
    let folder = tempfile::tempdir().context("make a temporary folder")?;
    let mut search: Vec<_> = programs.iter().map(|folder| (*folder).to_owned()).collect();
    search.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    let mut command = Command::new("timeout");
    command
        .args(["--kill-after", "5", MOST_SECONDS, "bash", "-c", script])
        .current_dir(&folder)
        .env("PATH", std::env::join_paths(search).context("put the search path together")?)
        .env("HOME", folder.path())
        .env("NO_COLOR", "1")
        .envs(environment.iter().map(|(name, value)| (name, value)));
    let finished = process::run(path, &mut command)?;
    let shown = || format!("{path}: {}\n{}", finished.status, finished.output);
    Ok((!finished.status.success()).then(shown))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(text: &str) -> TextFile {
        TextFile { path: "docs/a.md".to_owned(), text: text.to_owned() }
    }

    #[test]
    fn only_marked_blocks_are_run_and_all_of_a_page_in_one_folder() {
        let text = "```sh\nfalse\n```\n```sh run\necho 1 > a\n```\n```sh run\ntest -f a\n```\n";
        let script = build_script(&page(text)).expect("there are two blocks");
        let none = run_page("docs/a.md", &script, &[Path::new("/")], &[]).expect("bash runs");
        assert_eq!(none, None);
        assert!(!script.contains("false"));
        assert!(super::build_script(&page("```sh\ntrue\n```\n")).is_none());
    }

    #[test]
    fn a_configuration_is_checked_as_it_stands() {
        let text = "```toml config\n[source]\nkind = \"$HOME\"\n```\n";
        let script = build_script(&page(text)).expect("there is a block");
        let folder = tempfile::tempdir().expect("a temporary folder");
        let program = folder.path().join("postrider");
        std::fs::write(&program, "#!/bin/sh\ngrep -q 'kind = \"$HOME\"' \"$4\"\n").expect("writes");
        let mut executable = Command::new("chmod");
        assert!(executable.arg("+x").arg(&program).status().is_ok_and(|status| status.success()));
        let programs = [folder.path()];
        let none = run_page("docs/a.md", &script, &programs, &[]).expect("bash runs");
        assert_eq!(none, None);
        let shown = run_page("docs/a.md", &script.replace("kind", "sort"), &programs, &[]);
        assert!(shown.expect("bash runs").is_some());
    }

    #[test]
    fn a_command_that_fails_is_reported_with_its_place() {
        let text = "# A\n```sh run\ntrue\n```\n\n```sh run\nls no-such-file\necho on\n```\n";
        let script = build_script(&page(text)).expect("there are two blocks");
        let shown = run_page("docs/a.md", &script, &[Path::new("/")], &[]).expect("bash runs");
        let shown = shown.expect("it failed");
        assert!(shown.contains("docs/a.md:6: a command failed"), "{shown}");
        assert!(!shown.contains("on\n"), "{shown}");
    }
}
