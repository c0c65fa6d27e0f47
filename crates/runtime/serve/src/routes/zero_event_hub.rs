//! [ZeroEventHub](https://github.com/vippsas/zeroeventhub), which FeedAPI calls version 1: `n`
//! partitions, and a cursor for each.
//!
//! Invariant: the reader chooses `n`. That number stays valid when the feed's partitions change,
//! because this protocol can't announce such a change.

use std::sync::Arc;

use axum::response::Response;
use futures_util::{StreamExt, TryStreamExt, stream};
use postrider_core::limits::MAX_PARTITIONS;

use crate::access::BUDGET_BYTES;
use crate::batch::Capacity;
use crate::format::Format;
use crate::problem::{ApiResult, Problem};
use crate::reading::{CHUNK_BYTES, Chunk, ReadSession, find_slice_cursor};
use crate::response::send_page;
use crate::slice::Slice;
use crate::state::Call;

const BAD_COUNT: &str = "n must be the number of partitions that your client uses, from 1 to 1024";
const BAD_CURSORS: &str = "send at least one of the parameters cursor0 to cursor<n-1>, each at \
     most once";
/// How many partitions of one request are read at a time.
const CONCURRENT_PARTITIONS: usize = 4;
/// The most header names that are read from the request's `headers` parameter.
const MAX_HEADER_NAMES: usize = 100;

pub(super) async fn fetch(call: &Arc<Call>) -> ApiResult<Response> {
    let cursors = parse_cursors(call)?;
    let is_fixed = cursors.len() == 1 && !cursors[0].1.starts_with('_');
    let mut needed = 2 * CHUNK_BYTES;
    loop {
        let budget = call.reader.reserve(needed).await?;
        let reads = cursors.iter().map(|(slice, text)| read(call, *slice, text, cursors.len()));
        let mut chunks = stream::iter(reads.collect::<Vec<_>>()).buffered(CONCURRENT_PARTITIONS);
        let mut page = chunks.try_next().await?.ok_or(Problem::bad_parameter(BAD_CURSORS))?;
        while page.bytes.len() <= needed
            && let Some(chunk) = chunks.try_next().await?
        {
            page.bytes.extend(chunk.bytes);
            page.events += chunk.events;
            page.cursor.clear();
        }
        drop(chunks);
        // If the page exceeds the reader's whole memory budget, send it as it is. The remaining
        // partitions get no line and keep their cursors.
        if page.bytes.len() <= needed || needed >= BUDGET_BYTES {
            let content_type = Format::FeedApi.content_type();
            return send_page(call, content_type, (page, budget), is_fixed).await;
        }
        // The page exceeds the memory that was reserved for it. Drop it and read it again, so that
        // a large event does not stay in memory while it waits for the budget.
        needed = 2 * page.bytes.len();
    }
}

/// Parses the parameters `n` and `cursor0`, `cursor1` and so on. Returns at least one cursor.
fn parse_cursors(call: &Call) -> ApiResult<Vec<(Slice, &str)>> {
    let count = call.query.get_number("n", BAD_COUNT)?.and_then(|n| u32::try_from(n).ok());
    let count = count.filter(|count| (1..=MAX_PARTITIONS).contains(count));
    let count = count.ok_or(Problem::bad_parameter(BAD_COUNT))?;
    let mut cursors: Vec<(Slice, &str)> = Vec::new();
    for (name, text) in call.query.iter() {
        let Some(index) = name.strip_prefix("cursor") else { continue };
        let is_new = |index: &u32| cursors.iter().all(|(slice, _)| slice.index != *index);
        let index = index.parse().ok().filter(|index| *index < count).filter(is_new);
        let index = index.ok_or(Problem::bad_parameter(BAD_CURSORS))?;
        cursors.push((Slice { index, count }, text));
    }
    Some(cursors).filter(|all| !all.is_empty()).ok_or(Problem::bad_parameter(BAD_CURSORS))
}

/// Reads one partition of a request that names `shares` partitions. Each gets an equal share of the
/// page's capacity.
async fn read(call: &Arc<Call>, slice: Slice, text: &str, shares: usize) -> ApiResult<Chunk> {
    let names = call.query.list("headers").flat_map(|names| names.split(','));
    let names = names.take(MAX_HEADER_NAMES).map(str::to_owned).collect();
    let cursor = find_slice_cursor(call, text, slice).await?;
    let format = Format::ZeroEventHub(slice.index, names);
    let mut reading = ReadSession::new(call, text, cursor, Some(slice), format)?;
    let Capacity { events, bytes } = reading.capacity;
    reading.capacity = Capacity { events: events.div_ceil(shares), bytes: bytes / shares };
    reading.read_chunk().await
}
