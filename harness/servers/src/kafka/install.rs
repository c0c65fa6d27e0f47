//! The installation of Kafka in the cache folder, with what makes its starts cheap.
//!
//! Invariant: the archive gets its name last, so an interrupted installation is never used.

use std::fs;
use std::process::Command;

use super::cluster::{Kafka, QUICK_COMPILER};
use super::node::{CLASS_ARCHIVE, FORMATTED, PROPERTIES, build_java_command, locate_installation};
use super::settings::{Listeners, NEWEST, Options, format_properties};
use crate::error::{IoContext, Result};
use crate::programs;

const POM: &str = include_str!("../../kafka-pom.xml");

fn format_pom(release: &str) -> String {
    POM.replace(NEWEST, release)
}

/// Returns whether a release is installed.
pub fn is_installed(release: &str) -> bool {
    let folder = locate_installation(release);
    let has_version =
        fs::read_to_string(folder.join("pom.xml")).is_ok_and(|pom| pom == format_pom(release));
    has_version && folder.join(CLASS_ARCHIVE).is_file()
}

/// Installs a release again. Needs Maven, and Java 17 or later.
///
/// # Errors
///
/// If a program is missing or fails; the text has its output.
pub fn install(release: &'static str) -> Result<()> {
    let folder = locate_installation(release);
    if folder.exists() {
        fs::remove_dir_all(&folder).during(|| "remove the old Kafka".to_owned())?;
    }
    fs::create_dir_all(&folder).during(|| "make a folder for Kafka".to_owned())?;
    fs::write(folder.join("pom.xml"), format_pom(release)).during(|| "write pom.xml".to_owned())?;
    let mut maven = Command::new(programs::find("mvn")?);
    maven.args(["--batch-mode", "--quiet", "--strict-checksums"]).current_dir(&folder);
    programs::finish("mvn", &mut maven)?;
    format_log_directory(release)?;
    archive_classes(release)
}

fn format_log_directory(release: &str) -> Result<()> {
    let folder = locate_installation(release);
    let properties = format_properties(&Options::default(), &[Listeners::find_free()?], 0);
    fs::write(folder.join(PROPERTIES), properties).during(|| format!("write {PROPERTIES}"))?;
    let mut tool =
        build_java_command(release, &[QUICK_COMPILER.to_owned()], "kafka.tools.StorageTool")?;
    tool.args(["format", "--cluster-id", "replaced", "--config", PROPERTIES]);
    programs::finish("formatting Kafka's log directory", tool.current_dir(&folder))?;
    let identity = folder.join(FORMATTED).join("meta.properties");
    fs::remove_file(identity).during(|| "remove meta.properties".to_owned())
}

/// Runs a broker once. Java writes the classes that it has loaded when it exits.
fn archive_classes(release: &'static str) -> Result<()> {
    let archive = locate_installation(release).join(CLASS_ARCHIVE);
    let draft = archive.with_extension("draft");
    let flags =
        [QUICK_COMPILER.to_owned(), format!("-XX:ArchiveClassesAtExit={}", draft.display())];
    let options = Options { release, logins: true, ..Options::default() };
    let mut broker = Kafka::launch_with_flags(&options, &flags)?;
    broker.admin().create_topic("example", 1, &[])?;
    broker.stop(0)?;
    fs::rename(draft, archive).during(|| "keep Java's archive of classes".to_owned())
}
