//! Checks the folder, permissions, free space and file system of a file that the relay writes.
//!
//! Invariant: no file is opened or created.

use std::path::{Path, PathBuf};

use postrider_core::{Code, Error, Notice, codes};

use crate::checklist::{Checklist, Finding, run_bounded};
use crate::platform;
use crate::text::format_size;

/// With less free disk space than this, the doctor reports a finding. It is enough for a few of the
/// largest events, which SQLite writes twice.
const MIN_FREE_BYTES: u64 = 256 * 1024 * 1024;
/// The file systems that are lost at a reboot: tmpfs and ramfs, by their numbers in statfs(2).
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// Network file systems, by their numbers in statfs(2).
const REMOTE: [(u32, &str); 6] = [
    (0x6969, "NFS"),
    (0x517b, "SMB"),
    (0xff53_4d42, "CIFS"),
    (0xfe53_4d42, "SMB2"),
    (0x0102_1997, "9P"),
    (0x00c3_6400, "Ceph"),
];

/// What the relay keeps in a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FileContent {
    /// A SQLite database.
    Database,
    /// Any other file.
    Plain,
}

type CheckResults = Vec<(&'static Code, Option<Finding>)>;

/// Checks a file's folder, permissions, free space and file system, and records the results.
/// Returns `false` if the folder is missing or does not respond, or the file cannot be written.
pub async fn examine_file(checklist: &mut Checklist, path: PathBuf, content: FileContent) -> bool {
    // A network mount can hang, so the system calls run on a blocking thread.
    let inspected = tokio::task::spawn_blocking(move || inspect_file(&path, content));
    let failed = |cause| Error::transient("inspect the file").with_source(cause);
    let results = run_bounded(async { inspected.await.map_err(failed) }).await;
    let results = results.unwrap_or_else(|error| {
        vec![(codes::FILE_FOLDER, Some(Finding::new(error.chain(), "check the disk or the mount")))]
    });
    let blocks = |id| [codes::FILE_FOLDER, codes::FILE_RIGHTS].contains(&id);
    let is_usable = !results.iter().any(|(id, finding)| blocks(*id) && finding.is_some());
    for (id, finding) in results {
        checklist.record(id, finding);
    }
    is_usable
}

fn inspect_file(path: &Path, content: FileContent) -> CheckResults {
    let parent = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = parent.unwrap_or(Path::new("."));
    if folder.try_exists().is_ok_and(|exists| !exists) {
        let found = format!("the folder {folder:?} does not exist");
        let remedy = platform::advise_new_folder(folder);
        return vec![(codes::FILE_FOLDER, Some(Finding::new(found, remedy)))];
    }
    let mut results =
        vec![(codes::FILE_FOLDER, None), (codes::FILE_RIGHTS, check_rights(path, folder))];
    let free = platform::read_free_bytes(folder);
    results.extend(free.map(|free| (codes::FILE_SPACE, check_space(folder, free))));
    let system = platform::read_file_system(folder);
    results.extend(system.into_iter().flat_map(|number| check_system(folder, number, content)));
    results
}

fn check_rights(path: &Path, folder: &Path) -> Option<Finding> {
    if path.is_dir() {
        return Some(Finding::new(format!("{path:?} is a folder"), "set the path to a file"));
    }
    platform::check_access(path, folder)
}

fn check_space(folder: &Path, free_bytes: u64) -> Option<Finding> {
    let found = format!("the disk of {folder:?} has {} free", format_size(free_bytes));
    let remedy = format!("free at least {}, or enlarge the disk", format_size(MIN_FREE_BYTES));
    (free_bytes < MIN_FREE_BYTES).then(|| Finding::new(found, remedy))
}

fn check_system(folder: &Path, number: u32, content: FileContent) -> CheckResults {
    let describe = |system| {
        Finding::new(format!("{folder:?} is on {system}"), "move the file to a local disk")
    };
    let volatile = IN_MEMORY.contains(&number).then(|| describe("a file system in memory"));
    let mut results = vec![(codes::FILE_VOLATILE, volatile)];
    if content != FileContent::Plain {
        let remote = REMOTE.iter().find(|(known, _)| *known == number);
        results.push((codes::FILE_NETWORK, remote.map(|(_, name)| describe(name))));
    }
    results
}

/// The bits of a mode that let other users read or write.
const OTHERS_READ_OR_WRITE: u32 = 0o006;

/// Returns a finding with its remedy if the file's mode lets every user read or write it.
pub fn describe_if_public(path: &Path) -> Option<Notice> {
    let mode = platform::read_mode(&path.metadata().ok().filter(|metadata| metadata.is_file())?)?;
    (mode & OTHERS_READ_OR_WRITE != 0).then(|| {
        let notice = codes::CONFIG_FILE_MODE
            .notice(format!("the file is open to all users (mode {mode:04o})"));
        notice.with_remedy(format!("run chmod o-rwx {path:?}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_database_needs_a_local_file_system() {
        let found = |number, content| -> Vec<_> {
            let results = check_system(Path::new("data"), number, content).into_iter();
            results.filter_map(|(id, finding)| finding.map(|_| id)).collect()
        };
        let nfs = 0x6969;
        let tmpfs = 0x0102_1994;
        let ext4 = 0xef53;
        assert_eq!(found(nfs, FileContent::Database), [codes::FILE_NETWORK]);
        assert_eq!(found(tmpfs, FileContent::Plain), [codes::FILE_VOLATILE]);
        assert!(
            found(nfs, FileContent::Plain).is_empty()
                && found(ext4, FileContent::Database).is_empty()
        );
    }

    #[test]
    fn a_nearly_full_disk_is_found() {
        let finding = check_space(Path::new("data"), 20 << 20).expect("found");
        assert!(finding.found.contains("20 MiB free"), "{finding:?}");
        assert_eq!(check_space(Path::new("data"), 1 << 30), None);
    }
}
