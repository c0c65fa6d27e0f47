//! Names of earlier releases, so that programs written against them still compile.

use std::path::PathBuf;

use crate::JsonlConfig;

impl JsonlConfig {
    #[deprecated(note = "renamed to `new`")]
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self::new(path)
    }
}
