//! The step `rusqlite`: `hello_outbox` delivers its event with the oldest accepted rusqlite,
//! and the libraries compile with the newest.
//!
//! The workspace's lock file has neither, so each is a project of its own.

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

fn find_folder(workspace: &Workspace) -> Result<PathBuf> {
    Ok(workspace.find_target()?.join("oldest-rusqlite"))
}

/// Writes the project, and downloads its crates.
pub(super) fn prepare(workspace: &Workspace) -> Result<()> {
    let own = fs::read_to_string(workspace.root.join("Cargo.toml")).context("read Cargo.toml")?;
    let range = own.split_once("rusqlite = { version = \">=").unwrap_or_default().1;
    let (oldest, _) = range.split_once(',').context("find the oldest version of rusqlite")?;
    let library = workspace.root.join("crates/postrider");
    let app = workspace.root.join("crates/client/app");
    let manifest = format!(
        "[package]\nname = 'shop'\nedition = '2024'\n[workspace]\n[profile.dev]\ndebug = false\n\
         [[bin]]\nname = 'shop'\npath = {:?}\n[dependencies]\npostrider.path = {library:?}\n\
         postrider-app = {{ path = {app:?}, features = ['rusqlite'] }}\n\
         rusqlite = '{oldest}'\nserde = {{ version = '1', features = ['derive'] }}\n\
         tokio = {{ version = '1', features = ['macros', 'rt-multi-thread', 'signal'] }}\n",
        library.join("examples/hello_outbox.rs")
    );
    let folder = find_folder(workspace)?;
    fs::create_dir_all(&folder)
        .and_then(|()| fs::write(folder.join("Cargo.toml"), manifest))
        .and_then(|()| fs::copy(workspace.root.join("Cargo.lock"), folder.join("Cargo.lock")))
        .context("write the project")?;
    process::require("cargo fetch", workspace.cargo().arg("fetch").current_dir(&folder))?;
    prepare_newest(workspace, folder.join("newest"))
}

/// This project has no lock file, so cargo takes the newest accepted version.
fn prepare_newest(workspace: &Workspace, folder: PathBuf) -> Result<()> {
    let manifest = format!(
        "[package]\nname = 'shop'\nedition = '2024'\n[workspace]\n[dependencies]\n\
         postrider-app = {{ path = {:?}, features = ['rusqlite'] }}\n\
         postrider.path = {:?}\n",
        workspace.root.join("crates/client/app"),
        workspace.root.join("crates/postrider")
    );
    let _ = fs::remove_file(folder.join("Cargo.lock"));
    fs::create_dir_all(folder.join("src"))
        .and_then(|()| fs::write(folder.join("Cargo.toml"), manifest))
        .and_then(|()| fs::write(folder.join("src/lib.rs"), ""))
        .context("write the project")?;
    process::require("cargo fetch", workspace.cargo().arg("fetch").current_dir(folder)).map(drop)
}

/// Builds the program, and waits for its event.
pub(super) fn run(workspace: &Workspace) -> Result<Outcome> {
    let folder = find_folder(workspace)?;
    let mut check = workspace.cargo();
    check.args(["check", "--offline", "--target-dir", "../target"]);
    process::require("compile with the newest", check.current_dir(folder.join("newest")))?;
    let mut build = workspace.cargo();
    build.args(["build", "--offline", "--target-dir", "target"]).current_dir(&folder);
    process::require("build the program", &mut build)?;
    let home = tempfile::tempdir().context("make a folder")?;
    let mut command = Command::new(folder.join("target/debug/shop"));
    let started = command.current_dir(&home).stdout(Stdio::piped()).spawn();
    let mut program = started.context("start the program")?;
    let output = BufReader::new(program.stdout.take().context("read the program's output")?);
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || sender.send(output.lines().next()));
    let line = lines.recv_timeout(TIMEOUT).ok().flatten().transpose();
    program.kill().and_then(|()| program.wait()).context("end the program")?;
    let line = line?.unwrap_or_default();
    ensure!(line.contains("OrderPlaced"), "the program printed {line:?} instead of its event");
    Ok(Outcome::Passed(Tally { passed: 1, ..Tally::default() }))
}
