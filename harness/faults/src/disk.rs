//! A small disk that can be filled.

use std::ffi::CStr;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

const FILLER: &str = "filler";

/// A file system in memory. It is unmounted when dropped.
pub(crate) struct Disk(PathBuf);

impl Disk {
    /// Mounts one on an existing folder. `size` is an option of tmpfs, such as `size=48m`.
    pub(crate) fn mount(folder: &Path, size: &CStr) -> Result<Self> {
        mount("tmpfs", folder, "tmpfs", MountFlags::empty(), size)
            .context("mount a small disk: run in a mount namespace of one's own")?;
        Ok(Self(folder.to_owned()))
    }

    /// Writes a file until no byte is left.
    pub(crate) fn fill(&self) -> Result<()> {
        let mut file = File::create(self.0.join(FILLER)).context("fill the disk")?;
        for block in [1 << 20, 4096, 1] {
            let zeros = vec![0u8; block];
            while file.write_all(&zeros).is_ok() {}
        }
        Ok(())
    }

    /// Removes that file.
    pub(crate) fn free(&self) -> Result<()> {
        std::fs::remove_file(self.0.join(FILLER)).context("free the disk")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // What can't be unmounted goes with this process's mount namespace.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}
