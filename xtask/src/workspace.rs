//! Where the workspace is, and which files belong to it.
//!
//! Invariant: only files that are tracked or could be are listed, so build output never is.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::Value;

/// The folders under `crates/` that serve tests only.
const TEST_CRATES: [&str; 2] = ["/conformance", "/memory"];

/// The folders under `crates/` that group crates, and are no part of their names.
const LAYERS: [&str; 5] = ["client", "demo", "engine", "runtime", "toolkit"];

/// Keeps cloud SDKs from calling the machine's metadata address, as `.cargo/config.toml` does.
pub(crate) const NO_CLOUD_METADATA: [(&str, &str); 2] =
    [("AWS_EC2_METADATA_DISABLED", "true"), ("COSMOS_DISABLE_IMDS", "1")];

/// Selects every package with every feature, so that all commands share one build.
pub(crate) const WHOLE_WORKSPACE: [&str; 3] = ["--workspace", "--all-features", "--locked"];

/// The workspace on this machine.
pub(crate) struct Workspace {
    /// Its root folder.
    pub root: PathBuf,
    /// What its programs and tests find in their environment.
    pub environment: Vec<(&'static str, String)>,
}

impl Workspace {
    /// Finds the workspace from the current folder.
    pub(crate) fn locate() -> Result<Self> {
        let text = read_output(Command::new(cargo()).args([
            "locate-project",
            "--workspace",
            "--message-format",
            "plain",
        ]))?;
        let root = Path::new(text.trim()).parent().context("find the workspace's root")?;
        Ok(Self { root: root.to_owned(), environment: Vec::new() })
    }

    /// Returns a `cargo` command, made by [`Self::command`].
    pub(crate) fn cargo(&self) -> Command {
        self.command(cargo())
    }

    /// Returns a command that runs at the root, free of what `cargo run` left in the environment.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        let path = std::env::var_os("PATH").unwrap_or_default();
        let folders = std::env::split_paths(&path).chain([tools_folder().join("bin")]);
        command.env("PATH", std::env::join_paths(folders).unwrap_or_else(|_| path.clone()));
        command.current_dir(&self.root).env("CARGO_TERM_COLOR", "never").envs(NO_CLOUD_METADATA);
        // These builds cover the whole workspace, often from nothing, where incremental ones cost
        // more. Whoever repeats them after small edits can set the variable to 1.
        if std::env::var_os("CARGO_INCREMENTAL").is_none() {
            command.env("CARGO_INCREMENTAL", "0");
        }
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let left_over = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_", "CARGO_CRATE_"];
            if left_over.iter().any(|prefix| text.starts_with(prefix)) {
                command.env_remove(&name);
            }
        }
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// What `cargo metadata` says, without foreign crates.
    pub(crate) fn read_metadata(&self) -> Result<Value> {
        let text =
            read_output(self.cargo().args(["metadata", "--format-version", "1", "--no-deps"]))?;
        serde_json::from_str(&text).context("read cargo metadata")
    }

    /// Returns the name of each package by its folder, relative to the root.
    pub(crate) fn list_packages(&self) -> Result<BTreeMap<String, String>> {
        let read = |package: &Value| {
            let folder = Path::new(package["manifest_path"].as_str()?).parent()?;
            let folder = folder.strip_prefix(&self.root).ok()?.to_str()?;
            Some((folder.to_owned(), package["name"].as_str()?.to_owned()))
        };
        let metadata = self.read_metadata()?;
        let packages =
            metadata["packages"].as_array().and_then(|all| all.iter().map(read).collect());
        packages.context("read the packages in cargo metadata")
    }

    /// Where cargo builds to.
    pub(crate) fn find_target(&self) -> Result<PathBuf> {
        let metadata = self.read_metadata()?;
        let folder = metadata["target_directory"].as_str().context("find the target folder")?;
        Ok(folder.into())
    }

    /// Like [`Self::read_files`], without the frozen releases.
    pub(crate) fn read_current_files(&self) -> Result<Vec<TextFile>> {
        let mut files = self.read_files()?;
        files.retain(|file| !is_frozen(&file.path));
        Ok(files)
    }

    /// Returns the path of every file, relative to the root, with `/`.
    pub(crate) fn list_paths(&self) -> Result<Vec<String>> {
        let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
        let list = read_output(Command::new("git").current_dir(&self.root).args(arguments))?;
        Ok(list.split_terminator('\0').map(str::to_owned).collect())
    }

    /// Reads every text file.
    pub(crate) fn read_files(&self) -> Result<Vec<TextFile>> {
        let mut files = Vec::new();
        for path in self.list_paths()? {
            // A file that is deleted and not yet committed is listed too; binary ones don't read.
            if let Ok(text) = std::fs::read_to_string(self.root.join(&path)) {
                files.push(TextFile { path, text });
            }
        }
        Ok(files)
    }
}

/// A text file of the workspace.
pub(crate) struct TextFile {
    /// Relative to the root, with `/`.
    pub path: String,
    /// All of it.
    pub text: String,
}

impl TextFile {
    /// Whether it is Rust.
    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Whether it lies in a `tests` folder.
    pub(crate) fn is_test(&self) -> bool {
        self.path.split('/').any(|part| part == "tests")
    }

    /// The number of lines before the test module at its end, or of all lines.
    pub(crate) fn count_lines_without_tests(&self) -> usize {
        let lines: Vec<&str> = self.text.lines().collect();
        let tests = lines.windows(2).position(|pair| {
            pair[0].trim_end() == "#[cfg(test)]" && pair[1].trim_start().starts_with("mod ")
        });
        tests.unwrap_or(lines.len())
    }
}

/// Returns a path without `crates/` and the layer, as ARCHITECTURE.md writes it:
/// `crates/engine/relay` is `relay`, and `crates/postgres/session` is `postgres-session`.
pub(crate) fn strip_layer(path: &str) -> String {
    let Some(path) = path.strip_prefix("crates/") else { return path.to_owned() };
    match path.split_once('/') {
        Some(("postgres", rest)) => format!("postgres-{rest}"),
        Some((layer, rest)) if LAYERS.contains(&layer) => rest.to_owned(),
        _ => path.to_owned(),
    }
}

/// Returns whether only `postrider demo` uses the crate in this folder. Its API and its log lines
/// are no promise to users.
pub(crate) fn is_demo(folder: &str) -> bool {
    folder.starts_with("crates/demo/")
}

/// Returns whether the crate in this folder is part of what users are promised.
pub(crate) fn is_product(folder: &str) -> bool {
    folder.starts_with("crates/")
        && !is_demo(folder)
        && !folder.contains("/tests/")
        && !TEST_CRATES.iter().any(|name| folder.ends_with(name))
}

/// Returns whether the file is compiled into what users get.
pub(crate) fn is_product_source(file: &TextFile) -> bool {
    // Earlier revisions, which `tidy --rev` measures, keep SQL in `routines`.
    let folder = ["/src/", "/schema/", "/routines/", "/migrations/"]
        .iter()
        .find_map(|part| Some(file.path.split_once(part)?.0));
    let is_test =
        file.is_test() || ["tests.rs", "fuzzing.rs"].iter().any(|name| file.path.ends_with(name));
    folder.is_some_and(is_product) && !is_test
}

/// Returns whether no rule may change this file, because it is part of a frozen release.
pub(crate) fn is_frozen(path: &str) -> bool {
    path.strip_prefix("harness/releases/").is_some_and(|rest| rest.contains('/'))
}

/// Returns the folder for the cargo commands that xtask installs.
pub(crate) fn tools_folder() -> PathBuf {
    postrider_servers::cache_folder("cargo-tools")
}

fn cargo() -> std::ffi::OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

/// Runs a command and returns its standard output.
pub(crate) fn read_output(command: &mut Command) -> Result<String> {
    let ran = command.output().with_context(|| format!("start {command:?}"))?;
    if !ran.status.success() {
        bail!("{command:?} failed: {}", String::from_utf8_lossy(&ran.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_folders_of_releases_are_frozen() {
        assert!(is_frozen("harness/releases/7d17aac/stores/sqlite.txt"));
        assert!(!is_frozen("harness/releases/README.md"));
    }

    #[test]
    fn cargo_gets_the_addresses_of_the_servers() {
        let environment = vec![("POSTRIDER_TEST_POSTGRES_15", "postgres://a@b/c".to_owned())];
        let workspace = Workspace { root: ".".into(), environment };
        let cargo = workspace.cargo();
        let variable = cargo.get_envs().find(|(name, _)| *name == "POSTRIDER_TEST_POSTGRES_15");
        assert_eq!(variable.and_then(|(_, value)| value), Some("postgres://a@b/c".as_ref()));
    }
}
