//! Microsoft's T-SQL parser, with which tests check SQL when no SQL Server is available.
//!
//! Invariant: a text is accepted only if every batch of it parses in the grammar asked for.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::error::{Error, IoContext, Result};
use crate::{programs, python};

/// A version of SQL Server, whose grammar is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grammar {
    /// SQL Server 2016, the oldest that is supported.
    V2016,
    /// SQL Server 2022.
    V2022,
}

impl Grammar {
    /// Both that texts have to pass.
    pub const ALL: [Self; 2] = [Self::V2016, Self::V2022];

    fn name(self) -> &'static str {
        match self {
            Self::V2016 => "2016",
            Self::V2022 => "2022",
        }
    }
}

/// Where the parser's program is.
///
/// # Errors
///
/// If it is not installed; the text says how to install it.
pub fn find_program() -> Result<PathBuf> {
    let program = python::folder().join("bin").join("maxdop");
    if program.is_file() { Ok(program) } else { programs::find("maxdop") }
}

/// What the parser says about a file: nothing if all of it parses, else line, column and remark of
/// the first mistake in each batch that does not.
///
/// # Errors
///
/// If the program is missing or can't be started.
pub fn find_syntax_errors(file: &Path, grammar: Grammar) -> Result<Option<String>> {
    let mut command = Command::new(find_program()?);
    command.arg("--parser-version").arg(grammar.name()).arg(file).stdin(Stdio::null());
    let ran = command.output().during(|| "start maxdop".to_owned())?;
    if ran.status.success() {
        return Ok(None);
    }
    let said = String::from_utf8_lossy(&ran.stderr).trim().to_owned();
    if said.contains("(error ") {
        return Ok(Some(said));
    }
    Err(Error::failed("maxdop", said))
}
