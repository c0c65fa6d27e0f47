//! What all artefacts are made of: the stripped binary, its documents, and the chart.
//!
//! Invariant: no time, owner, mode or order comes from the builder, so one binary and one commit
//! give the same bytes twice.

use std::env::consts::ARCH;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::test::packagers;
use crate::workspace::{Workspace, read_output};

/// All crates of the workspace share these.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");
pub(super) const LICENSE: &str = env!("CARGO_PKG_LICENSE");
pub(super) const SUMMARY: &str = "Reliable, ordered events out of your database";
/// The image that the chart names in the repository.
pub(super) const LOCAL_IMAGE: &str = "postrider";
/// The folder with the licence notices of what the binary links, as under `/usr`.
pub(super) const NOTICES: &str = "share/doc/postrider/notices";

/// A shell, and where it looks for completions under `share/`.
pub(super) const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "bash-completion/completions/postrider"),
    ("fish", "fish/vendor_completions.d/postrider.fish"),
    ("zsh", "zsh/vendor-completions/_postrider"),
];

/// What compression aims at.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Compression {
    /// For the smoke, which packs a large unoptimised binary.
    Fast,
    /// For users.
    Small,
}

/// The files that every package has, and where the packages go.
pub(super) struct Stage<'a> {
    pub workspace: &'a Workspace,
    /// The folder of the finished artefacts.
    pub out: PathBuf,
    pub compression: Compression,
    /// The time of every file, in seconds since 1970: that of the last commit.
    pub epoch: String,
    search_path: OsString,
    scratch: TempDir,
}

impl<'a> Stage<'a> {
    /// Empties `out`, strips the binary, and asks it for its completions and its help.
    pub(super) fn prepare(
        workspace: &'a Workspace,
        binary: &Path,
        image: &str,
        out: PathBuf,
        compression: Compression,
    ) -> Result<Self> {
        if out.exists() {
            std::fs::remove_dir_all(&out).context("remove the previous artefacts")?;
        }
        std::fs::create_dir_all(&out).context("make the folder of the artefacts")?;
        let commit_time =
            || read_output(workspace.command("git").args(["log", "-1", "--format=%ct"]));
        let epoch = std::env::var("SOURCE_DATE_EPOCH").or_else(|_| commit_time())?;
        let stage = Self {
            workspace,
            out,
            compression,
            epoch: epoch.trim().to_owned(),
            search_path: packagers::search_path()?,
            scratch: tempfile::tempdir().context("make a temporary folder")?,
        };
        stage.copy(&std::path::absolute(binary)?, &stage.binary())?;
        read_output(stage.command("strip").arg(stage.binary()))?;
        let version = read_output(stage.command(stage.binary()).arg("--version"))?;
        ensure!(version.split_whitespace().nth(1) == Some(VERSION), "the binary is {version}");
        let share = stage.prefix().join("share");
        for (shell, path) in COMPLETIONS {
            let script = read_output(stage.command(stage.binary()).args(["completions", shell]))?;
            write(&share.join(path), script)?;
        }
        for name in ["CHANGELOG.md", "LICENSE-APACHE", "LICENSE-MIT", "README.md"] {
            stage.copy(name.as_ref(), &share.join("doc/postrider").join(name))?;
        }
        stage.write_man_pages(&["postrider"])?;
        let mut notices = stage.command("python3");
        read_output(notices.args(["packaging/notices.py", "full"]).arg(stage.notices()))?;
        stage.copy("packaging/helm/postrider".as_ref(), &stage.chart())?;
        let values = stage.chart().join("values.yaml");
        write(&values, replace_image(&read(&values)?, image)?)?;
        Ok(stage)
    }

    /// Writes the page of this command, and those of its subcommands.
    fn write_man_pages(&self, words: &[&str]) -> Result<()> {
        let help = read_output(self.command(self.binary()).args(&words[1..]).arg("--help"))?;
        let mut convert = self.command("help2man");
        convert.args(["--no-info", "--version-string", VERSION, "--source", "Postrider"]);
        convert.args(["--name", help.lines().next().unwrap_or(SUMMARY)]);
        // help2man hands this to a shell, and takes the page's name from it.
        let page = read_output(
            convert.current_dir(self.prefix()).arg(format!("bin/{}", words.join(" "))),
        )?;
        // The title and the name must be one word each.
        let command = words.join(" ");
        let name = words.join("-");
        let (_, rest) = page.split_once(" \"1\" ").context("find the man page's title")?;
        let rest = rest.replace(&format!(".SH NAME\n{command}"), &format!(".SH NAME\n{name}"));
        let page = format!(".TH {} \"1\" {rest}", name.to_uppercase());
        write(&self.prefix().join(format!("share/man/man1/{name}.1")), page)?;
        list_subcommands(&help)
            .try_for_each(|name| self.write_man_pages(&[words, &[name]].concat()))
    }

    /// Returns the folder with `bin` and `share`, as under `/usr`.
    pub(super) fn prefix(&self) -> PathBuf {
        self.scratch.path().join("prefix")
    }

    /// Returns the stripped binary.
    pub(super) fn binary(&self) -> PathBuf {
        self.prefix().join("bin/postrider")
    }

    /// Returns the folder of the licence notices.
    pub(super) fn notices(&self) -> PathBuf {
        self.prefix().join(NOTICES)
    }

    /// Returns the chart's folder.
    pub(super) fn chart(&self) -> PathBuf {
        self.scratch.path().join("staged-chart/postrider")
    }

    /// Makes a folder that ends with this stage.
    pub(super) fn make_folder(&self, name: &str) -> Result<PathBuf> {
        let folder = self.scratch.path().join(name);
        std::fs::create_dir(&folder).with_context(|| format!("make the folder {name}"))?;
        Ok(folder)
    }

    /// Returns a command that runs at the workspace's root and finds all packaging tools.
    pub(super) fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = self.workspace.command(program);
        // Debian's libraries come first, because another compiler may bring its own libgcc.
        command.env("LD_LIBRARY_PATH", format!("/lib/{}-linux-gnu", std::env::consts::ARCH));
        command.env("PATH", &self.search_path).env("SOURCE_DATE_EPOCH", &self.epoch);
        command.env("LC_ALL", "C.UTF-8").env("TZ", "UTC").env("COLUMNS", "100");
        command.env_remove("POSTRIDER_CONFIG").env_remove("POSTRIDER_LOG");
        command
    }

    /// Copies a file or folder. A relative `from` begins at the workspace's root.
    pub(super) fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        make_parent(to)?;
        let flags = ["--recursive", "--dereference", "--no-target-directory"];
        read_output(self.command("cp").args(flags).arg(from).arg(to)).map(drop)
    }

    /// Gives every file in `folder` the mode 644 or 755, whatever the builder's umask is.
    pub(super) fn reset_modes(&self, folder: &Path) -> Result<()> {
        read_output(self.command("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(folder)).map(drop)
    }

    /// Returns a tar command that writes files of this owner into `archive`.
    pub(super) fn tar(&self, archive: &Path, owner: u32) -> Command {
        let mut tar = self.command("tar");
        tar.args(["--format=gnu", "--sort=name", "--numeric-owner", "--mode=u=rwX,go=rX,a-s"]);
        tar.args([format!("--owner={owner}"), format!("--group={owner}")]);
        tar.arg(format!("--mtime=@{}", self.epoch)).arg("--file").arg(archive);
        tar
    }

    /// Packs `folder`, under its own name, into the artefact `name`.
    pub(super) fn pack(&self, folder: &Path, name: &str) -> Result<PathBuf> {
        let gzip = match self.compression {
            Compression::Fast => "gzip --no-name -1",
            Compression::Small => "gzip --no-name -6",
        };
        let (parent, top) = folder.parent().zip(folder.file_name()).context("name the folder")?;
        let archive = self.out.join(name);
        let mut tar = self.tar(&archive, 0);
        read_output(
            tar.current_dir(parent).args(["--create", "--use-compress-program", gzip]).arg(top),
        )?;
        Ok(archive)
    }

    /// Returns the architecture as Debian and OCI name it, such as `amd64`.
    pub(super) fn find_architecture(&self) -> Result<String> {
        Ok(read_output(self.command("dpkg").arg("--print-architecture"))?.trim().to_owned())
    }
}

/// Returns the names under each heading that begins with `Commands`, without `help`.
fn list_subcommands(help: &str) -> impl Iterator<Item = &str> {
    let groups = help.split("\n\n").filter(|part| part.starts_with("Commands"));
    let rows = groups.flat_map(str::lines).filter_map(|line| line.strip_prefix("  "));
    // A description that goes on in the next line begins with more spaces.
    rows.filter_map(|row| row.split(' ').next()).filter(|name| !["", "help"].contains(name))
}

/// Returns the chart's values with `image` as the default image.
fn replace_image(values: &str, image: &str) -> Result<String> {
    // A repository's name may have capitals, and an image's may not.
    let [old, new] =
        [LOCAL_IMAGE, image].map(|name| format!("  repository: {}\n", name.to_lowercase()));
    ensure!(values.contains(&old), "the chart's image.repository must be {LOCAL_IMAGE}");
    Ok(values.replace(&old, &new))
}

/// Names an artefact that differs by processor. The name for x86-64 has no processor in it.
pub(super) fn name_by_architecture(ending: &str) -> String {
    match ARCH {
        "x86_64" => format!("postrider-{VERSION}{ending}"),
        other => format!("postrider-{VERSION}-{other}{ending}"),
    }
}

/// Writes a file, and the folders above it.
pub(super) fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    make_parent(path)?;
    std::fs::write(path, content).with_context(|| format!("write {}", path.display()))
}

/// Reads a text file.
pub(super) fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// Returns the one file in `folder`.
pub(super) fn find_only_file(folder: &Path) -> Result<PathBuf> {
    let mut files = std::fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    ensure!(files.len() == 1, "{} has {} files instead of one", folder.display(), files.len());
    Ok(files.remove(0).path())
}

fn make_parent(path: &Path) -> Result<()> {
    let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    made.with_context(|| format!("make the folder of {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_names_the_given_image_in_lower_case() {
        let values = include_str!("../../../packaging/helm/postrider/values.yaml");
        let replaced = replace_image(values, "ghcr.io/Acme/Relay").unwrap();
        assert!(replaced.contains("\n  repository: ghcr.io/acme/relay\n"));
        assert!(replace_image("image: {}\n", "relay").is_err());
    }

    #[test]
    fn a_wrapped_description_and_an_option_are_not_subcommands() {
        let help = "Commands:\n  run   Runs a\n        relay\n  tail  Follows\n  help  Helps\n\n\
                    Commands to start:\n  init  Creates\n\nOptions:\n  -h\n";
        assert_eq!(list_subcommands(help).collect::<Vec<_>>(), ["run", "tail", "init"]);
        assert_eq!(list_subcommands("Options:\n  -h\n").count(), 0);
    }
}
