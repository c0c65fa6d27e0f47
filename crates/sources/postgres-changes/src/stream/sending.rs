//! Sends a chunk's rows from a task of its own, so that the stream can read the next chunk.
//!
//! Invariant: the rows have the positions that the stream has reserved for them, and only the last
//! batch passes the position at which the snapshot's progress is stored.

use postrider_core::Result;
use postrider_postgres_session::log::WalPosition;

use super::schedule::{Chunk, ChunkEffect};
use crate::envelope::{Encoder, EventOrigin, EventStamp, RowChange};
use crate::session::output::{PAGE_BYTES, PageSender};
use crate::session::state::SnapshotStep;
use crate::table::Op;

/// The size in bytes of the batches that this task sends. Each batch costs a query that checks the
/// stored `[[source.table]]` rules, which was measured at 0.6 ms. So a batch is as large as four
/// reads of the relay.
const LARGE_PAGE_BYTES: usize = 4 * PAGE_BYTES - PAGE_BYTES / 32;

impl Chunk {
    /// Returns whether a separate task can send the rows: more rows follow, and `find_deletes` is
    /// off, so no key has to be stored.
    pub(super) fn can_send_from_task(&self) -> bool {
        matches!(self.effect, ChunkEffect::Job(SnapshotStep::Rows(_)))
            && !self.table.rule.find_deletes
    }
}

pub(super) async fn send_rows(
    chunk: &Chunk,
    origin: &EventOrigin,
    (mut position, end): (WalPosition, WalPosition),
    mut encoder: Encoder,
    pages: &mut PageSender,
) -> Result<()> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    for (key, row) in chunk.rows.iter() {
        let key = chunk.table.has_key().then_some(key);
        let change = RowChange { key, after: Some(row), ..RowChange::default() };
        let stamp = EventStamp { origin, position, order: None };
        let entry = encoder.encode_row(&chunk.table, Op::Read, change, stamp)?;
        bytes += entry.cost_bytes();
        entries.push(entry);
        if bytes >= LARGE_PAGE_BYTES {
            pages.send(&mut entries, position, false).await?;
            bytes = 0;
            // The stream may be waiting on this thread to read the next chunk.
            tokio::task::yield_now().await;
        }
        position.ordinal = position.ordinal.saturating_add(1);
    }
    pages.send(&mut entries, end, false).await
}
