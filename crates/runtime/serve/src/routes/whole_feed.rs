//! The protocols without partitions: [HTTP Feeds](https://www.http-feeds.org) and server-sent
//! events.
//!
//! Invariant: each event has a cursor, and an empty batch means that the reader is at the head.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;

use crate::format::Format;
use crate::problem::{ApiResult, BAD_CURSOR, Problem, RARE_MATCH};
use crate::reading::{FIRST, ReadSession, StopReason, find_slice_cursor};
use crate::response::{LONGEST_STREAM, build_stream, send_page, send_stream};
use crate::slice::Slice;
use crate::state::Call;

async fn start(call: &Arc<Call>, text: &str, format: Format) -> ApiResult<ReadSession> {
    let cursor = find_slice_cursor(call, text, Slice::WHOLE).await?;
    ReadSession::new(call, text, cursor, Some(Slice::WHOLE), format)
}

pub(super) async fn send_batch(call: &Arc<Call>) -> ApiResult<Response> {
    let text = call.query.get("lasteventid").filter(|text| !["", "null"].contains(text));
    let text = text.unwrap_or(FIRST);
    let wait = call.query.get_number("timeout", "timeout must be a number of milliseconds")?;
    let wait = Duration::from_millis(wait.unwrap_or(0)).min(call.state.config.heartbeat_interval);
    let mut reading = start(call, text, Format::HttpFeeds).await?;
    let (chunk, budget) = reading.next_chunk(wait).await?;
    if chunk.events == 0 && chunk.stop != StopReason::Head {
        return Ok(RARE_MATCH.with_cursor(&chunk.cursor));
    }
    send_page(call, reading.format.content_type(), (chunk, budget), !text.starts_with('_')).await
}

pub(super) async fn send_events(call: &Arc<Call>) -> ApiResult<Response> {
    // A client that reconnects keeps its URL, so the header is newer than the parameter.
    let header = call.headers.get("last-event-id").map(|value| value.to_str());
    let header = header.transpose().map_err(|_| BAD_CURSOR)?.filter(|text| !text.is_empty());
    let text = header.or(call.query.get("cursor")).unwrap_or(FIRST);
    send_stream(start(call, text, Format::ServerSentEvents).await?, LONGEST_STREAM, None).await
}

/// Answers a temporary problem with status 200, because any other status stops an `EventSource`
/// from reconnecting.
pub(super) fn ask_to_reconnect(problem: Problem) -> Response {
    // The problem is sent as a comment, because an event without an id would clear the client's
    // last id.
    let body = format!("retry: 1000\n: {}", problem.to_json()).into();
    let mut response = build_stream(Format::ServerSentEvents.content_type(), body);
    response.extensions_mut().insert(problem);
    response
}
