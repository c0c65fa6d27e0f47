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
mod trials;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};

use self::stage::{Compression, Stage, write};
use crate::test::packagers;
use crate::workspace::{Workspace, read_output};
use crate::{clients, process};

/// The most that the stripped binary and the compressed image may weigh (#20).
const MAX_BINARY_BYTES: u64 = 40_000_000;
const MAX_IMAGE_BYTES: u64 = 30_000_000;

/// Folds identical functions and packs the relocations. Without both, the binary is too large.
/// The first needs lld, Rust's linker on x86-64. The second needs glibc 2.36 at run time.
const LINK_FLAGS: &str = "-Clink-arg=-Wl,--icf=all,-z,pack-relative-relocs";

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
    Artefact { name: "bill of materials", make: sbom::make, trial: sbom::validate },
    Artefact { name: "Debian package", make: packages::make_debian, trial: trials::try_debian },
    Artefact { name: "image", make: image::make, trial: trials::try_image },
    Artefact { name: "wheel", make: packages::make_wheel, trial: trials::try_wheel },
    Artefact { name: "npm package", make: packages::make_npm, trial: trials::try_npm },
    Artefact { name: "chart", make: chart::make, trial: chart::try_chart },
    Artefact { name: "manifests", make: chart::make_manifests, trial: chart::try_manifests },
    Artefact { name: "T-SQL scripts", make: sqlserver::make, trial: sqlserver::compare },
];

/// The smoke leaves these to the step `clients`, which makes and tries them too.
const LIBRARIES: [Artefact; 5] = [
    Artefact {
        name: "C# client",
        make: |stage| libraries::make(stage, "csharp"),
        trial: |stage, file| libraries::follow_page(stage, "csharp", file),
    },
    Artefact {
        name: "Go client",
        make: |stage| libraries::make(stage, "go"),
        trial: |stage, file| libraries::follow_page(stage, "go", file),
    },
    Artefact {
        name: "Java client",
        make: |stage| libraries::make(stage, "java"),
        trial: |stage, file| libraries::follow_page(stage, "java", file),
    },
    Artefact {
        name: "Python client",
        make: |stage| libraries::make(stage, "python"),
        trial: |stage, file| libraries::follow_page(stage, "python", file),
    },
    Artefact {
        name: "TypeScript client",
        make: |stage| libraries::make(stage, "typescript"),
        trial: |stage, file| libraries::follow_page(stage, "typescript", file),
    },
];

/// Makes the artefacts, and tries them if asked.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    let version = env!("CARGO_PKG_VERSION");
    let is_tried = args.check || args.smoke;
    if let Some(tag) = &args.tag {
        ensure!(*tag == format!("v{version}"), "the tag is {tag}, but the version is {version}");
    }
    packagers::install()?;
    if is_tried {
        packagers::install_kubernetes();
    }
    let no_sandbox = || is_tried.then(packagers::explain_no_sandbox).flatten();
    if let Some(reason) = packagers::explain_missing().or_else(no_sandbox) {
        bail!(reason);
    }
    let binary = args.binary.clone().map_or_else(|| build_release(&workspace), Ok)?;
    let scratch = tempfile::tempdir().context("make a temporary folder")?;
    let (out, compression) = if args.smoke {
        (scratch.path().join("dist"), Compression::Fast)
    } else {
        (workspace.find_target()?.join("dist"), Compression::Small)
    };
    let stage = Stage::prepare(&workspace, &binary, out, compression)?;
    // auditwheel and pipx alone take as long as the rest of the smoke.
    let mut chosen: Vec<_> =
        ARTEFACTS.iter().filter(|a| !args.smoke || a.name != "wheel").collect();
    if !args.smoke {
        clients::install(&workspace, false)?;
        chosen.extend(&LIBRARIES);
    }
    let files = make_all(&stage, &chosen)?;
    for file in &files {
        println!("{:>7.2} MB  {}", to_megabytes(file.metadata()?.len()), file.display());
    }
    if !is_tried {
        return Ok(ExitCode::SUCCESS);
    }
    let mut verdicts = Vec::new();
    for (artefact, file) in chosen.iter().zip(&files) {
        verdicts.push(run_trial(artefact.name, || (artefact.trial)(&stage, file)));
    }
    verdicts.push(run_trial("workflows", || trials::lint_workflows(&stage)));
    if args.check {
        verdicts.push(run_trial("size of the binary", || {
            check_size(&stage.binary(), MAX_BINARY_BYTES)
        }));
        verdicts.push(run_trial("size of the image", || {
            check_size(&image::path(&stage), MAX_IMAGE_BYTES)
        }));
        verdicts.push(run_trial("same bytes twice", || {
            let second = scratch.path().join("again");
            compare(&stage, &Stage::prepare(&workspace, &binary, second, compression)?, &chosen)
        }));
        verdicts.push(run_trial("cargo package", || trials::package_crates(&stage)));
    }
    let failed = verdicts.iter().filter(|has_passed| !**has_passed).count();
    let word = if failed == 0 { "ok" } else { "FAILED" };
    // In libtest's words, which `cargo xtask test` counts.
    println!("test result: {word}. {} passed; {failed} failed", verdicts.len() - failed);
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Builds the binary with every adapter and without failpoints.
fn build_release(workspace: &Workspace) -> Result<PathBuf> {
    let mut build = workspace.cargo();
    // `cargo rustc` passes the flags to the last crate only, so other release builds are reused.
    build.args(["rustc", "--release", "--locked", "-p", "postrider-cli", "--bin", "postrider"]);
    process::require("build", build.args(["--features", "full", "--", LINK_FLAGS]))?;
    Ok(workspace.find_target()?.join("release/postrider"))
}

/// Makes the artefacts and `SHA256SUMS`, and returns the artefacts' files in the same order.
fn make_all(stage: &Stage, artefacts: &[&Artefact]) -> Result<Vec<PathBuf>> {
    let make = |artefact: &&Artefact| {
        (artefact.make)(stage).with_context(|| format!("make the {}", artefact.name))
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

fn check_size(file: &Path, max_bytes: u64) -> Result<()> {
    let bytes = file.metadata().with_context(|| format!("find {}", file.display()))?.len();
    println!("{:>7.2} MB  of at most {} MB", to_megabytes(bytes), to_megabytes(max_bytes));
    ensure!(bytes <= max_bytes, "{} bytes too large", bytes - max_bytes);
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
