//! The one Python environment that holds every package that tests need.
//!
//! Invariant: it counts as installed only when its receipt equals `requirements.txt`, so an old or
//! interrupted installation is never used.

use std::path::PathBuf;

use crate::error::{Error, Result};
use crate::programs;

/// The packages with their versions, as pip reads them.
pub const REQUIREMENTS: &str = include_str!("../requirements.txt");

/// Returns the folder of the virtual environment.
pub fn folder() -> PathBuf {
    programs::cache_folder("python")
}

/// Returns the file that holds [`REQUIREMENTS`] once all of them are installed.
pub fn receipt() -> PathBuf {
    folder().join("installed.txt")
}

/// Returns the interpreter.
///
/// # Errors
///
/// If the packages are not installed; the text says how to install them.
pub fn find_program() -> Result<PathBuf> {
    let program = folder().join("bin/python3");
    let installed = std::fs::read_to_string(receipt()).unwrap_or_default();
    if installed != REQUIREMENTS || !program.is_file() {
        return Err(Error::missing("the Python environment for tests"));
    }
    Ok(program)
}

/// Finds a file or folder of an installed package.
pub(crate) fn find(path: &str) -> Result<PathBuf> {
    find_program()?;
    let versions = std::fs::read_dir(folder().join("lib")).into_iter().flatten().flatten();
    let mut places = versions.map(|python| python.path().join("site-packages").join(path));
    places.find(|place| place.exists()).ok_or_else(|| Error::missing(path))
}
