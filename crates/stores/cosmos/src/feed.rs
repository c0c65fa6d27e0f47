//! Implements `Feed` on the container's change feed.
//!
//! Invariant: a position holds a continuation token of the SDK, and identifies the events after
//! that token that were already returned. Reading from the position returns all other events, even
//! if the page size has changed or the feed range was split. Within a page, a key's events come in
//! the order of their sequence numbers (`seq`).

pub(crate) mod batch_order;
pub(crate) mod change;
pub(crate) mod expiry;
mod gaps;
pub(crate) mod page_cache;
pub(crate) mod position;
pub(crate) mod ranges;
mod unread;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use azure_data_cosmos::feed::{ContinuationToken, FeedRange, FeedScope};
use azure_data_cosmos::models::ChangeFeedItem;
use azure_data_cosmos::options::{ChangeFeedOptions, ChangeFeedStartFrom, MaxItemCountHint};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::StreamExt;
use postrider_core::store::to_i64;
use postrider_core::{
    BatchLimit, ConsumerName, Entry, Error, Feed, FeedPage, LaterEvents, ListedPartition,
    PartitionId, Position, Result, Successor, Timestamp,
};
use serde_json::Value;

use crate::CosmosStore;
use crate::client::sdk::{self, Pages};
use crate::clock::to_timestamp;
use crate::control::MAX_BATCH_OPERATIONS;
use crate::error::map_error;
use crate::feed::change::{Change, Decode};
use crate::feed::page_cache::Page;
use crate::feed::position::{FeedPosition, TokenPosition};

const READ: &str = "read the change feed";

/// How many times `pin_current_token` tries to find the end of the change feed while the service is
/// splitting the container's ranges.
const MAX_PIN_ATTEMPTS: usize = 5;
/// After this many pages without documents, a read returns its position without events.
const MAX_EMPTY_PAGES: usize = 8;
/// After this time without an event, a read returns its position so that it can be checkpointed.
const MAX_SCAN_TIME: Duration = Duration::from_secs(5);
/// The property that holds the log sequence number in the change feed's ETag, which is a JSON
/// object in the Cosmos DB emulator.
const EMULATED_LSN: &str = "lsn";

/// What follows a continuation token.
pub(crate) enum Following<T> {
    Documents(T),
    /// Nothing follows yet.
    Head,
    /// The range was split, and is read no further.
    Successors(Vec<Successor>),
}

/// A page, and the later pages that may continue its last transactional batch. The change feed
/// gives a batch's events in any order, so only a whole batch can be sorted.
pub(crate) struct WholeBatches {
    pub(crate) page: Arc<Page>,
    later: Vec<Arc<Page>>,
}

impl WholeBatches {
    /// Returns the documents of the later pages that may belong to the last batch.
    pub(crate) fn list_rest(&self) -> Vec<&Change> {
        let key = self.page.changes.last().map(|last| &last.key);
        let later = self.later.iter().flat_map(|page| &page.changes);
        // A position marks each of these documents as read, and has no room for more.
        later.take_while(|change| Some(&change.key) == key).take(MAX_BATCH_OPERATIONS).collect()
    }

    /// Returns the token of the next page, if that page may continue the last batch too.
    fn find_continuation(&self) -> Option<&str> {
        self.page.changes.last()?.key.as_ref()?;
        let last = self.later.last().unwrap_or(&self.page);
        let read: usize = self.later.iter().map(|page| page.changes.len()).sum();
        let is_open = read < MAX_BATCH_OPERATIONS && self.list_rest().len() == read;
        (last.is_full && is_open).then_some(&last.after)
    }
}

impl CosmosStore {
    /// Returns the second in which the event at a position was written. Positions have no order
    /// across readers or ranges, so use this time as the end of a replay.
    ///
    /// # Errors
    /// `Permanent` for a position that follows no event of Cosmos DB.
    pub fn find_position_time(position: &Position) -> Result<Timestamp> {
        let seconds = match <[u8; 8]>::try_from(position.as_bytes()) {
            // Only the result of `mark` is this short.
            Ok(mark) => u64::from_be_bytes(mark),
            Err(_) => FeedPosition::read(position)?.seconds(),
        };
        match seconds {
            0 => Err(Error::permanent("this position follows no event")
                .with_remedy("use the position of an event, or a time")),
            seconds => Ok(to_timestamp(seconds)),
        }
    }

    async fn begin(
        &self,
        range: &FeedRange,
        start: ChangeFeedStartFrom,
        options: ChangeFeedOptions,
    ) -> Result<Pages> {
        let scope = FeedScope::range(range.clone());
        let pages = sdk::query_changes(&self.container(), scope, start, options).await;
        pages.map_err(map_error(READ))
    }

    /// Parses a position. Refuses one from a deleted container of the same name.
    pub(crate) fn parse_position(&self, after: &Position) -> Result<FeedPosition> {
        let position = FeedPosition::read(after)?;
        if let FeedPosition::At(at) = &position
            && at.container != self.inner.container_rid
        {
            return Err(Error::permanent(format!(
                "container {:?} was deleted and recreated, so undelivered events of the old \
                 container are lost",
                self.inner.container_name
            ))
            .with_remedy("to read the new container, remove the consumer"));
        }
        Ok(position)
    }

    /// Reads the change feed's page after a continuation token, or the feed range's first page.
    /// Returns `None` if nothing follows.
    async fn request_page(
        &self,
        range: &FeedRange,
        token: Option<&str>,
        decode: Decode,
    ) -> Result<Option<Page>> {
        let max_items = NonZeroU32::new(self.inner.max_items).unwrap_or(NonZeroU32::MIN);
        let mut options =
            ChangeFeedOptions::default().with_max_item_count(MaxItemCountHint::Limit(max_items));
        if let Some(token) = token {
            let token = ContinuationToken::from_string(token.to_owned());
            options = options.with_continuation_token(token);
        }
        let mut pages = self.begin(range, ChangeFeedStartFrom::Beginning, options).await?;
        let before = read_token(&pages)?;
        let mut documents = Vec::new();
        // After a split or merge, a token covers several physical ranges. Each request reads only
        // one of them.
        for _ in 0..count_token_parts(&before) {
            let Some(page) = pages.next().await else { return Ok(None) };
            let page = page.map_err(map_error(READ))?;
            let items = page.into_items();
            documents.extend(items.iter().filter_map(|item| self.decode_change(item, decode)));
            if !documents.is_empty() {
                break;
            }
        }
        // The token can advance although there are no documents. For example, the first response to
        // a start at a point in time holds only a token.
        let after = read_token(&pages)?;
        if documents.is_empty() && after == before {
            return Ok(None);
        }
        if after == before {
            // The token did not advance, so every further read would return this same page.
            return Err(Error::transient(format!(
                "{READ}: a page arrived without a continuation token"
            ))
            .with_remedy("try again"));
        }
        let is_full = documents.len() >= max_items.get() as usize;
        let read_at = self.estimate_now_cheaply().await?;
        Ok(Some(Page { changes: documents, before, after, is_full, read_at }))
    }

    fn decode_change(&self, item: &ChangeFeedItem<Value>, decode: Decode) -> Option<Change> {
        let lsn = item.metadata().and_then(|metadata| metadata.lsn());
        let lsn = lsn.and_then(|lsn| Value::from(lsn.value()).as_u64());
        Some(decode(item.current()?, lsn, &self.inner))
    }

    /// Returns the page after a token as the service has it now. Successors start at `after`.
    pub(crate) async fn fetch_page(
        &self,
        range: &FeedRange,
        token: Option<&str>,
        after: &Position,
        decode: Decode,
    ) -> Result<Following<Page>> {
        if let Some(successors) = self.find_successors(range, after).await? {
            return Ok(Following::Successors(successors));
        }
        let page = self.request_page(range, token, decode).await?;
        // The SDK may have learned of a split during this read, and returned the page of only one
        // child range. Such a page must not be used.
        if let Some(successors) = self.find_successors(range, after).await? {
            return Ok(Following::Successors(successors));
        }
        Ok(page.map_or(Following::Head, Following::Documents))
    }

    /// Returns the page after a token, from the cache if possible. Successors start at `after`.
    async fn load_page(
        &self,
        partition: &PartitionId,
        token: Option<&str>,
        after: &Position,
    ) -> Result<Following<Arc<Page>>> {
        let range = ranges::parse(partition)?;
        let key = (partition.clone(), token.map(str::to_owned));
        let _request = self.inner.pages.wait_for_request(&key).await;
        // A cached page is finished even after a split, because successors can repeat a large one.
        if let Some(page) = self.inner.pages.find(&key) {
            return Ok(Following::Documents(page));
        }
        let page = match self.fetch_page(&range, token, after, Change::decode).await? {
            Following::Documents(page) => Arc::new(page),
            Following::Head => return Ok(Following::Head),
            Following::Successors(next) => return Ok(Following::Successors(next)),
        };
        self.inner.pages.store(key, Arc::clone(&page));
        Ok(Following::Documents(page))
    }

    /// Returns the page at a position, with the rest of its last transactional batch.
    pub(crate) async fn load_batches(
        &self,
        partition: &PartitionId,
        from: &FeedPosition,
        after: &Position,
    ) -> Result<Following<WholeBatches>> {
        let token = from.as_token().map(|at| at.token.as_str());
        let mut batches = match self.load_page(partition, token, after).await? {
            Following::Documents(page) => WholeBatches { page, later: Vec::new() },
            Following::Head => return Ok(Following::Head),
            Following::Successors(next) => return Ok(Following::Successors(next)),
        };
        while let Some(token) = batches.find_continuation() {
            match self.load_page(partition, Some(token), after).await? {
                Following::Documents(page) => batches.later.push(page),
                Following::Head => break,
                Following::Successors(next) => return Ok(Following::Successors(next)),
            }
        }
        Ok(Following::Documents(batches))
    }

    /// Reads one page, which may have no event. The flag is true if the service returned no
    /// document.
    async fn read_one(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<(FeedPage, bool)> {
        let from = self.parse_position(after)?;
        let began_at = self.estimate_now_cheaply().await?;
        let (position, ended) = match self.load_batches(partition, &from, after).await? {
            Following::Documents(batches) => {
                let rest = batches.list_rest();
                let unread = self.take_unread(&batches.page, &rest, &from, limit)?;
                let position = unread.next.write()?;
                if unread.next.token == batches.page.after {
                    self.report_gaps(partition, &batches.page, &from).await;
                }
                let page = FeedPage { entries: unread.entries, position, ended: None };
                return Ok((page, batches.page.changes.is_empty()));
            }
            Following::Head => match self.renew_idle_position(&from, began_at) {
                Some(renewed) => (renewed.write()?, None),
                None => (after.clone(), None),
            },
            Following::Successors(successors) => (after.clone(), Some(successors)),
        };
        Ok((FeedPage { entries: Vec::new(), position, ended }, true))
    }

    /// Reads pages until one has events, the head is reached, or `MAX_EMPTY_PAGES` or
    /// `MAX_SCAN_TIME` is reached. A container of long-lived documents has many pages without
    /// events.
    async fn read_until_events(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        let started_at = Instant::now();
        let mut current = after.clone();
        let mut empty = 0;
        loop {
            let read = self.read_one(partition, &current, limit).await;
            let (page, is_empty) = match read {
                // Keep the progress of the earlier pages. If the error persists, the next read
                // returns it.
                Err(_) if current != *after => {
                    return Ok(FeedPage { entries: Vec::new(), position: current, ended: None });
                }
                other => other?,
            };
            empty += usize::from(is_empty);
            let quiet = page.entries.is_empty() && page.ended.is_none() && page.position != current;
            if !quiet || empty >= MAX_EMPTY_PAGES || started_at.elapsed() >= MAX_SCAN_TIME {
                return Ok(page);
            }
            current = page.position;
        }
    }

    /// Returns a continuation token that is fixed at the current end of the change feed. Each
    /// physical range within `range` is read once, because "now" becomes a fixed position only
    /// through the service's response.
    async fn pin_current_token(&self, range: &FeedRange) -> Result<String> {
        let parts = async |refresh| {
            let ranges = self.list_ranges(refresh).await?;
            Ok::<_, Error>(ranges.iter().filter(|other| other.overlaps(range)).count().max(1))
        };
        let mut expected = parts(false).await?;
        for _ in 0..MAX_PIN_ATTEMPTS {
            let options = ChangeFeedOptions::default();
            let mut pages = self.begin(range, ChangeFeedStartFrom::Now, options).await?;
            for _ in 0..expected {
                let page = pages.next().await;
                page.transpose().map_err(map_error(READ))?;
            }
            // If a range was split meanwhile, a child may not have been read. It would start at a
            // later "now", so try again.
            let found = parts(false).await?;
            if found == expected {
                return read_token(&pages);
            }
            expected = found;
        }
        Err(Error::transient(format!("{READ}: the container is being split"))
            .with_remedy("try again"))
    }
}

/// Returns the parts of a continuation token, one for each physical range that it covers. There is
/// one part, unless the range was split or merged. The token has the SDK's own format; an unknown
/// format gives no parts.
fn parse_token_parts(token: &str) -> Vec<Value> {
    let encoded = token.split_once('.').map_or("", |(_, rest)| rest);
    let decoded = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
    let mut state: Value = serde_json::from_slice(&decoded).unwrap_or_default();
    match state["root"]["active_tokens"].take() {
        Value::Array(parts) => parts,
        _ => Vec::new(),
    }
}

pub(crate) fn count_token_parts(token: &str) -> usize {
    parse_token_parts(token).len().max(1)
}

/// Describes a position: the LSN of the last change before it, taken from the ETag, and how many
/// later events were already read.
fn describe_token_position(at: &TokenPosition) -> String {
    let lsn = |part: &Value| {
        let etag: Value = serde_json::from_str(part["server_continuation"].as_str()?).ok()?;
        let number = etag.as_str().map(str::to_owned);
        number.or_else(|| etag.get(EMULATED_LSN).unwrap_or(&etag).as_u64().map(|n| n.to_string()))
    };
    let numbers: Option<Vec<String>> = parse_token_parts(&at.token).iter().map(lsn).collect();
    let text = match numbers.filter(|numbers| !numbers.is_empty()) {
        Some(numbers) => format!("lsn {}", numbers.join("+")),
        None => "unknown lsn".to_owned(),
    };
    match at.count_read() {
        0 => text,
        more => format!("{text} and {more} more"),
    }
}

fn read_token(pages: &Pages) -> Result<String> {
    let action = "get the change feed's continuation token";
    Ok(pages.to_continuation_token().map_err(map_error(action))?.as_str().to_owned())
}

#[async_trait]
impl Feed for CosmosStore {
    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        None
    }

    fn identity(&self) -> String {
        let inner = &self.inner;
        let names =
            format!("cosmos {} {}/{}", inner.account, inner.database_name, inner.container_name);
        let rid = format!(" {}", inner.container_rid);
        let max_bytes = postrider_core::limits::MAX_NAME_BYTES.saturating_sub(rid.len());
        let cut = names.floor_char_boundary(max_bytes);
        format!("{}{rid}", &names[..cut])
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.list_consumer_partitions(consumer).await
    }

    async fn list_partitions(&self) -> Result<Vec<ListedPartition>> {
        self.record_splits().await
    }

    async fn read(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        self.read_until_events(partition, after, limit).await
    }

    async fn read_oldest(&self, partition: &PartitionId, limit: BatchLimit) -> Result<FeedPage> {
        // A cached page may have events that another process has deleted. A reader who began with
        // those would be turned away at its next request.
        self.inner.pages.forget(partition);
        let began = self.estimate_now_cheaply().await?.as_millis() / 1_000;
        let mut page = self.read_until_events(partition, &Position::START, limit).await?;
        let of_entries = page.entries.iter_mut().map(|entry| match entry {
            Entry::Record(record) => &mut record.position,
            Entry::Malformed(malformed) => &mut malformed.position,
        });
        for position in of_entries.chain([&mut page.position]) {
            if let FeedPosition::At(mut at) = FeedPosition::read(position)? {
                at.began = began;
                *position = at.write()?;
            }
        }
        Ok(page)
    }

    fn is_at_or_after(&self, position: &Position, other: &Position) -> bool {
        let both = FeedPosition::read(position).ok().zip(FeedPosition::read(other).ok());
        both.is_some_and(|(position, other)| position.is_at_or_after(&other))
    }

    async fn has_pruned_after(&self, partition: &PartitionId, after: &Position) -> Result<bool> {
        let from = self.parse_position(after)?;
        let Some(at) = from.as_begun() else { return Ok(false) };
        Ok(self.list_sweeps_in(partition).await?.iter().any(|sweep| sweep.has_pruned_after(at)))
    }

    fn may_have_expired(&self, after: &Position, reached: &Position) -> bool {
        let (Ok(from), Ok(to)) = (FeedPosition::read(after), FeedPosition::read(reached)) else {
            return false;
        };
        let is_new = to.as_token().is_some_and(|at| at.began > 0);
        from.as_begun().is_some() && !is_new && to.overdue() > from.overdue()
    }

    /// A page without events is the head only if its position has not moved. A position that has
    /// moved may have passed other documents, and events may follow.
    fn is_head(&self, page: &FeedPage, after: &Position) -> bool {
        page.entries.is_empty() && page.position == *after
    }

    fn describe(&self, position: &Position) -> String {
        match FeedPosition::read(position) {
            Ok(FeedPosition::Start) => "start".to_owned(),
            Ok(FeedPosition::At(at)) => describe_token_position(&at),
            Err(_) => position.to_string(),
        }
    }

    async fn head(&self, partition: &PartitionId) -> Result<Position> {
        let range = ranges::parse(partition)?;
        let now = self.estimate_now_cheaply().await?;
        let token = self.pin_current_token(&range).await?;
        let mut head = TokenPosition::from_token(&self.inner.container_rid, token);
        head.scanned = now.as_millis() / 1_000;
        head.write()
    }

    /// Returns a mark that follows every event committed so far. Continuation tokens have no order,
    /// so the mark is the database's time in seconds. One second is added, because the estimate of
    /// that time may be a second behind.
    async fn mark(&self, _: &PartitionId) -> Result<Position> {
        Position::from_bytes(&(self.estimate_now().await?.as_millis() / 1_000 + 1).to_be_bytes())
    }

    fn is_after_mark(&self, position: &Position, mark: &Position) -> bool {
        let Ok(FeedPosition::At(at)) = FeedPosition::read(position) else { return false };
        at.seconds.max(at.scanned).to_be_bytes().as_slice() > mark.as_bytes()
    }

    fn must_checkpoint(&self, checkpoint: &Position, reached: &Position, mark: &Position) -> bool {
        let [checkpoint, reached] = [checkpoint, reached].map(|position| {
            let Ok(FeedPosition::At(at)) = FeedPosition::read(position) else { return 0 };
            at.scanned
        });
        checkpoint < reached && checkpoint.to_be_bytes().as_slice() <= mark.as_bytes()
    }

    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position> {
        let range = ranges::parse(partition)?;
        if let Some(horizon) = self.find_horizon(partition).await?
            && time.as_millis() / 1_000 <= horizon
        {
            return Err(Error::permanent(format!(
                "retention has deleted the events up to {}",
                to_timestamp(horizon)
            ))
            .with_remedy("choose a later time, or start at `oldest`"));
        }
        let seconds = to_i64(time.as_millis() / 1_000);
        let start = time::OffsetDateTime::from_unix_timestamp(seconds).map_err(|error| {
            Error::permanent(format!("the change feed can't start at Unix time {seconds}"))
                .with_remedy("choose another time")
                .with_source(error)
        })?;
        let start = ChangeFeedStartFrom::PointInTime(start);
        let pages = self.begin(&range, start, ChangeFeedOptions::default()).await?;
        let mut at = TokenPosition::from_token(&self.inner.container_rid, read_token(&pages)?);
        at.since = u64::try_from(seconds).unwrap_or(0);
        at.write()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_token_tells_its_parts() {
        let token = |state: &Value| format!("c1.{}", URL_SAFE_NO_PAD.encode(state.to_string()));
        let two = json!({ "root": { "active_tokens": [{}, {}] } });
        assert_eq!(count_token_parts(&token(&two)), 2);
        let describe = |etags: &[&str]| {
            let parts: Vec<Value> =
                etags.iter().map(|etag| json!({ "server_continuation": etag })).collect();
            describe_token_position(&TokenPosition::from_token(
                "rid",
                token(&json!({ "root": { "active_tokens": parts } })),
            ))
        };
        assert_eq!(describe(&["\"57\""]), "lsn 57");
        assert_eq!(describe(&["\"57\"", r#"{"lsn": 8, "range": 3}"#]), "lsn 57+8");
        assert_eq!(describe(&[]), "unknown lsn");
        let mut within = TokenPosition::from_token("rid", token(&two));
        within.pass(1);
        assert_eq!(describe_token_position(&within), "unknown lsn and 1 more");
        for other in [token(&json!({})), "c1.".to_owned(), String::new(), "x".to_owned()] {
            assert_eq!(count_token_parts(&other), 1, "{other}");
        }
    }
}
