//! The jars of Debezium and Kafka Connect, which read the events in Debezium's envelope.
//!
//! Invariant: the receipt is written last, so an old or interrupted installation is never used.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use postrider_servers::cache_folder;

use crate::process;

const POM: &str = include_str!("../../../crates/sources/postgres-changes/tests/connect/pom.xml");
const PROGRAM: &str =
    include_str!("../../../crates/sources/postgres-changes/tests/connect/ConnectTasks.java");
/// The tests look in this folder of the cache.
const FOLDER: &str = "connect";
const RECEIPT: &str = "installed.txt";

/// Returns whether these versions are installed.
pub(super) fn is_installed() -> bool {
    let receipt = fs::read_to_string(cache_folder(FOLDER).join(RECEIPT));
    receipt.is_ok_and(|installed| installed == [POM, PROGRAM].concat())
}

/// Installs them anew. Needs Maven, and Java 17 or later.
pub(super) fn install() -> Result<()> {
    let folder = cache_folder(FOLDER);
    if folder.exists() {
        fs::remove_dir_all(&folder).context("remove the old jars")?;
    }
    fs::create_dir_all(&folder).context("make a folder for the jars")?;
    fs::write(folder.join("pom.xml"), POM).context("write pom.xml")?;
    fs::write(folder.join("ConnectTasks.java"), PROGRAM).context("write ConnectTasks.java")?;
    let mut maven = Command::new("mvn");
    maven.args(["--batch-mode", "--quiet", "--strict-checksums"]);
    process::require("mvn", maven.current_dir(&folder))?;
    // Debian's runtime has the compiler's module, but no `javac`.
    let mut compiler = Command::new("java");
    compiler.args(["-cp", "target/dependency/*", "com.sun.tools.javac.Main", "-proc:none"]);
    process::require("javac", compiler.arg("ConnectTasks.java").current_dir(&folder))?;
    fs::write(folder.join(RECEIPT), [POM, PROGRAM].concat()).context("write the receipt")
}
