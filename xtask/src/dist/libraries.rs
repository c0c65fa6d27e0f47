//! The packages of `clients/`, which the kit makes and tries.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::stage::Stage;
use crate::clients::kit;
use crate::process;
use crate::test::servers;

pub(super) fn make(stage: &Stage, language: &str) -> Result<PathBuf> {
    let mut pack = kit(stage.workspace, "pack", false);
    pack.args([language, "--out"]).arg(&stage.out).env("SOURCE_DATE_EPOCH", &stage.epoch);
    Ok(process::require(language, &mut pack)?.trim().into())
}

/// Installs the file into an empty project, and follows the language's page there.
pub(super) fn follow_page(stage: &Stage, language: &str, package: &Path) -> Result<()> {
    servers::install_systems_postgres()?;
    let mut page = kit(stage.workspace, "page", true);
    page.args([language, "--package"]).arg(package).arg("--binary").arg(stage.binary());
    process::require(language, &mut page).map(drop)
}
