//! [FeedAPI](https://github.com/vippsas/feedapi-spec), version 2: discovery, one partition for each
//! request, and acknowledgements.
//!
//! Invariant: the discovery token changes whenever the partitions do, and is the same on every
//! server.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use postrider_core::{ListedPartition, PartitionState, Position};
use serde_json::{Value, json};

use crate::cursor::{Cursor, FeedPosition};
use crate::database::{Listing, ONE_ENTRY};
use crate::format::Format;
use crate::problem::{
    ApiResult, BAD_CURSOR, CURSOR_GONE, NO_CONSUMER, NO_PARTITION, PARENT_UNFINISHED, Problem,
    REDISCOVER,
};
use crate::query::FILTERS;
use crate::reading::{FIRST, LAST, ReadSession};
use crate::response::{LONGEST_STREAM, send_page, send_stream};
use crate::slice::Slice;
use crate::state::Call;

/// The cursor that stands for the reader's last acknowledgement.
const ACKNOWLEDGED: &str = "_ack";

/// Computes FeedAPI's discovery token from the number of partitions and the newest id. That covers
/// every change, because partitions are only added, and one ends only when others are added.
fn compute_token(call: &Call, listing: &Listing) -> String {
    let newest = listing.last().map(|listed| listed.id.as_str()).unwrap_or_default();
    call.state.cursors.hash(format!("{} {newest}", listing.len()).as_bytes())
}

pub(super) async fn discover(call: &Call) -> ApiResult<Response> {
    let listing = call.state.database().list_recent().await?;
    let name = |parent: &ListedPartition| {
        if call.state.config.numeric_parents {
            Value::from(parent.number)
        } else {
            Value::from(parent.number.to_string())
        }
    };
    let describe = |listed: &ListedPartition| {
        let mut partition = json!({ "id": listed.number.to_string() });
        if listed.state == PartitionState::Closed {
            partition["closed"] = true.into();
        }
        let ancestors: Vec<_> = listed.list_ancestors(&listing).collect();
        match ancestors.first() {
            Some(parent) if parent.state == PartitionState::Split => {
                partition["cursorFromPartitions"] = ancestors.into_iter().map(name).collect();
            }
            Some(parent) => partition["startsAfterPartition"] = name(parent),
            None => {}
        }
        partition
    };
    let readable = listing.iter().filter(|listed| listed.state != PartitionState::Split);
    let discovery = json!({
        "token": compute_token(call, &listing),
        "partitions": readable.map(describe).collect::<Value>(),
        // A reader that starts again after a restore sees events a second time.
        "exactlyOnce": false,
        "stream": true,
        "filters": FILTERS,
    });
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, format!("{discovery}\n")).into_response())
}

pub(super) async fn fetch(call: &Arc<Call>) -> ApiResult<Response> {
    let Call { query, state, .. } = &**call;
    let number =
        query.get_number("partition", "partition must be an id from the discovery response")?;
    let (Some(token), Some(number), Some(text)) = (query.get("token"), number, query.get("cursor"))
    else {
        return Err(Problem::bad_parameter(
            "the parameters token, partition and cursor are required",
        ));
    };
    let wait =
        query.get_number("wait", "the parameter wait must be a number of seconds")?.unwrap_or(0);
    let stream = match query.get("stream") {
        Some("y") => Some(LONGEST_STREAM),
        _ => query
            .get_number("stream", "stream must be 'y' or a number of milliseconds")?
            .map(Duration::from_millis),
    };
    let mut listing = state.database().list_known().await?;
    if token != compute_token(call, &listing) {
        // Another server may know newer partitions.
        listing = state.database().list_recent().await?;
    }
    if token != compute_token(call, &listing) {
        return Err(REDISCOVER);
    }
    let mut readable = listing.iter().filter(|listed| listed.state != PartitionState::Split);
    let listed = readable.find(|listed| u64::from(listed.number) == number).ok_or(NO_PARTITION)?;
    let cursor = find_cursor(call, text, listed, &listing).await?;
    let mut reading = ReadSession::new(call, text, cursor, None, Format::FeedApi)?;
    if let Some(length) = stream {
        return send_stream(reading, length, Some(listing)).await;
    }
    let page =
        reading.next_chunk(Duration::from_secs(wait).min(state.config.heartbeat_interval)).await?;
    send_page(call, reading.format.content_type(), page, !text.starts_with('_')).await
}

/// Returns the cursor in the partition `listed` that the `cursor` parameter `text` stands for.
async fn find_cursor(
    call: &Call,
    text: &str,
    listed: &ListedPartition,
    listing: &Listing,
) -> ApiResult<Cursor> {
    let database = call.state.database();
    let start = |position| Cursor::new([FeedPosition { partition: listed.id.clone(), position }]);
    let cursor = match text {
        FIRST => return Ok(start(Position::START)),
        LAST => return Ok(Cursor::new([database.find_head(&listed.id, call.arrived).await?])),
        ACKNOWLEDGED => return call.find_consumer().ok_or(NO_CONSUMER)?.find(&listed.id).await,
        _ => call.state.cursors.decode(text, None)?,
    };
    let after = &cursor.positions[0];
    if after.partition == listed.id {
        if cursor.is_end && listed.state == PartitionState::Open {
            // The cursor says that the partition has ended, but our listing shows it open. Either
            // another server has a newer listing, or a restore has reopened the partition.
            let now = database.list_since(call.arrived).await?;
            return Err(if now == *listing { CURSOR_GONE } else { REDISCOVER });
        }
        return Ok(cursor);
    }
    let ancestor = listed.list_ancestors(listing).find(|ancestor| ancestor.id == after.partition);
    let ancestor = ancestor.ok_or(BAD_CURSOR)?;
    if ancestor.state == PartitionState::Split {
        return Ok(Cursor { is_kept: cursor.is_kept, ..start(after.position.clone()) });
    }
    // The cursor belongs to a closed ancestor of the requested partition. Read from there instead
    // of starting at the partition's oldest event, so that the reader learns if retention has
    // deleted events that it has not seen.
    let last = database.read(after, ONE_ENTRY).await?;
    match last.ended.iter().flatten().find(|next| next.partition == listed.id) {
        Some(next) if last.entries.is_empty() => {
            let entered = database.enter_successor(after, &last, next).await?;
            Ok(Cursor { is_kept: cursor.is_kept, ..Cursor::new([entered]) })
        }
        // A restore has opened the parent again.
        _ if cursor.is_end && listed.parent == Some(ancestor.number) => Err(CURSOR_GONE),
        _ => Err(PARENT_UNFINISHED),
    }
}

pub(super) async fn acknowledge(call: &Call) -> ApiResult<Response> {
    let consumer = call.find_consumer().ok_or(NO_CONSUMER)?;
    let missing = Problem::bad_parameter("the parameter cursor is required");
    let text = call.query.get("cursor").ok_or(missing)?;
    match call.state.cursors.decode(text, Some(Slice::WHOLE)) {
        Ok(cursor) => consumer.acknowledge_whole(&cursor).await?,
        Err(_) => {
            consumer.acknowledge(&call.state.cursors.decode(text, None)?.positions[0]).await?
        }
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}
