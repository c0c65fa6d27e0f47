//! Decides whether this program, whose tables have version `known`, may run on those it `found`.

use crate::{Error, Result, codes};

/// Refuses newer tables with `Corrupt`, unless the `oldest` version that they allow is known.
pub fn check_compatible(found: i64, oldest: i64, known: i64) -> Result<()> {
    if oldest > known {
        return Err(Error::corrupt(format!(
            "Postrider's tables have version {found}, but the newest version that this program \
             knows is {known}; install the newer program (for table version {oldest} or later)"
        ))
        .with_code(codes::SOURCE_NEWER_SCHEMA));
    }
    Ok(())
}

/// Refuses older tables with `Permanent`, for a store that may not upgrade them.
pub fn check_current(found: i64, known: i64) -> Result<()> {
    if found < known {
        return Err(Error::permanent(format!(
            "Postrider's tables have version {found}, but this program needs {known}; run \
             `postrider init` first"
        ))
        .with_code(codes::SOURCE_SCHEMA));
    }
    Ok(())
}
