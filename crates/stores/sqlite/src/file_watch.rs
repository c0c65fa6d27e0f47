//! Detects that the database's path no longer names the files that are open.
//!
//! Invariant: no file is opened here, because closing it would drop SQLite's locks. The writer
//! keeps the known files open, so no other file can get their inodes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use postrider_core::{Error, Result};
use rusqlite::Connection;

use crate::platform::{FileId, identify};

/// How often the files are checked. This is far below a lease's time to live, and rare enough not
/// to slow a busy writer.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// How long to wait before opening a file that has replaced the database, so that the script that
/// put it there can finish.
const SETTLE_FOR: Duration = Duration::from_secs(1);
/// For this long after the database file was replaced, a refused position may come from the former
/// file. The reader then gets `Fenced` instead of `Permanent`. The time covers several of its
/// retries.
const OLD_READERS_FOR: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
struct Files {
    database: FileId,
    /// The `-wal` and `-shm` files, if they exist.
    logs: [Option<FileId>; 2],
}

impl Files {
    fn find(path: &Path) -> io::Result<Self> {
        let path = path.canonicalize()?;
        let find_log = |suffix: &str| {
            let mut name = path.clone().into_os_string();
            name.push(suffix);
            identify(Path::new(&name)).ok()
        };
        Ok(Self { database: identify(&path)?, logs: [find_log("-wal"), find_log("-shm")] })
    }

    fn has_all_of(&self, other: &Self) -> bool {
        self.database == other.database
            && other.logs.iter().all(|log| log.is_none() || self.logs.contains(log))
    }

    fn has_log_of(&self, other: &Self) -> bool {
        self.logs.iter().any(|log| log.is_some() && other.logs.contains(log))
    }
}

#[derive(Default)]
struct State {
    /// The files that the writer has open; `None` for a database that has no file.
    open: Option<Files>,
    /// The time of the last check, if it found that the path still names the open files.
    confirmed_at: Option<Instant>,
    /// The new file, and when it was first seen.
    candidate: Option<(FileId, Instant)>,
    replaced_at: Option<Instant>,
}

/// Compares the files at the database's path with those that the writer has open.
pub(crate) struct FileWatch {
    pub(crate) path: PathBuf,
    state: Mutex<State>,
}

impl FileWatch {
    /// Watches the files of `writer`, which must have read from them.
    pub(crate) fn new(configured: &Path, writer: &Connection) -> Self {
        // Prefer the configured path. SQLite's own path has symbolic links resolved, so it would
        // not show that a link was changed.
        let path = match std::path::absolute(configured) {
            Ok(path) if path.exists() => path,
            _ => PathBuf::from(writer.path().unwrap_or_default()),
        };
        let state = State { open: Files::find(&path).ok(), ..State::default() };
        Self { path, state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when the writer last moved to a new file. Connections from before then read the old
    /// file.
    pub(crate) fn get_replaced_at(&self) -> Option<Instant> {
        self.lock().replaced_at
    }

    /// Returns whether the database file was replaced so recently that a reader's position may come
    /// from the former file.
    pub(crate) fn is_recently_replaced(&self) -> bool {
        self.get_replaced_at().is_some_and(|at| at.elapsed() < OLD_READERS_FOR)
    }

    /// Returns whether the path still names the open files. The answer may be [`CHECK_EVERY`] old.
    pub(crate) fn is_unchanged(&self) -> bool {
        let confirmed_at = self.lock().confirmed_at;
        confirmed_at.is_some_and(|at| at.elapsed() < CHECK_EVERY)
            || matches!(self.has_new_file(), Ok(false))
    }

    /// Returns whether another file has replaced the database and is ready to be opened. Fails if
    /// neither the old nor a new file can be used, for example because the file was removed.
    pub(crate) fn has_new_file(&self) -> Result<bool> {
        let mut state = self.lock();
        let Some(open) = state.open else { return Ok(false) };
        state.confirmed_at = None;
        let candidate = state.candidate.take();
        let found = match Files::find(&self.path) {
            Ok(found) if !found.has_all_of(&open) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(self.describe("was removed").with_remedy("restore it"));
            }
            // Another error, such as a missing right on the folder, is no sign of a change.
            Ok(_) | Err(_) => {
                state.confirmed_at = Some(Instant::now());
                return Ok(false);
            }
        };
        if found.database == open.database {
            return Err(self.describe("lost its -wal or -shm file while in use").with_remedy(
                "back up the database file, restart all programs that use it, and run PRAGMA \
                 integrity_check",
            ));
        }
        if found.has_log_of(&open) {
            let problem =
                "was replaced, but the old -wal and -shm files are still there and would damage it";
            return Err(self.describe(problem).with_remedy("remove these two files"));
        }
        let since = match candidate {
            Some((file, since)) if file == found.database => since,
            _ => Instant::now(),
        };
        state.candidate = Some((found.database, since));
        if since.elapsed() < SETTLE_FOR {
            return Err(self.describe("was just replaced").with_remedy("try again"));
        }
        Ok(true)
    }

    /// Watches the new file from now on. The new writer must have read from it.
    pub(crate) fn accept_new_file(&self) -> Result<()> {
        let mut state = self.lock();
        match (Files::find(&self.path), state.candidate) {
            (Ok(found), Some((file, _))) if found.database == file => {
                *state = State {
                    open: Some(found),
                    replaced_at: Some(Instant::now()),
                    ..State::default()
                };
                Ok(())
            }
            _ => Err(self.describe("was replaced again").with_remedy("try again")),
        }
    }

    /// Returns an error about the file. It is `Transient`, because each call checks again.
    pub(crate) fn describe(&self, problem: &str) -> Error {
        Error::transient(format!("the database file {} {problem}", self.path.display()))
    }
}
