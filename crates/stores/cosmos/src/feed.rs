//! Implements `Feed` on the container's change feed.
//!
//! Invariant: a position holds a continuation token of the SDK, and identifies the events after
//! that token that were already returned. Reading from the position returns all other events, even
//! if the page size has changed or the feed range was split. Within a page, a key's events come in
//! the order of their sequence numbers (`seq`).

mod advice;
mod batch_order;
pub(crate) mod expired;
pub(crate) mod position;
pub(crate) mod ranges;

use std::num::NonZeroU32;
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
    BatchLimit, ConsumerName, Entry, Error, Feed, FeedPage, ListedPartition, PartitionId, Position,
    Result, Successor, Timestamp,
};
use serde_json::Value;

use crate::cache::Page;
use crate::client::sdk::{self, Pages};
use crate::control::MAX_BATCH_OPERATIONS;
use crate::documents::event::{decode_entry, is_event, read_text, read_written_seconds};
use crate::error::map_error;
use crate::feed::batch_order::{LSN, sort_within_batches};
use crate::feed::position::{FeedPosition, Fingerprints, TokenPosition, compute_fingerprint};
use crate::{CosmosStore, Inner};

const READ: &str = "read the change feed";

/// How many times `pin_current_token` tries to find the end of the change feed while the service is
/// splitting the container's ranges.
const MAX_PIN_ATTEMPTS: usize = 5;
/// After this many pages without documents, a read returns its position without events.
const MAX_EMPTY_PAGES: usize = 8;
/// After this time without an event, a read returns its position so that it can be checkpointed.
const MAX_SCAN_TIME: Duration = Duration::from_secs(60);
/// The property that holds the log sequence number in the change feed's ETag, which is a JSON
/// object in the Cosmos DB emulator.
const EMULATED_LSN: &str = "lsn";

/// Whether a read checks for events that expired before they were read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpiryCheck {
    /// A relay or a replay reads, so missing events are reported.
    Yes,
    /// The read only counts pending events. It must not change `ExpiryTracker`, which remembers the
    /// last event number that a relay has read for each key.
    No,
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
            0 => Err(Error::permanent(
                "this position follows no event; use the position of an event, or a time",
            )),
            seconds => Ok(Timestamp::from_millis(seconds.saturating_mul(1_000))),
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

    /// Parses a partition's feed range and a position. Refuses a position from a deleted container
    /// of the same name.
    fn parse_range_and_position(
        &self,
        partition: &PartitionId,
        after: &Position,
    ) -> Result<(FeedRange, FeedPosition)> {
        let range = ranges::parse(partition)?;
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
        Ok((range, position))
    }

    /// Reads the change feed's page after a continuation token, or the feed range's first page.
    /// Returns `None` if nothing follows.
    async fn read_changes(&self, range: &FeedRange, token: Option<&str>) -> Result<Option<Page>> {
        let cache_key = build_cache_key(range, token);
        if let Some(page) = self.inner.read_ahead.take(&cache_key) {
            return Ok(Some(page));
        }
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
            documents.extend(page.into_items().iter().filter_map(extract_document));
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
        let entities = documents.iter_mut().filter(|document| !is_event(document));
        entities.for_each(|entity| self.inner.keys.add_whole_key(entity));
        sort_within_batches(&mut documents);
        let full = documents.len() >= max_items.get() as usize;
        Ok(Some(Page { documents, before, after, full }))
    }

    /// Returns the documents of later pages that may belong to a full page's last transactional
    /// batch. The change feed gives a batch's events in any order, so only a whole batch can be
    /// sorted. The pages that are read ahead are cached.
    async fn read_rest_of_batch(&self, range: &FeedRange, page: &Page) -> Result<Vec<Value>> {
        let mut rest: Vec<Value> = Vec::new();
        let key = page.documents.last().and_then(|last| read_text(last, "partitionKey"));
        let key = match key {
            Some(key) if page.full => key,
            _ => return Ok(rest),
        };
        let of_key = |document: &&Value| read_text(document, "partitionKey") == Some(key);
        let mut after = page.after.clone();
        while rest.len() < MAX_BATCH_OPERATIONS {
            let Some(next) = self.read_changes(range, Some(&after)).await? else { break };
            let some: Vec<Value> = next.documents.iter().take_while(of_key).cloned().collect();
            let whole = some.len() == next.documents.len() && next.full;
            rest.extend(some);
            let cache_key = build_cache_key(range, Some(&after));
            after.clone_from(&next.after);
            self.inner.read_ahead.store(cache_key, next);
            if !whole {
                break;
            }
        }
        // A position stores a hash of each of these documents, to mark it as read, and has no room
        // for more.
        rest.truncate(MAX_BATCH_OPERATIONS);
        Ok(rest)
    }

    /// Reads one page, which may have no event. The flag is true if the service returned no
    /// document.
    async fn read_one(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
        expiry_check: ExpiryCheck,
    ) -> Result<(FeedPage, bool)> {
        let (range, from) = self.parse_range_and_position(partition, after)?;
        // A range that was split is read no further. Its successors start at the position `after`.
        let ended = |ended: Vec<Successor>| {
            if expiry_check == ExpiryCheck::Yes {
                self.inner.expiry.copy_to_successors(partition, after, &ended);
            }
            let position = after.clone();
            (FeedPage { entries: Vec::new(), position, ended: Some(ended) }, false)
        };
        if let Some(successors) = self.find_successors(&range, after).await? {
            return Ok(ended(successors));
        }
        let token = from.as_token().map(|at| at.token.as_str());
        let page = self.read_changes(&range, token).await?;
        let rest = match &page {
            Some(page) => self.read_rest_of_batch(&range, page).await?,
            None => Vec::new(),
        };
        // The SDK may have learned of a split during this read, and returned the page of only one
        // child range. Such a page must not be used.
        if let Some(successors) = self.find_successors(&range, after).await? {
            return Ok(ended(successors));
        }
        let Some(page) = page else {
            let position = after.clone();
            return Ok((FeedPage { entries: Vec::new(), position, ended: None }, true));
        };
        let is_empty = page.documents.is_empty();
        let mut whole = [&page.documents[..], &rest[..]].concat();
        sort_within_batches(&mut whole);
        let now = match expiry_check {
            ExpiryCheck::Yes => Some(self.estimate_now().await?),
            ExpiryCheck::No => None,
        };
        let mut builder = PageBuilder { store: self, limit, entries: Vec::new(), bytes: 0 };
        let (at, read) = builder.take(&page, &whole, &rest, &from)?;
        let position = at.write()?;
        if at.is_in_large_page() {
            // The relay has stopped inside a page with very many events, so cache the page.
            // Otherwise the service would send and charge for the whole page again for each part
            // that the relay reads.
            self.inner.read_ahead.store(build_cache_key(&range, Some(&at.token)), page);
        }
        // Leave out the events that an earlier read returned. They can be any of their batch's
        // events, so the numbers between theirs would look like expired events.
        whole.retain(|document| !is_event(document) || !read.has(compute_fingerprint(document)));
        // `take_or_create` removes the reader's event numbers from the tracker. Nothing below can
        // fail, so they are always put back.
        if let Some(now) = now {
            let Inner { expiry, labels, .. } = &*self.inner;
            let mut state = expiry.take_or_create(partition, after);
            let ttl = self.inner.event_ttl_seconds.unsigned_abs();
            expiry.report_gaps(partition, &mut state, &whole, now, ttl, labels);
            expiry.store_state(partition, &position, state);
        }
        Ok((FeedPage { entries: builder.entries, position, ended: None }, is_empty))
    }

    /// Reads pages until one has events, the head is reached, or `MAX_EMPTY_PAGES` or
    /// `MAX_SCAN_TIME` is reached. A container of long-lived documents has many pages without
    /// events.
    pub(crate) async fn read_until_events(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
        expiry_check: ExpiryCheck,
    ) -> Result<FeedPage> {
        let started_at = Instant::now();
        let mut current = after.clone();
        let mut empty = 0;
        loop {
            let read = self.read_one(partition, &current, limit, expiry_check).await;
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

/// Returns the document of a change, with the change's LSN added if the service provides it.
fn extract_document(item: &ChangeFeedItem<Value>) -> Option<Value> {
    let mut document = item.current()?.clone();
    let lsn = item.metadata().and_then(|metadata| metadata.lsn());
    if let (Some(lsn), Some(fields)) = (lsn, document.as_object_mut()) {
        fields.entry(LSN).or_insert_with(|| lsn.value().into());
    }
    Some(document)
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

fn count_token_parts(token: &str) -> usize {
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

/// Builds the page cache's key for a feed range and a continuation token.
fn build_cache_key(range: &FeedRange, token: Option<&str>) -> String {
    format!("{range} {}", token.unwrap_or_default())
}

fn read_token(pages: &Pages) -> Result<String> {
    let action = "get the change feed's continuation token";
    Ok(pages.to_continuation_token().map_err(map_error(action))?.as_str().to_owned())
}

/// Collects the unread events of a change feed page, up to the reader's `BatchLimit`.
struct PageBuilder<'a> {
    store: &'a CosmosStore,
    limit: BatchLimit,
    entries: Vec<Entry>,
    bytes: usize,
}

impl PageBuilder<'_> {
    /// Collects the unread events of `whole`, up to the limit. `whole` is the sorted documents of
    /// `page` and of `rest`, which continues the page's last transactional batch. Returns the
    /// position to continue at, and hashes of the events that an earlier read had returned.
    fn take(
        &mut self,
        page: &Page,
        whole: &[Value],
        rest: &[Value],
        from: &FeedPosition,
    ) -> Result<(TokenPosition, Fingerprints)> {
        let inner = &self.store.inner;
        let mut at = TokenPosition::from_token(&inner.container_rid, page.before.clone());
        (at.ordinal, at.seconds, at.since) = (from.ordinal(), from.seconds(), from.since());
        let is_wanted = |document: &&Value| {
            is_event(document) && read_written_seconds(document) >= from.since()
        };
        let fingerprints: Vec<u64> =
            whole.iter().filter(is_wanted).map(compute_fingerprint).collect();
        let read = from.find_read(&fingerprints);
        at.enter_page(&fingerprints, &read);
        for (document, &fingerprint) in whole.iter().filter(is_wanted).zip(&fingerprints) {
            if read.has(fingerprint) {
                at.pass(fingerprint);
                continue;
            }
            let mut after = at.clone();
            after.ordinal += 1;
            after.seconds = after.seconds.max(read_written_seconds(document));
            after.pass(fingerprint);
            let entry = decode_entry(document, after.write()?, &inner.default_topic, &inner.keys);
            let cost = entry.cost_bytes();
            let full = self.entries.len() >= self.limit.records
                || (!self.entries.is_empty() && self.bytes + cost > self.limit.bytes);
            if full {
                return Ok((at, read));
            }
            self.bytes += cost;
            self.entries.push(entry);
            at = after;
        }
        let ahead: Vec<u64> = rest.iter().filter(is_wanted).map(compute_fingerprint).collect();
        at.leave_page(page.after.clone(), &fingerprints, &ahead);
        Ok((at, read))
    }
}

#[async_trait]
impl Feed for CosmosStore {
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
        self.read_until_events(partition, after, limit, ExpiryCheck::Yes).await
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
        TokenPosition::from_token(&self.inner.container_rid, self.pin_current_token(&range).await?)
            .write()
    }

    /// Returns a mark that follows every event committed so far. Continuation tokens have no order,
    /// so the mark is the database's time in seconds. One second is added, because the estimate of
    /// that time may be a second behind.
    async fn mark(&self, _: &PartitionId) -> Result<Position> {
        Position::from_bytes(&(self.estimate_now().await?.as_millis() / 1_000 + 1).to_be_bytes())
    }

    fn is_after_mark(&self, position: &Position, mark: &Position) -> bool {
        let Ok(FeedPosition::At(at)) = FeedPosition::read(position) else { return false };
        at.seconds.to_be_bytes().as_slice() > mark.as_bytes()
    }

    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position> {
        let range = ranges::parse(partition)?;
        let seconds = to_i64(time.as_millis() / 1_000);
        let start = time::OffsetDateTime::from_unix_timestamp(seconds).map_err(|error| {
            Error::permanent(format!(
                "the change feed can't start at Unix time {seconds}; choose another time"
            ))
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
