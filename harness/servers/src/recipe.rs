//! Runs a sample's README as its reader would, and compares what it prints with the page.
//!
//! Invariant: the blocks tagged `sh recipe` run in turn, in one shell and an empty folder. Each
//! must succeed, and print the `text` block that follows it, or nothing if none follows.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::folder::{Folder, Medium};
use crate::pages;
use crate::relay::remove_settings;

/// Stands for any text within a line. Alone on a line, it stands for any number of lines.
const GAP: &str = "…";
/// A recipe takes seconds, but waits in a loop for a process that may have failed.
const MOST_SECONDS: &str = "180";
/// Stops at the first failure, and leaves no background process behind.
const PRELUDE: &str = "set -euo pipefail
shopt -s expand_aliases
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
";

/// A page that is ready to run. The test supplies what the page lists under "What you need".
pub struct Recipe {
    page: String,
    script: String,
    shell: Command,
}

impl Recipe {
    /// Prepares the page with this path in the repository.
    pub fn new(page: &str) -> Self {
        let mut shell = Command::new("timeout");
        shell.args(["--kill-after", "5", MOST_SECONDS, "bash", "-c"]);
        remove_settings(&mut shell);
        Self { page: page.to_owned(), script: PRELUDE.to_owned(), shell }
    }

    /// Sets a variable that the page asks its reader to export.
    pub fn variable(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.shell.env(name, value);
        self
    }

    /// Makes the command `name` run this program.
    pub fn program(self, name: &str, path: impl AsRef<Path>) -> Self {
        self.definition(&format!("alias {name}=\"'{}'\"", path.as_ref().display()))
    }

    /// Adds a line of shell that runs before the page's first block.
    pub fn definition(mut self, line: &str) -> Self {
        self.script.push_str(line);
        self.script.push('\n');
        self
    }

    /// Runs the page, and panics if a block fails or prints something else than the page shows.
    pub fn assert_output(mut self) {
        let text = fs::read_to_string(pages::locate(&self.page)).expect("the page exists");
        let steps = parse_steps(&text);
        assert!(!steps.is_empty(), "{} has no block tagged `sh recipe`", self.page);
        let home = Folder::create("recipe", Medium::Disk).expect("a temporary folder");
        let folder = home.path().join("reader");
        fs::create_dir(&folder).expect("the temporary folder is writable");
        for (number, step) in steps.iter().enumerate() {
            self.script.push_str(&format!("exec >\"$HOME/{number}\" 2>&1\n{}", step.commands));
        }
        self.shell.arg(&self.script).current_dir(folder).env("HOME", home.path());
        let status = self.shell.stdin(Stdio::null()).status().expect("bash starts");

        let read = |number: usize| fs::read_to_string(home.path().join(number.to_string())).ok();
        let outputs: Vec<String> = (0..steps.len()).map_while(read).collect();
        let page = &self.page;
        for (number, (Step { commands, shown }, printed)) in steps.iter().zip(&outputs).enumerate()
        {
            let has_failed = !status.success() && number + 1 == outputs.len();
            assert!(!has_failed, "{page}: {status} in\n{commands}\nwhich printed\n{printed}");
            assert!(
                is_match(&split_lines(shown), &split_lines(printed)),
                "{page} shows\n{shown}\nafter\n{commands}\nwhich printed\n{printed}"
            );
        }
        assert_eq!(outputs.len(), steps.len(), "{page}: the shell ended early, with {status}");
    }
}

/// A block of commands, and the output that the page shows for it.
#[derive(Debug, PartialEq)]
struct Step<'a> {
    commands: &'a str,
    shown: &'a str,
}

fn parse_steps(page: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        if let Some(commands) = block.strip_prefix("sh recipe\n") {
            steps.push(Step { commands, shown: "" });
        } else if let Some(shown) = block.strip_prefix("text\n") {
            steps.last_mut().expect("an output follows its commands").shown = shown;
        }
    }
    steps
}

fn split_lines(text: &str) -> Vec<&str> {
    text.lines().map(str::trim_end).collect()
}

fn is_match(shown: &[&str], printed: &[&str]) -> bool {
    let Some((line, rest)) = shown.split_first() else { return printed.is_empty() };
    if *line == GAP {
        return (0..=printed.len()).any(|skipped| is_match(rest, &printed[skipped..]));
    }
    let Some((first, others)) = printed.split_first() else { return false };
    is_line_match(line, first) && is_match(rest, others)
}

fn is_line_match(shown: &str, printed: &str) -> bool {
    let Some((start, rest)) = shown.split_once(GAP) else { return shown == printed };
    let Some(tail) = printed.strip_prefix(start) else { return false };
    (0..=tail.len()).filter_map(|skipped| tail.get(skipped..)).any(|end| is_line_match(rest, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tagged_blocks_are_steps_and_each_has_the_output_that_follows_it() {
        let page = "```sh\na\n```\n```sh recipe\nb\n```\n```sh recipe\nc\n```\n```text\nd\n```\n";
        let expected =
            [Step { commands: "b\n", shown: "" }, Step { commands: "c\n", shown: "d\n" }];
        assert_eq!(parse_steps(page), expected);
    }

    #[test]
    fn a_gap_hides_other_lines_only_if_it_stands_alone() {
        assert!(is_match(&["…", "id=… done"], &["first", "second", "id=é7 done"]));
        assert!(is_match(&["ready", "…"], &["ready"]));
        assert!(!is_match(&["id=… done"], &["id=7 done", "id=8 done"]));
        assert!(!is_match(&["id=… done"], &["id=7 failed"]));
        assert!(!is_match(&["…", "done"], &["failed"]));
        assert!(!is_match(&[], &["a warning"]));
    }
}
