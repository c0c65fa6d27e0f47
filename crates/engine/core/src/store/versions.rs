//! Decides whether this program may run on the version of the tables that it has found.

use crate::{Error, Result, codes};

/// Fails with `Corrupt` if the tables are too new for this program.
///
/// The tables have version `found`, and may be used by programs that know version `oldest` or
/// later. `known` is the newest version that this program knows.
pub fn check_compatible(found: i64, oldest: i64, known: i64) -> Result<()> {
    if oldest > known {
        return Err(Error::corrupt(format!(
            "Postrider's tables have version {found}, but the newest version that this program \
             knows is {known}"
        ))
        .with_remedy(format!("install the newer program (for table version {oldest} or later)"))
        .with_code(codes::SOURCE_NEWER_SCHEMA));
    }
    Ok(())
}

/// Fails with `Permanent` if the tables' version `found` is older than this program's version
/// `known`. A store calls this if it may not upgrade the tables.
pub fn check_current(found: i64, known: i64) -> Result<()> {
    if found < known {
        return Err(Error::permanent(format!(
            "Postrider's tables have version {found}, but this program needs {known}"
        ))
        .with_remedy("run `postrider init` first")
        .with_code(codes::SOURCE_SCHEMA));
    }
    Ok(())
}
