//! Microsoft's own clients of Azure Cosmos DB, for tests that drive them.
//!
//! Invariant: an installation of an older version counts as missing.

use std::path::PathBuf;

use crate::error::{Error, Result};
use crate::{programs, python};

/// The name and version of the client for Node.js.
pub const NPM_PACKAGE: &str = "@azure/cosmos@4.10.4";

/// A client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sdk {
    /// For Python, from PyPI.
    Python,
    /// For Node.js, from npm.
    JavaScript,
}

impl Sdk {
    /// Returns where it is kept: a virtual environment, or a folder with `node_modules`.
    pub fn folder(self) -> PathBuf {
        match self {
            Self::Python => python::folder(),
            Self::JavaScript => programs::cache_folder("azure-cosmos-js-4.10.4"),
        }
    }

    /// The program that runs a script which uses it.
    ///
    /// # Errors
    ///
    /// If the client or the program is not installed; the text says how to install it.
    pub fn find_program(self) -> Result<PathBuf> {
        let manifest = self.folder().join("node_modules/@azure/cosmos/package.json");
        match self {
            Self::Python => python::find_program(),
            Self::JavaScript if manifest.is_file() => programs::find("node"),
            Self::JavaScript => Err(Error::missing(NPM_PACKAGE)),
        }
    }
}
