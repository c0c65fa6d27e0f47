//! Reads and writes one mirror, in a file or in a database.
//!
//! Invariant: every call ends within its time limit, also on a disk that hangs.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Result};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::database::MirrorDatabase;
use super::entry::{MirrorEntry, MirrorUpdate};
use super::facts::{Owner, SourceInfo};
use super::file::MirrorFile;
use crate::codes;
use crate::config::MirrorTarget;

/// The timeout for one call to a mirror.
const WITHIN: Duration = Duration::from_secs(10);

pub(super) enum MirrorStorage {
    File(Arc<Mutex<MirrorFile>>),
    Database(MirrorDatabase),
}

impl MirrorStorage {
    /// Returns the mirror's file or database, and its location for messages, without secrets. Does
    /// not connect.
    pub(super) fn new(config: MirrorTarget) -> Result<(Self, String)> {
        Ok(match config {
            MirrorTarget::File(path) => {
                let location = format!("file {}", path.display());
                (Self::File(Arc::new(Mutex::new(MirrorFile::new(path)))), location)
            }
            MirrorTarget::Database(config) => {
                let database = MirrorDatabase::new(&config)?;
                let location = database.location.clone();
                (Self::Database(database), location)
            }
        })
    }

    /// Checks that the mirror can be read and written, and creates its table if that is missing.
    pub(super) async fn check(&self, facts: &SourceInfo) -> Result<()> {
        let owner = facts.owner.clone();
        match self {
            Self::File(file) => run_blocking(file, move |file| file.check_access(&owner)).await,
            Self::Database(database) => {
                with_timeout(database.ensure_table(&owner, facts.system)).await
            }
        }
    }

    /// Returns each consumer's checkpoint in the mirror. Fails if one is damaged.
    pub(super) async fn list(&self, owner: &Owner) -> Result<Vec<(String, MirrorEntry)>> {
        let owner = owner.clone();
        match self {
            Self::File(file) => run_blocking(file, move |file| file.list(&owner)).await,
            Self::Database(database) => with_timeout(database.list(&owner)).await,
        }
    }

    /// Writes the checkpoints, and returns the indexes of those refused because the mirror already
    /// has a later one.
    pub(super) async fn write(
        &self,
        owner: Owner,
        entries: Vec<MirrorUpdate>,
    ) -> Result<Vec<usize>> {
        match self {
            Self::File(file) => run_blocking(file, move |file| file.write(&owner, &entries)).await,
            Self::Database(database) => with_timeout(database.write(&owner, &entries)).await,
        }
    }

    /// Removes a consumer's checkpoint from the mirror, and returns whether there was one.
    pub(super) async fn forget(&self, owner: Owner, consumer: String) -> Result<bool> {
        match self {
            Self::File(file) => {
                run_blocking(file, move |file| file.forget(&owner, &consumer)).await
            }
            Self::Database(database) => with_timeout(database.forget(&owner, &consumer)).await,
        }
    }
}

pub(super) fn report_timeout() -> Error {
    Error::transient("no answer in time").with_code(codes::NET_CONNECT)
}

pub(super) async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(WITHIN, work).await.unwrap_or_else(|_| Err(report_timeout()))
}

/// Runs `work` on a thread that may wait for a disk.
async fn run_blocking<T: Send + 'static>(
    file: &Arc<Mutex<MirrorFile>>,
    work: impl FnOnce(&MirrorFile) -> Result<T> + Send + 'static,
) -> Result<T> {
    with_timeout(async {
        // The thread keeps the lock, so a disk that hangs takes one thread and no more.
        let file = Arc::clone(file).lock_owned().await;
        let done = tokio::task::spawn_blocking(move || work(&file)).await;
        done.unwrap_or_else(|error| Err(Error::transient("the disk").with_source(error)))
    })
    .await
}
