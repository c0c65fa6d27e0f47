//! Fills a small disk.
//!
//! What lives here: writing until no byte fits. What does not: mounting the disk (`world/`).

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};

/// Writes a file until its disk has no byte left.
pub(crate) fn fill(path: &Path) -> Result<()> {
    let mut file = File::create(path).context("fill the disk")?;
    for block in [1 << 20, 4096, 1] {
        let zeros = vec![0u8; block];
        while file.write_all(&zeros).is_ok() {}
    }
    Ok(())
}
