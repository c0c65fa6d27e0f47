//! `cargo xtask book`: builds the pages in `docs/` as an mdBook, and checks spelling and links.
//!
//! Invariant: nothing is asked of the network; links to other sites are not checked.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};

use super::tools::{find_on_path, install_conda_packages};
use crate::process;
use crate::workspace::Workspace;

/// Each program with its version in conda-forge.
const PROGRAMS: [(&str, &str); 3] =
    [("lychee", "0.23.0"), ("mdbook", "0.5.2"), ("typos", "1.47.0")];

/// Builds and checks the book, and prints where it is.
pub(crate) fn run() -> Result<ExitCode> {
    install();
    if let Some(reason) = explain_missing() {
        bail!("{reason}");
    }
    let folder = build(&Workspace::locate()?)?;
    println!("book: open {}", folder.join("index.html").display());
    Ok(ExitCode::SUCCESS)
}

/// Installs the programs from conda-forge if one is missing.
pub(crate) fn install() {
    if explain_missing().is_some() {
        let packages = PROGRAMS.map(|(name, version)| format!("{name}={version}"));
        install_conda_packages(&postrider_servers::cache_folder("book-tools"), &packages);
    }
}

/// Returns why the book can't be built here, if it can't.
pub(crate) fn explain_missing() -> Option<String> {
    let (name, _) = PROGRAMS.iter().find(|(name, _)| find_on_path(locate(name)).is_none())?;
    Some(format!(
        "{name} is missing; install micromamba, or run `cargo install --locked lychee mdbook \
         typos-cli`"
    ))
}

/// Builds the book and returns its folder. A misspelled word or a broken link is an error.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    let folder = workspace.find_target()?.join("book");
    let mut mdbook = workspace.command(locate("mdbook"));
    process::require("mdbook", mdbook.args(["build", "--dest-dir"]).arg(&folder))?;

    let files = workspace.read_current_files()?;
    let pages = files.iter().map(|file| &file.path).filter(|path| path.ends_with(".md"));
    let in_book = pages.clone().filter_map(|path| path.strip_prefix("docs/"));
    for page in in_book.filter(|page| *page != "SUMMARY.md").chain(["print.md"]) {
        let path = folder.join(page).with_extension("html");
        let html = fs::read_to_string(&path).with_context(|| format!("read {path:?}"))?;
        let html = link_to_checkout(&html, page, &workspace.root);
        fs::write(&path, html).with_context(|| format!("write {path:?}"))?;
    }
    let mut typos = workspace.command(locate("typos"));
    process::require("typos", typos.arg("--format=brief").args(pages.clone()))?;

    // Readers follow links in two places: in the repository and in the book.
    let mut lychee = workspace.command(locate("lychee"));
    lychee.args(["--offline", "--include-fragments", "--no-progress"]);
    lychee.args(["--exclude-path", r"(404|print)\.html$", "--"]).args(pages);
    process::require("lychee", lychee.arg(folder.join("**/*.html")))?;
    Ok(folder)
}

/// Points each link that leaves `docs/`, such as one to a sample, at that file in the checkout.
fn link_to_checkout(html: &str, page: &str, root: &Path) -> String {
    let outside = format!("href=\"{}", "../".repeat(page.split('/').count()));
    let mut parts = html.split(&outside);
    let mut linked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (target, rest) = part.split_once('"').unwrap_or((part, ""));
        // mdBook takes every Markdown file for a page of the book.
        let target = target.replace(".html", ".md");
        linked += &format!("href=\"file://{}/{target}\"{rest}", root.display());
    }
    linked
}

/// Returns the path of the installed program, or its name for the search path.
fn locate(name: &str) -> PathBuf {
    let installed = postrider_servers::cache_folder("book-tools").join("bin").join(name);
    if installed.exists() { installed } else { name.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_leaves_the_book_leads_to_the_checkout() {
        let html = r#"<a href="../b.html"> <a href="../../samples/README.html#c">d.html"#;
        assert_eq!(
            link_to_checkout(html, "sinks/a.md", Path::new("/repo")),
            r#"<a href="../b.html"> <a href="file:///repo/samples/README.md#c">d.html"#
        );
    }
}
