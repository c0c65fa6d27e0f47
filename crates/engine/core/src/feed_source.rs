//! Turns a `Feed` into a `Source`: reads pages and polls at the head.
//!
//! Invariant: while `next` waits, its only state is the position and the pending read, and the
//! reader keeps both. So cancelling `next` loses nothing and repeats no read.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::{
    Batch, BatchLimit, Clock, ConsumerName, Duty, DutyTurn, ErrorKind, Feed, FeedPage, LaterEvents,
    PartitionId, Position, ReadOutcome, Reader, Result, Source, StartFrom, Successor, Timestamp,
};

const ONE_RECORD: BatchLimit = BatchLimit { records: 1, bytes: 1 };

/// How long a reader at the head waits between polls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PollInterval {
    /// The first wait after a poll that found records.
    pub busy: Duration,
    /// The longest wait. Each empty poll doubles the wait up to this value.
    pub idle: Duration,
}

impl Default for PollInterval {
    /// Waits 5 ms between polls while busy, and up to 1 s when idle.
    fn default() -> Self {
        Self { busy: Duration::from_millis(5), idle: Duration::from_secs(1) }
    }
}

/// A [`Source`] that reads a [`Feed`].
pub struct FeedSource<F: ?Sized> {
    feed: Arc<F>,
    clock: Arc<dyn Clock>,
    poll: PollInterval,
    timer: Option<ReadTimer>,
}

/// Returns, for a consumer, the function that records how long the consumer's reads take.
type ReadTimer = Box<dyn Fn(&ConsumerName) -> RecordRead + Send + Sync>;
type RecordRead = Arc<dyn Fn(Duration) + Send + Sync>;

impl<F: Feed + ?Sized + 'static> FeedSource<F> {
    /// Creates a source that reads `feed` and uses `clock` to wait between polls.
    pub fn new(feed: Arc<F>, clock: Arc<dyn Clock>, poll: PollInterval) -> Self {
        Self { feed, clock, poll, timer: None }
    }

    /// Reports the duration of each read that returns events to `timer`. Waits and empty polls are
    /// not reported.
    pub fn with_timer(self, timer: ReadTimer) -> Self {
        Self { timer: Some(timer), ..self }
    }
}

impl StartFrom {
    /// Returns the position in `feed` after which a reader begins.
    pub async fn locate<F: Feed + ?Sized>(&self, feed: &F, of: &PartitionId) -> Result<Position> {
        match self {
            Self::Oldest => Ok(Position::START),
            Self::Now => feed.head(of).await,
            Self::Time(time) => feed.position_at(of, *time).await,
            Self::After(position) => Ok(position.clone()),
        }
    }
}

#[async_trait]
impl<F: Feed + ?Sized + 'static> Source for FeedSource<F> {
    fn identity(&self) -> String {
        self.feed.identity()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.feed.partitions(consumer).await
    }

    async fn open(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        let after = from.locate(&*self.feed, partition).await?;
        let successors = match from {
            StartFrom::Now | StartFrom::Time(_) => {
                skip_ended_partitions(&*self.feed, partition, &after, &from).await?
            }
            StartFrom::Oldest | StartFrom::After(_) => Vec::new(),
        };
        // A reader that starts after the partition's end returns only the successors, not its start
        // position. A consumer that restarted from a checkpoint at that position would read the
        // successors from their beginning, not from `from`.
        let is_start_pending = successors.is_empty() && !matches!(from, StartFrom::After(_));
        Ok(Box::new(FeedReader {
            feed: Arc::clone(&self.feed),
            clock: Arc::clone(&self.clock),
            poll: self.poll,
            partition: partition.clone(),
            read_up_to: after.clone(),
            after,
            is_start_pending,
            successors,
            wait: self.poll.busy,
            last_moved: Timestamp::default(),
            reading: None,
            record: self.timer.as_ref().map(|timer| timer(consumer)),
        }))
    }

    fn can_start_aside(&self) -> bool {
        true
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.feed.later_events()
    }

    async fn work_on(&self, _: Duty) -> Result<DutyTurn> {
        Ok(DutyTurn::Done)
    }

    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        self.feed.mark(partition).await
    }

    /// Reads the record after the checkpoint, and compares that record with `mark`. Comparing the
    /// checkpoint itself is not enough, because an idle consumer's checkpoint need not reach the
    /// head.
    async fn has_passed(
        &self,
        _: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        let mut after = checkpoint.clone();
        loop {
            let page = self.feed.read(partition, &after, ONE_RECORD).await?;
            if let Some(next) = page.entries.first() {
                return Ok(self.feed.is_after_mark(next.position(), mark));
            }
            if self.feed.must_checkpoint(checkpoint, &page.position, mark) {
                return Ok(false);
            }
            if page.ended.is_some() || self.feed.is_head(&page, &after) {
                return Ok(page.ended.is_none());
            }
            if self.feed.is_after_mark(&page.position, mark) {
                return Ok(true);
            }
            after = page.position;
        }
    }
}

/// Returns where a reader continues if `partition` ended before `from`: in its successors, and in
/// their successors if they also ended before `from`. Otherwise the successors would be read from
/// their beginning, which is earlier than `from`.
async fn skip_ended_partitions<F: Feed + ?Sized>(
    feed: &F,
    partition: &PartitionId,
    after: &Position,
    from: &StartFrom,
) -> Result<Vec<Successor>> {
    let mut found: Vec<Successor> = Vec::new();
    let mut unseen = VecDeque::from([(partition.clone(), after.clone())]);
    while let Some((partition, after)) = unseen.pop_front() {
        let page = feed.read(&partition, &after, ONE_RECORD).await?;
        if !page.entries.is_empty() {
            continue;
        }
        for successor in page.ended.unwrap_or_default() {
            let start = match from.locate(feed, &successor.partition).await {
                Ok(start) if is_later(&start, &successor.from) => start,
                Ok(_) => successor.from,
                // The time is below the successor's retention horizon, so begin at the successor's
                // own start.
                Err(error) if error.kind() == ErrorKind::Permanent => successor.from,
                Err(error) => return Err(error),
            };
            unseen.push_back((successor.partition.clone(), start.clone()));
            found.push(Successor { from: start, ..successor });
        }
    }
    Ok(found)
}

/// Returns whether the reader's `start` in a successor is after `end`, where the successor's
/// predecessor ended. Returns false for positions that are not ULIDs: the reader then starts at
/// `end`, which is valid in the successor too.
fn is_later(start: &Position, end: &Position) -> bool {
    matches!((start.to_ulid(), end.to_ulid()), (Ok(start), Ok(end)) if start > end)
}

/// The shortest time between two reports of a position that moved without records. These reports
/// move the checkpoint of an idle partition, so that retention can proceed.
const QUIET_POSITION_EVERY: Duration = Duration::from_secs(1);

/// How often a reader polls a feed that reports its changes by itself. The poll is only needed if
/// such a report was lost.
const UNWATCHED_AT_MOST: Duration = Duration::from_secs(120);

struct FeedReader<F: ?Sized> {
    feed: Arc<F>,
    clock: Arc<dyn Clock>,
    poll: PollInterval,
    partition: PartitionId,
    /// The position that was last reported to the caller.
    after: Position,
    /// Where the last page ended. That is beyond `after` while empty pages are not reported.
    read_up_to: Position,
    /// Whether the start position has not been returned yet.
    is_start_pending: bool,
    /// Where to continue instead, if the partition ended before the start position.
    successors: Vec<Successor>,
    wait: Duration,
    /// When the position last moved without records.
    last_moved: Timestamp,
    /// The read in progress. It survives a cancelled call, because some stores charge for each
    /// read.
    reading: Option<(BatchLimit, PendingPage)>,
    record: Option<RecordRead>,
}

/// A read in progress.
type PendingPage = Pin<Box<dyn Future<Output = Result<FeedPage>> + Send>>;

impl<F: Feed + ?Sized + 'static> FeedReader<F> {
    /// Reads the next page, or waits for the read that is already in progress.
    async fn read_page(&mut self, limit: BatchLimit) -> Result<FeedPage> {
        let feed = Arc::clone(&self.feed);
        let partition = self.partition.clone();
        let after = self.read_up_to.clone();
        let clock = Arc::clone(&self.clock);
        let record = self.record.clone();
        let read = async move {
            let began = clock.elapsed();
            let page = feed.read(&partition, &after, limit).await?;
            if let Some(record) = record
                && !page.entries.is_empty()
            {
                record(clock.elapsed().saturating_sub(began));
            }
            Ok(page)
        };
        let (_, reading) = match &mut self.reading {
            Some(reading) if reading.0 == limit => reading,
            other => other.insert((limit, Box::pin(read))),
        };
        let page = reading.await;
        self.reading = None;
        page
    }

    /// Returns whether a page has records or a new position to report. If so, it moves the reader
    /// to the page's `position`.
    fn advance(&mut self, entries: usize, position: &Position) -> bool {
        let now = Timestamp::default().plus(self.clock.elapsed());
        let moved = *position != self.after;
        self.read_up_to = position.clone();
        let due = self.last_moved == Timestamp::default()
            || now.since(self.last_moved) >= QUIET_POSITION_EVERY;
        if entries == 0 && !(moved && due) {
            return false;
        }
        if entries == 0 {
            self.last_moved = now;
        }
        self.after = position.clone();
        true
    }
}

#[async_trait]
impl<F: Feed + ?Sized + 'static> Reader for FeedReader<F> {
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome> {
        if !self.successors.is_empty() {
            return Ok(ReadOutcome::Ended(std::mem::take(&mut self.successors)));
        }
        if std::mem::take(&mut self.is_start_pending) {
            let position = self.after.clone();
            return Ok(ReadOutcome::Batch(Batch { entries: Vec::new(), position }));
        }
        loop {
            let FeedPage { entries, position, ended } = self.read_page(limit).await?;
            if !entries.is_empty() {
                self.wait = self.poll.busy;
            } else if let Some(successors) = ended {
                return Ok(ReadOutcome::Ended(successors));
            }
            if self.advance(entries.len(), &position) {
                return Ok(ReadOutcome::Batch(Batch { entries, position }));
            }
            let wait = if !self.feed.watches() {
                self.wait
            } else if position == self.after {
                UNWATCHED_AT_MOST
            } else {
                QUIET_POSITION_EVERY
            };
            // Wait for records after `position`. `self.after` may lag behind it, and a wait for
            // records after `self.after` would end at once.
            wait_for_change(&*self.feed, &position, &*self.clock, wait).await;
            self.wait = (self.wait * 2).min(self.poll.idle);
        }
    }

    fn confirmed(&mut self, _position: &Position) {}

    fn needs_confirmations(&self) -> bool {
        false
    }
}

/// Waits until the feed signals a change or `wait` has passed, whichever comes first.
async fn wait_for_change<F: Feed + ?Sized>(
    feed: &F,
    after: &Position,
    clock: &dyn Clock,
    wait: Duration,
) {
    let mut changed = feed.changed_after(after);
    let mut sleep = clock.sleep(wait);
    std::future::poll_fn(|cx| match changed.as_mut().poll(cx) {
        std::task::Poll::Pending => sleep.as_mut().poll(cx),
        ready => ready,
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A feed whose pages take a while.
    struct SlowFeed(AtomicUsize, Duration);

    #[async_trait]
    impl Feed for SlowFeed {
        fn identity(&self) -> String {
            "slow".to_owned()
        }

        async fn partitions(&self, _consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
            Ok(vec![PartitionId::numbered(0, 1)])
        }

        async fn read(
            &self,
            _partition: &PartitionId,
            _after: &Position,
            limit: BatchLimit,
        ) -> Result<FeedPage> {
            self.0.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(self.1).await;
            let position = Position::from_bytes(&limit.records.to_be_bytes())?;
            Ok(FeedPage { entries: Vec::new(), position, ended: None })
        }

        async fn head(&self, _partition: &PartitionId) -> Result<Position> {
            Ok(Position::START)
        }

        async fn position_at(&self, _: &PartitionId, _: Timestamp) -> Result<Position> {
            Ok(Position::START)
        }

        fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
            None
        }

        fn watches(&self) -> bool {
            true
        }

        /// Returns at once, unless `after` is the feed's head, which is at position 2.
        async fn changed_after(&self, after: &Position) {
            if after.as_bytes() == 2usize.to_be_bytes() {
                std::future::pending().await
            }
        }
    }

    struct TokioClock(tokio::time::Instant);

    #[async_trait]
    impl Clock for TokioClock {
        fn now(&self) -> Timestamp {
            Timestamp::from_millis(0)
        }

        fn elapsed(&self) -> Duration {
            self.0.elapsed()
        }

        async fn sleep(&self, duration: Duration) {
            tokio::time::sleep(duration).await;
        }
    }

    async fn open(read_time: Duration) -> (Arc<SlowFeed>, Box<dyn Reader>) {
        let feed = Arc::new(SlowFeed(AtomicUsize::new(0), read_time));
        let clock = Arc::new(TokioClock(tokio::time::Instant::now()));
        let source = FeedSource::new(Arc::clone(&feed), clock, PollInterval::default());
        let consumer = ConsumerName::new("c").expect("a valid name");
        let partition = PartitionId::numbered(0, 1);
        let from = StartFrom::After(Position::START);
        (feed, source.open(&consumer, &partition, from).await.expect("opened"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_partition_reports_its_position_without_polling_meanwhile() {
        let (feed, mut reader) = open(Duration::from_millis(1)).await;
        for records in [1, 2] {
            let next = reader.next(BatchLimit { records, bytes: 1 });
            let next = tokio::time::timeout(2 * QUIET_POSITION_EVERY, next).await;
            next.expect("in time").expect("a position");
        }
        assert_eq!(feed.0.load(Ordering::Relaxed), 3);
    }

    /// A relay cancels `next` to report a checkpoint, and then calls it again.
    #[tokio::test(start_paused = true)]
    async fn a_page_on_its_way_is_not_asked_for_again() {
        let (feed, mut reader) = open(Duration::from_secs(1)).await;
        let few = BatchLimit { records: 7, bytes: 7 };
        for _ in 0..3 {
            let left = tokio::time::timeout(Duration::from_millis(300), reader.next(few)).await;
            assert!(left.is_err(), "it takes a second");
        }
        reader.confirmed(&Position::START);
        let outcome = reader.next(few).await.expect("a page");
        assert_eq!(feed.0.load(Ordering::Relaxed), 1);
        let ReadOutcome::Batch(batch) = outcome else { panic!("a batch") };
        assert_eq!(batch.position.as_bytes(), 7usize.to_be_bytes());
        // A different limit needs a new read.
        let left = tokio::time::timeout(Duration::from_millis(300), reader.next(few)).await;
        assert!(left.is_err(), "it takes a second");
        let more = BatchLimit { records: 8, bytes: 8 };
        let ReadOutcome::Batch(batch) = reader.next(more).await.expect("a page") else {
            panic!("a batch")
        };
        assert_eq!(batch.position.as_bytes(), 8usize.to_be_bytes());
    }
}
