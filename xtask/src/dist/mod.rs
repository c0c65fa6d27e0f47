//! `cargo xtask dist`: what users install, and the proof that it starts.
//!
//! Invariant: a trial uses the file that users get, never the folder that it was made of.

mod api_server;
mod chart;
mod image;
mod libraries;
mod packages;
mod sandbox;
mod sbom;
mod sqlserver;
mod stage;
mod systems;
mod trials;

use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::PossibleValuesParser;

use self::stage::{Compression, LOCAL_IMAGE, Stage, write};
use crate::test::packagers;
use crate::workspace::{Workspace, read_output};
use crate::{clients, process};

/// The last accepted sizes on x86-64: of the stripped binary, and of the compressed image.
const BINARY_BYTES: u64 = 67_700_000;
const IMAGE_BYTES: u64 = 33_900_000;
/// A few new features stay below this. A lost build setting or a large dependency does not.
const MAX_GROWTH_PERCENT: u64 = 10;

/// What to make, and whether to try it.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also install and run each artefact, make it a second time, and judge the sizes. Needs root.
    #[arg(long)]
    check: bool,
    /// Make and try all but the wheel and the clients, and keep none; judge no sizes. Needs root.
    #[arg(long, conflicts_with = "check", requires = "binary")]
    smoke: bool,
    /// Pack this binary instead of building one.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Fail unless this tag is `v` and the workspace's version.
    #[arg(long)]
    tag: Option<String>,
    /// The image that the chart and the manifests name, without a tag.
    #[arg(long, value_name = "NAME", default_value = LOCAL_IMAGE)]
    image: String,
    /// Make only these artefacts.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(list_artefacts().map(|it| it.name)))]
    only: Vec<String>,
    /// Make nothing, but let an arm64 binary deliver from PostgreSQL under qemu-user.
    #[arg(long, conflicts_with_all = ["check", "smoke", "tag", "image", "only"])]
    try_arm64: bool,
}

/// One file of a release.
struct Artefact {
    name: &'static str,
    /// Writes it into the stage's output folder, and returns its path.
    make: fn(&Stage) -> Result<PathBuf>,
    /// Uses it as a user would.
    trial: fn(&Stage, &Path) -> Result<()>,
}

const ARTEFACTS: [Artefact; 9] = [
    Artefact { name: "archive", make: packages::make_archive, trial: trials::try_archive },
    Artefact { name: "sbom", make: sbom::make, trial: sbom::validate },
    Artefact { name: "debian", make: packages::make_debian, trial: trials::try_debian },
    Artefact { name: "image", make: image::make, trial: trials::try_image },
    Artefact { name: "wheel", make: packages::make_wheel, trial: trials::try_wheel },
    Artefact { name: "npm", make: packages::make_npm, trial: trials::try_npm },
    Artefact { name: "chart", make: chart::make, trial: chart::try_chart },
    Artefact { name: "manifests", make: chart::make_manifests, trial: chart::try_manifests },
    Artefact { name: "sqlserver", make: sqlserver::make, trial: sqlserver::compare },
];

/// The smoke leaves these to the step `clients`, which makes and tries them too.
const LIBRARIES: [Artefact; 5] = [
    Artefact {
        name: "csharp",
        make: |stage| libraries::make(stage, "csharp"),
        trial: |stage, file| libraries::follow_page(stage, "csharp", file),
    },
    Artefact {
        name: "go",
        make: |stage| libraries::make(stage, "go"),
        trial: |stage, file| libraries::follow_page(stage, "go", file),
    },
    Artefact {
        name: "java",
        make: |stage| libraries::make(stage, "java"),
        trial: |stage, file| libraries::follow_page(stage, "java", file),
    },
    Artefact {
        name: "python",
        make: |stage| libraries::make(stage, "python"),
        trial: |stage, file| libraries::follow_page(stage, "python", file),
    },
    Artefact {
        name: "typescript",
        make: |stage| libraries::make(stage, "typescript"),
        trial: |stage, file| libraries::follow_page(stage, "typescript", file),
    },
];

fn list_artefacts() -> impl Iterator<Item = &'static Artefact> {
    ARTEFACTS.iter().chain(&LIBRARIES)
}

impl Args {
    fn is_chosen(&self, name: &str) -> bool {
        if !self.only.is_empty() {
            return self.only.iter().any(|chosen| chosen == name);
        }
        // auditwheel and pipx alone take as long as the rest of the smoke.
        let is_slow = name == "wheel" || LIBRARIES.iter().any(|it| it.name == name);
        !(self.smoke && is_slow)
    }

    fn is_tried(&self) -> bool {
        self.check || self.smoke
    }
}

/// Makes the artefacts, and tries them if asked.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    if args.try_arm64 {
        return systems::try_arm64(&workspace, args.binary.as_deref()).map(|()| ExitCode::SUCCESS);
    }
    let version = env!("CARGO_PKG_VERSION");
    if let Some(tag) = &args.tag {
        ensure!(*tag == format!("v{version}"), "the tag is {tag}, but the version is {version}");
    }
    install_tools(&workspace, args)?;
    let binary = args.binary.clone().map_or_else(|| build_release(&workspace), Ok)?;
    let scratch = tempfile::tempdir().context("make a temporary folder")?;
    let (out, compression) = if args.smoke {
        (scratch.path().join("dist"), Compression::Fast)
    } else {
        (workspace.find_target()?.join("dist"), Compression::Small)
    };
    let prepare = |out| Stage::prepare(&workspace, &binary, &args.image, out, compression);
    let stage = prepare(out)?;
    let chosen: Vec<_> = list_artefacts().filter(|it| args.is_chosen(it.name)).collect();
    let files = make_all(&stage, &chosen)?;
    for file in &files {
        println!("{:>7.2} MB  {}", to_megabytes(file.metadata()?.len()), file.display());
    }
    if !args.is_tried() {
        return Ok(ExitCode::SUCCESS);
    }
    let mut verdicts = Vec::new();
    for (artefact, file) in chosen.iter().zip(&files) {
        verdicts.push(run_trial(artefact.name, || (artefact.trial)(&stage, file)));
    }
    verdicts.push(run_trial("workflows", || trials::lint_workflows(&stage)));
    if args.check {
        verdicts.extend(judge_binary(&stage));
        verdicts.push(run_trial("same bytes twice", || {
            compare(&stage, &prepare(scratch.path().join("again"))?, &chosen)
        }));
    }
    if args.check && args.only.is_empty() {
        verdicts.push(run_trial("cargo package", || trials::package_crates(&stage)));
    }
    let failed = verdicts.iter().filter(|has_passed| !**has_passed).count();
    let word = if failed == 0 { "ok" } else { "FAILED" };
    // In libtest's words, which `cargo xtask test` counts.
    println!("test result: {word}. {} passed; {failed} failed", verdicts.len() - failed);
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Writes the Debian package, the image and the chart of this binary into `out`.
pub(crate) fn make_for_guest(workspace: &Workspace, binary: &Path, out: PathBuf) -> Result<()> {
    let stage = Stage::prepare(workspace, binary, LOCAL_IMAGE, out, Compression::Fast)?;
    packages::make_debian(&stage)?;
    image::make(&stage)?;
    chart::make(&stage).map(drop)
}

/// Installs what the chosen artefacts need, and fails if something is still missing.
fn install_tools(workspace: &Workspace, args: &Args) -> Result<()> {
    packagers::install()?;
    let mut obstacle = packagers::explain_missing();
    if args.is_tried() && (args.is_chosen("chart") || args.is_chosen("manifests")) {
        packagers::install_kubernetes();
        obstacle = obstacle.or_else(packagers::explain_no_sandbox);
    } else if args.is_tried() {
        obstacle = obstacle.or_else(packagers::explain_no_namespaces);
    }
    if let Some(reason) = obstacle {
        bail!(reason);
    }
    if LIBRARIES.iter().any(|it| args.is_chosen(it.name)) {
        clients::install(workspace, false)?;
    }
    Ok(())
}

/// Checks which glibc the binary needs, and how much it has grown.
fn judge_binary(stage: &Stage) -> Vec<bool> {
    let binary = stage.binary();
    let check_versions = || systems::check_glibc_versions(stage.workspace, &binary);
    let mut verdicts = vec![run_trial("versions of glibc", check_versions)];
    if ARCH == "x86_64" {
        verdicts.push(run_trial("on the oldest glibc", || systems::try_oldest_glibc(stage)));
        for (name, file, accepted) in [
            ("size of the binary", binary, BINARY_BYTES),
            ("size of the image", image::path(stage), IMAGE_BYTES),
        ] {
            if file.exists() {
                verdicts.push(run_trial(name, || check_growth(file.metadata()?.len(), accepted)));
            }
        }
    }
    verdicts
}

/// Builds the binary with every adapter and without failpoints.
fn build_release(workspace: &Workspace) -> Result<PathBuf> {
    let mut build = workspace.cargo();
    build.args(["build", "--release", "--locked", "-p", "postrider-cli", "--bin", "postrider"]);
    process::require("build", build.args(["--features", "full"]))?;
    Ok(workspace.find_target()?.join("release/postrider"))
}

/// Makes the artefacts and `SHA256SUMS`, and returns the artefacts' files in the same order.
fn make_all(stage: &Stage, artefacts: &[&Artefact]) -> Result<Vec<PathBuf>> {
    let make = |artefact: &&Artefact| {
        (artefact.make)(stage).with_context(|| format!("make the artefact {}", artefact.name))
    };
    let files: Vec<PathBuf> = artefacts.iter().map(make).collect::<Result<_>>()?;
    let names = files.iter().filter_map(|file| file.file_name());
    let sums = read_output(stage.command("sha256sum").current_dir(&stage.out).args(names))?;
    write(&stage.out.join("SHA256SUMS"), sums)?;
    Ok(files)
}

/// Makes the artefacts again, and holds them against the checksums of the first ones.
fn compare(first: &Stage, second: &Stage, artefacts: &[&Artefact]) -> Result<()> {
    make_all(second, artefacts)?;
    let mut check = second.command("sha256sum");
    check.current_dir(&second.out).arg("--check").arg(first.out.join("SHA256SUMS"));
    process::require("sha256sum --check", &mut check).map(drop)
}

fn check_growth(bytes: u64, accepted: u64) -> Result<()> {
    println!("{:>7.2} MB  against {} MB", to_megabytes(bytes), to_megabytes(accepted));
    ensure!(
        bytes * 100 <= accepted * (100 + MAX_GROWTH_PERCENT),
        "it has grown by more than {MAX_GROWTH_PERCENT}%; find the cause, or record the new size \
         in xtask/src/dist/mod.rs"
    );
    Ok(())
}

fn to_megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Runs a trial, prints its line, and returns whether it passed.
fn run_trial(name: &str, trial: impl FnOnce() -> Result<()>) -> bool {
    let started = Instant::now();
    let result = trial();
    let word = if result.is_ok() { "passed" } else { "FAILED" };
    println!("{name:<20} {word} {:>6.1} s", started.elapsed().as_secs_f64());
    result.inspect_err(|error| println!("{error:#}")).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_of_more_than_a_tenth_fails() {
        let verdicts = [500, 1100, 1101].map(|bytes| check_growth(bytes, 1000).is_ok());
        assert_eq!(verdicts, [true, true, false]);
    }
}
