//! The house rules, so that people need not remember them.
//!
//! Invariant: every rule has a test on a small sample that breaks it.

mod budgets;
mod edges;
mod finding;
mod forbidden;
mod layout;
mod logs;
mod pages;
#[cfg(test)]
mod reference;
mod size;
mod suites;
mod syntax;
mod words;

use std::process::ExitCode;

use anyhow::Result;

use self::finding::Finding;
use crate::checkout::check_out;
use crate::workspace::{TextFile, Workspace, is_frozen, read_output};

/// Judges one file alone.
type FileRule = fn(&TextFile) -> Vec<Finding>;
/// Judges all files together.
type TreeRule = fn(&[TextFile]) -> Vec<Finding>;

const FILE_RULES: &[FileRule] = &[
    budgets::check_line_length,
    forbidden::check_strings,
    forbidden::open_ends,
    forbidden::check_panicking_reads,
    syntax::check_function_length,
];

const TREE_RULES: &[TreeRule] = &[
    layout::check_file_names,
    logs::check_log_events,
    pages::check_contents,
    pages::check_links,
    pages::check_page_paths,
    suites::check_suites,
];

/// What to check or measure.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Count the lines of product code per crate, and the words of the manual, instead.
    #[arg(long)]
    size: bool,
    /// Print the counts as one line of JSON.
    #[arg(long, requires = "size")]
    json: bool,
    /// Look at this revision instead of the work tree.
    #[arg(long, value_name = "REV")]
    rev: Option<String>,
}

/// Checks everything and prints what is broken, or prints the size.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut workspace = Workspace::locate()?;
    if let Some(revision) = &args.rev {
        workspace = check_out(&workspace, revision)?;
    }
    if args.size {
        let files = workspace.read_current_files()?;
        size::print(&files, args.json);
        return Ok(ExitCode::SUCCESS);
    }
    for advice in workspace.read_current_files()?.iter().flat_map(budgets::check_file_length) {
        println!("advice: {advice}");
    }
    let findings = check(&workspace)?;
    for finding in &findings {
        println!("{finding}");
    }
    match findings.len() {
        0 => println!("tidy: nothing to do"),
        count => println!("tidy: {count} to do"),
    }
    Ok(if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Everything that is broken, by path.
pub(crate) fn check(workspace: &Workspace) -> Result<Vec<Finding>> {
    let (frozen, files): (Vec<_>, Vec<_>) =
        workspace.read_files()?.into_iter().partition(|file| is_frozen(&file.path));
    let mut findings: Vec<Finding> = files
        .iter()
        .flat_map(|file| FILE_RULES.iter().flat_map(move |rule| rule(file)))
        .chain(TREE_RULES.iter().flat_map(|rule| rule(&files)))
        .collect();
    findings.extend(frozen.iter().flat_map(forbidden::check_strings));
    findings.extend(edges::check(&files, &workspace.read_metadata()?));
    findings.extend(forbidden::check_crates(&list_crates(workspace)?));
    findings.sort_by(|a, b| (&a.path, a.line).cmp(&(&b.path, b.line)));
    Ok(findings)
}

/// Returns every crate that ends up in a build for this platform, one a line.
fn list_crates(workspace: &Workspace) -> Result<String> {
    let tree = ["tree", "--workspace", "--all-features", "--edges=normal", "--prefix=none"];
    read_output(workspace.cargo().args(tree).arg("--format={p}"))
}

/// A file for a rule's test.
#[cfg(test)]
fn sample(path: &str, text: impl Into<String>) -> TextFile {
    TextFile { path: path.to_owned(), text: text.into() }
}
