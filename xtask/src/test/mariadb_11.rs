//! Unpacks Debian 13's MariaDB into the cache folder, with every library that it needs.
//!
//! Invariant: apt works on lists and a status file of its own, so the system's stay as they are.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use postrider_servers::mysql::locate_mariadb_11;

use crate::process;

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// The programs that tests run. The server comes last, because it shows that all are installed.
const PROGRAMS: [&str; 5] =
    ["bin/mariadb", "bin/mariadb-dump", "bin/my_print_defaults", "bin/resolveip", "sbin/mariadbd"];

pub(super) fn install() -> Result<()> {
    let root = locate_mariadb_11();
    if root.join("usr/sbin/mariadbd.elf").is_file() {
        return Ok(());
    }
    let work = tempfile::tempdir().context("create a folder")?;
    download(work.path())?;
    for entry in fs::read_dir(work.path().join("archives"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            process::require("dpkg-deb", Command::new("dpkg-deb").arg("-x").args([&path, &root]))?;
        }
    }
    PROGRAMS.into_iter().try_for_each(|program| wrap(&root.join("usr"), program))
}

/// Downloads the packages from the mirror that this system uses.
fn download(work: &Path) -> Result<()> {
    let mut list = Command::new("apt-get");
    list.args(["indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian"]);
    let mirrors = String::from_utf8(list.output().context("run apt-get")?.stdout)?;
    let mirror = mirrors.lines().next().context("MariaDB 11 needs Debian, and `apt-get update`")?;
    fs::write(
        work.join("sources.list"),
        format!("deb [signed-by={KEYRING}] {mirror} trixie main"),
    )?;
    fs::write(work.join("status"), "")?;
    for folder in ["archives", "lists"] {
        fs::create_dir_all(work.join(folder).join("partial"))?;
    }
    let options = [
        ("Dir::Etc::SourceList", "sources.list"),
        ("Dir::Etc::SourceParts", "none"),
        ("Dir::State::Lists", "lists"),
        ("Dir::State::status", "status"),
        ("Dir::Cache", ""),
    ];
    let options = options.map(|(name, path)| format!("-o{name}={}", work.join(path).display()));
    let install =
        "install --download-only --no-install-recommends mariadb-server-core mariadb-client";
    for words in ["update", install] {
        let mut apt = Command::new("apt-get");
        process::require("apt-get", apt.args(&options).arg("--yes").args(words.split(' ')))?;
    }
    Ok(())
}

/// Replaces a program with a script that runs it on the unpacked C library, not on the system's.
fn wrap(usr: &Path, name: &str) -> Result<()> {
    let script = usr.join(name);
    let program = script.with_extension("elf");
    fs::rename(&script, &program)?;
    let libraries = usr.join(format!("lib/{}-linux-gnu", std::env::consts::ARCH));
    let text = format!(
        "#!/bin/sh\nexec '{0}'/ld-linux-* --library-path '{0}' '{1}' \"$@\"\n",
        libraries.display(),
        program.display()
    );
    fs::write(&script, text)?;
    Ok(fs::set_permissions(script, fs::Permissions::from_mode(0o755))?)
}
