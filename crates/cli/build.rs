//! Finds the commit that `--version` shows: `POSTRIDER_COMMIT`, or else the Git checkout's commit.
//!
//! A build from a source archive shows no commit.

use std::path::Path;
use std::process::Command;

fn ask_git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn find_commit() -> Option<String> {
    // A copy of the source may lie in another project's repository.
    if !Path::new("../../.git").exists() {
        return None;
    }
    // `HEAD` changes with each checkout, and `logs/HEAD` with each commit.
    for name in ["HEAD", "logs/HEAD"] {
        let path = ask_git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    ask_git(&["rev-parse", "--short=8", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=POSTRIDER_COMMIT");
    let commit = std::env::var("POSTRIDER_COMMIT").ok().or_else(find_commit);
    println!("cargo::rustc-env=BUILT_FROM_COMMIT={}", commit.unwrap_or_default());
}
