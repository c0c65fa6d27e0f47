//! Keeps files away from other users of this host.
//!
//! What lives here: the umask of the process, and the finding for a file that everybody can use.
//! What does not: which files matter (`config/weak.rs`).
//! Invariant: nothing here changes a file that exists.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::umask;

/// The bits of a mode that let other users read or write.
const OTHERS_READ_OR_WRITE: u32 = 0o006;

/// Denies other users every file that this process creates, from its first moment.
pub(crate) fn restrict_new_files() {
    let before = umask(Mode::RWXO);
    umask(before | Mode::RWXO);
}

/// Returns a finding with its remedy if the file's mode lets every user read or write it.
pub(crate) fn describe_if_public(path: &Path) -> Option<String> {
    let mode = path.metadata().ok().filter(|facts| facts.is_file())?.mode() & 0o777;
    (mode & OTHERS_READ_OR_WRITE != 0).then(|| {
        format!("the file is open to all users (mode {mode:04o}); run chmod o-rwx {path:?}")
    })
}
