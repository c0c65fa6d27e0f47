//! What differs between operating systems.

/// Returns the device and inode of standard error, as systemd writes them in `JOURNAL_STREAM`.
#[cfg(unix)]
pub(crate) fn identify_stderr() -> Option<String> {
    use std::os::unix::fs::MetadataExt;

    let metadata = examine_stderr()?;
    Some(format!("{}:{}", metadata.dev(), metadata.ino()))
}

/// Returns whether standard error is a regular file.
#[cfg(unix)]
pub(crate) fn is_stderr_a_file() -> bool {
    examine_stderr().is_some_and(|metadata| metadata.is_file())
}

#[cfg(unix)]
fn examine_stderr() -> Option<std::fs::Metadata> {
    use std::os::fd::AsFd;

    let copy = std::io::stderr().as_fd().try_clone_to_owned().ok()?;
    std::fs::File::from(copy).metadata().ok()
}

/// Returns `None`, because only Unix has a journal.
#[cfg(not(unix))]
pub(crate) fn identify_stderr() -> Option<String> {
    None
}

/// Returns false, because a pipe's metadata on Windows can look like a file's.
#[cfg(not(unix))]
pub(crate) fn is_stderr_a_file() -> bool {
    false
}
