//! The calls to the feed's database, and the problem that a reader receives when a call fails.
//!
//! Invariant: a reader gets `CURSOR_GONE` only while other positions can be read, so a failure of
//! the whole database never makes it give up its cursor.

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

/// The smallest read. It shows whether a position can be read, and whether any entry follows.
pub(crate) const ONE_ENTRY: BatchLimit = BatchLimit { records: 1, bytes: 1 };
/// How long a listing of the partitions, a failure to list them, or a health check's result is
/// reused.
const REUSE_FOR: Duration = Duration::from_secs(1);

/// All partitions, parents before their children.
pub(crate) type Listing = Arc<[ListedPartition]>;

/// The feed of one server.
pub(crate) struct Database {
    pub(crate) feed: Arc<dyn Feed>,
    started: Instant,
    failures: StdMutex<Retry>,
    /// The last listing of the partitions, and when its query began. Requests read it without
    /// waiting for a query that is running.
    listing: StdMutex<Option<(Instant, Listing)>>,
    /// When listing the partitions last failed. This lock is held during a listing, so only one
    /// runs at a time.
    listing_failed_at: Mutex<Option<Instant>>,
    heads: Mutex<HashMap<PartitionId, (Instant, Position)>>,
    last_check: Mutex<Option<(Instant, Result<()>)>>,
}

impl Database {
    pub(crate) fn new(feed: Arc<dyn Feed>) -> Self {
        Self {
            feed,
            started: Instant::now(),
            failures: StdMutex::new(Retry::new("serving the feed", Backoff::fixed(REUSE_FOR))),
            listing: StdMutex::default(),
            listing_failed_at: Mutex::default(),
            heads: Mutex::default(),
            last_check: Mutex::default(),
        }
    }

    /// Logs a failure unless it was logged recently, and returns the problem to send to the reader.
    pub(crate) fn report(&self, error: &Error) -> Problem {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.record_failure(error, self.started.elapsed());
        UNAVAILABLE
    }

    /// Returns the last listing of the partitions, however old. That is safe, because a read
    /// reports when its partition has ended.
    pub(crate) async fn list_known(&self) -> ApiResult<Listing> {
        self.list_since(self.started).await
    }

    /// Returns a listing that is at most a second old.
    pub(crate) async fn list_recent(&self) -> ApiResult<Listing> {
        self.list_since(Instant::now().checked_sub(REUSE_FOR).unwrap_or(self.started)).await
    }

    /// Returns a listing whose query began at or after `since`. Concurrent calls share one query.
    pub(crate) async fn list_since(&self, since: Instant) -> ApiResult<Listing> {
        let lock = || self.listing.lock().unwrap_or_else(PoisonError::into_inner);
        let find = || lock().clone().filter(|(at, _)| *at >= since).map(|(_, listing)| listing);
        if let Some(listing) = find() {
            return Ok(listing);
        }
        let mut failed_at = self.listing_failed_at.lock().await;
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

    /// Returns whether a partition was closed or split. Call it after a read has reported the
    /// partition's end.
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

    /// Returns the position of a partition's newest event, as it was at `since` or later. Calls run
    /// one at a time, because some stores take a lock to find the head.
    pub(crate) async fn find_head(
        &self,
        id: &PartitionId,
        since: Instant,
    ) -> ApiResult<FeedPosition> {
        let mut heads = self.heads.lock().await;
        if heads.get(id).is_none_or(|(began, _)| *began < since) {
            let began = Instant::now();
            let position = self.feed.head(id).await.map_err(|error| self.report(&error))?;
            heads.insert(id.clone(), (began, position));
        }
        Ok(FeedPosition { partition: id.clone(), position: heads[id].1.clone() })
    }

    /// Returns the position to put into a cursor. On a SQL store, the first millisecond of 1970
    /// replaces `Position::START`. `START` stays valid after retention has deleted events, so the
    /// reader would not notice the gap.
    pub(crate) fn to_cursor_position(&self, id: &PartitionId, position: &Position) -> Position {
        let is_sql = || id.to_numbers().is_some() || self.feed.whole().is_some();
        if *position == Position::START && is_sql() {
            Ulid::from_time(Timestamp::from_millis(1)).into()
        } else {
            position.clone()
        }
    }

    /// Tests the database by reading at the head of the newest partition.
    async fn probe(&self) -> Result<()> {
        let listed = self.feed.list_partitions().await?;
        let newest = listed.last().ok_or_else(|| Error::corrupt("the feed has no partition"))?;
        let head = self.feed.head(&newest.id).await?;
        self.feed.read(&newest.id, &head, ONE_ENTRY).await.map(drop)
    }

    /// Checks that the feed can be read. The result is reused for a second.
    pub(crate) async fn check(&self) -> Result<()> {
        let mut last_check = self.last_check.lock().await;
        if let Some((_, result)) = last_check.as_ref().filter(|(at, _)| at.elapsed() < REUSE_FOR) {
            return result.clone();
        }
        let result = self.probe().await;
        *last_check = Some((Instant::now(), result.clone()));
        result
    }

    /// Reads the page after a position. Fails with `CURSOR_GONE` if the store refuses that position
    /// but can read others.
    pub(crate) async fn read(
        &self,
        after: &FeedPosition,
        limit: BatchLimit,
    ) -> ApiResult<FeedPage> {
        let read = || {
            if after.position == Position::START {
                return self.feed.read_oldest(&after.partition, limit);
            }
            self.feed.read(&after.partition, &after.position, limit)
        };
        let is_refused = |page: &Result<FeedPage>| {
            let kind = page.as_ref().err().map(Error::kind);
            matches!(kind, Some(ErrorKind::Permanent | ErrorKind::Fenced))
        };
        let mut page = read().await;
        // A missing privilege has the same error kind as a refused position. A test read at the
        // head distinguishes them: it fails only for the privilege.
        if is_refused(&page) {
            self.probe().await.map_err(|error| self.report(&error))?;
            page = read().await;
            // The start of a partition can't be gone, unless a restore has removed the partition.
            let listing = self.list_recent().await?;
            let is_oldest = after.position == Position::START
                && (self.feed.whole().as_ref() == Some(&after.partition)
                    || listing.iter().any(|listed| listed.id == after.partition));
            if is_refused(&page) && !is_oldest {
                return Err(CURSOR_GONE);
            }
        }
        let page = page.map_err(|error| self.report(&error))?;
        let is_gone = self.feed.has_pruned_after(&after.partition, &after.position).await;
        if is_gone.map_err(|error| self.report(&error))? {
            return Err(CURSOR_GONE);
        }
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).record_success();
        Ok(page)
    }

    /// Returns where a reader continues in the successor `next`. `last` is the parent's final,
    /// empty page, which was read at `end`.
    ///
    /// A store moves a successor's start up to the retention horizon, because no consumer with a
    /// checkpoint can be behind the horizon. A reader without a checkpoint can be, and then gets
    /// `CURSOR_GONE`.
    pub(crate) async fn enter_successor(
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
        let position = self.to_cursor_position(&partition, &next.from);
        Ok(FeedPosition { partition, position })
    }
}
