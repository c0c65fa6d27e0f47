//! The step `rusqlite`: the README's program delivers its event with the oldest and the newest
//! accepted rusqlite.
//!
//! The workspace's lock file has the version that suits sqlx, so each is a project of its own.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::outcome::Outcome;
use super::tally::Tally;
use crate::process;
use crate::workspace::Workspace;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns both ends of the range in the workspace's manifest, as the N of 0.N.
fn list_versions(workspace: &Workspace) -> Result<[u32; 2]> {
    let own = fs::read_to_string(workspace.root.join("Cargo.toml")).context("read Cargo.toml")?;
    let rest = own.split_once("rusqlite = { version = \">=0.").unwrap_or_default().1;
    let range = rest.split_once('"').unwrap_or_default().0;
    let (oldest, end) = range.split_once(", <0.").context("find the versions of rusqlite")?;
    Ok([oldest.parse()?, end.parse::<u32>()? - 1])
}

fn find_folder(workspace: &Workspace, version: u32) -> Result<PathBuf> {
    Ok(workspace.find_target()?.join(format!("rusqlite/0.{version}")))
}

/// Writes the projects, and downloads their crates.
pub(super) fn prepare(workspace: &Workspace) -> Result<()> {
    list_versions(workspace)?.into_iter().try_for_each(|version| write_project(workspace, version))
}

pub(super) fn run(workspace: &Workspace) -> Result<Outcome> {
    let mut tally = Tally::default();
    for version in list_versions(workspace)? {
        deliver(workspace, version).with_context(|| format!("try rusqlite 0.{version}"))?;
        tally.passed += 1;
    }
    Ok(Outcome::Passed(tally))
}

fn write_project(workspace: &Workspace, version: u32) -> Result<()> {
    let app = workspace.root.join("crates/client/app");
    let library = workspace.root.join("crates/postrider");
    let manifest = format!(
        "[package]\nname = 'shop'\nedition = '2024'\n[workspace]\n[profile.dev]\ndebug = false\n\
         [[bin]]\nname = 'shop'\npath = {:?}\n[dependencies]\npostrider.path = {library:?}\n\
         postrider-app = {{ path = {app:?}, features = ['rusqlite'] }}\n\
         rusqlite = '0.{version}'\nserde = {{ version = '1', features = ['derive'] }}\n\
         tokio = {{ version = '1', features = ['macros', 'rt-multi-thread', 'signal'] }}\n",
        library.join("examples/hello_outbox.rs")
    );
    let folder = find_folder(workspace, version)?;
    fs::create_dir_all(&folder)
        .and_then(|()| fs::write(folder.join("Cargo.toml"), manifest))
        .and_then(|()| fs::copy(workspace.root.join("Cargo.lock"), folder.join("Cargo.lock")))
        .context("write the project")?;
    process::require("cargo fetch", workspace.cargo().arg("fetch").current_dir(folder)).map(drop)
}

/// Builds the program, and waits for its event.
fn deliver(workspace: &Workspace, version: u32) -> Result<()> {
    let folder = find_folder(workspace, version)?;
    let mut build = workspace.cargo();
    build.args(["build", "--offline", "--target-dir", "../target"]).current_dir(&folder);
    process::require("build the program", &mut build)?;
    let home = tempfile::tempdir().context("make a folder")?;
    let mut command = Command::new(folder.join("../target/debug/shop"));
    let started = command.current_dir(&home).stdout(Stdio::piped()).spawn();
    let mut program = started.context("start the program")?;
    let output = BufReader::new(program.stdout.take().context("read the program's output")?);
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || sender.send(output.lines().next()));
    let line = lines.recv_timeout(TIMEOUT).ok().flatten().transpose();
    program.kill().and_then(|()| program.wait()).context("end the program")?;
    let line = line?.unwrap_or_default();
    ensure!(line.contains("OrderPlaced"), "the program printed {line:?} instead of its event");
    Ok(())
}
