//! The calls to the feed, and what a reader receives when one fails.
//!
//! What lives here: the list of partitions, the log of failures, and distinguishing a lost cursor
//! from a broken database. What does not: sharing pages (`pages.rs`).
//! Invariant: a cursor is reported as gone only while other positions can be read.

use std::collections::HashMap;
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::time::Duration;

use postrider_core::ulid::Ulid;
use postrider_core::{
    Backoff, BatchLimit, Error, ErrorKind, Feed, FeedPage, ListedPartition, PartitionId,
    PartitionState, Position, Result, Retry, Successor, Timestamp,
};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::cursor::FeedPosition;
use crate::problem::{ApiResult, CURSOR_GONE, Problem, UNAVAILABLE};

/// Enough to see whether a position can be read, and whether anything follows.
pub(crate) const ONE_ENTRY: BatchLimit = BatchLimit { records: 1, bytes: 1 };
/// How long a discovery, a failure or a health check is reused.
const REUSE_FOR: Duration = Duration::from_secs(1);

/// All partitions, parents before their children.
pub(crate) type Listing = Arc<[ListedPartition]>;

/// The feed of one server.
pub(crate) struct Database {
    pub(crate) feed: Arc<dyn Feed>,
    started: Instant,
    failures: StdMutex<Retry>,
    /// The last listing and when it began. Requests use it without a wait.
    listing: StdMutex<Option<(Instant, Listing)>>,
    /// Held while the partitions are listed. Keeps when that last failed.
    listing_failed: Mutex<Option<Instant>>,
    heads: Mutex<HashMap<PartitionId, (Instant, Position)>>,
    checked: Mutex<Option<(Instant, Result<()>)>>,
}

impl Database {
    pub(crate) fn new(feed: Arc<dyn Feed>) -> Self {
        Self {
            feed,
            started: Instant::now(),
            failures: StdMutex::new(Retry::new("serving the feed", Backoff::fixed(REUSE_FOR))),
            listing: StdMutex::default(),
            listing_failed: Mutex::default(),
            heads: Mutex::default(),
            checked: Mutex::default(),
        }
    }

    /// Logs a failure unless it was logged lately, and returns the reader's response.
    pub(crate) fn report(&self, error: &Error) -> Problem {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.record_failure(error, self.started.elapsed());
        UNAVAILABLE
    }

    /// Returns the last listing, however old. A read finds out when a partition has ended.
    pub(crate) async fn list_known(&self) -> ApiResult<Listing> {
        self.list_since(self.started).await
    }

    /// Returns a listing that is at most a second old.
    pub(crate) async fn list_recent(&self) -> ApiResult<Listing> {
        self.list_since(Instant::now().checked_sub(REUSE_FOR).unwrap_or(self.started)).await
    }

    /// Returns a listing that began at or after `since`. Concurrent calls share one.
    pub(crate) async fn list_since(&self, since: Instant) -> ApiResult<Listing> {
        let lock = || self.listing.lock().unwrap_or_else(PoisonError::into_inner);
        let find = || lock().clone().filter(|(at, _)| *at >= since).map(|(_, listing)| listing);
        if let Some(listing) = find() {
            return Ok(listing);
        }
        let mut failed_at = self.listing_failed.lock().await;
        if let Some(listing) = find() {
            return Ok(listing);
        }
        if failed_at.is_some_and(|at| at.elapsed() < REUSE_FOR) {
            return Err(UNAVAILABLE);
        }
        let began = Instant::now();
        let listed = self.feed.list_partitions().await;
        *failed_at = listed.is_err().then(Instant::now);
        let listing = Listing::from(listed.map_err(|error| self.report(&error))?);
        *lock() = Some((began, Arc::clone(&listing)));
        Ok(listing)
    }

    /// Returns the state of a partition that a read has found to have ended.
    pub(crate) async fn find_ended_state(&self, id: &PartitionId) -> ApiResult<PartitionState> {
        let find = |listing: Listing| {
            let state = listing.iter().find(|listed| listed.id == *id)?.state;
            (state != PartitionState::Open).then_some(state)
        };
        match find(self.list_known().await?) {
            Some(state) => Ok(state),
            None => find(self.list_since(Instant::now()).await?).ok_or(UNAVAILABLE),
        }
    }

    /// Returns the place after the newest event of a partition, as it was at `since` or later.
    /// The calls take turns, because some stores lock for this.
    pub(crate) async fn find_head(
        &self,
        id: &PartitionId,
        since: Instant,
    ) -> ApiResult<FeedPosition> {
        let mut heads = self.heads.lock().await;
        let position = match heads.get(id).filter(|(began, _)| *began >= since) {
            Some((_, position)) => position.clone(),
            None => {
                let began = Instant::now();
                let position = self.feed.head(id).await.map_err(|error| self.report(&error))?;
                heads.insert(id.clone(), (began, position.clone()));
                position
            }
        };
        Ok(FeedPosition { partition: id.clone(), position })
    }

    /// Returns the position for a cursor. The start would still be valid after retention has
    /// deleted events, so on a SQL store the first millisecond stands in for it.
    pub(crate) fn pin(&self, id: &PartitionId, position: &Position) -> Position {
        let is_sql = || id.to_numbers().is_some() || self.feed.whole().is_some();
        if *position == Position::START && is_sql() {
            Ulid::from_time(Timestamp::from_millis(1)).into()
        } else {
            position.clone()
        }
    }

    /// Reads at the head of one partition.
    async fn probe(&self) -> Result<()> {
        let listed = self.feed.list_partitions().await?;
        let newest = listed.last().ok_or_else(|| Error::corrupt("the feed has no partition"))?;
        let head = self.feed.head(&newest.id).await?;
        self.feed.read(&newest.id, &head, ONE_ENTRY).await.map(drop)
    }

    /// Returns whether the feed could be read within the last second.
    pub(crate) async fn check(&self) -> Result<()> {
        let mut checked = self.checked.lock().await;
        match checked.as_ref().filter(|(at, _)| at.elapsed() < REUSE_FOR) {
            Some((_, result)) => result.clone(),
            None => {
                let result = self.probe().await;
                *checked = Some((Instant::now(), result.clone()));
                result
            }
        }
    }

    /// Reads the page after a place.
    pub(crate) async fn read(
        &self,
        place: &FeedPosition,
        limit: BatchLimit,
    ) -> ApiResult<FeedPage> {
        let read = || self.feed.read(&place.partition, &place.position, limit);
        let is_refused = |page: &Result<FeedPage>| {
            let kind = page.as_ref().err().map(Error::kind);
            matches!(kind, Some(ErrorKind::Permanent | ErrorKind::Fenced))
        };
        let mut page = read().await;
        // A missing right has the same kind as a refused position, but it fails the probe, too.
        if is_refused(&page) {
            self.probe().await.map_err(|error| self.report(&error))?;
            page = read().await;
            // A restore may have taken partitions away.
            let listing = self.list_recent().await?;
            let is_oldest = place.position == Position::START
                && (self.feed.whole().as_ref() == Some(&place.partition)
                    || listing.iter().any(|listed| listed.id == place.partition));
            if is_refused(&page) && !is_oldest {
                return Err(CURSOR_GONE);
            }
        }
        let page = page.map_err(|error| self.report(&error))?;
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).record_success();
        Ok(page)
    }

    /// Returns where a reader continues in a successor, after the empty page `last` at `end`.
    ///
    /// A store moves a successor's start up to its retention horizon, because no consumer can lag
    /// behind that. A reader without a checkpoint can.
    pub(crate) async fn enter(
        &self,
        end: &FeedPosition,
        last: &FeedPage,
        next: &Successor,
    ) -> ApiResult<FeedPosition> {
        let partition = next.partition.clone();
        if end.position == Position::START {
            return Ok(FeedPosition { partition, position: Position::START });
        }
        if next.from != last.position
            && let Ok(ulid) = end.position.to_ulid()
            && let Err(error) = self.feed.position_at(&partition, ulid.time()).await
        {
            let is_pruned = error.kind() == ErrorKind::Permanent;
            return Err(if is_pruned { CURSOR_GONE } else { self.report(&error) });
        }
        let position = self.pin(&partition, &next.from);
        Ok(FeedPosition { partition, position })
    }
}
