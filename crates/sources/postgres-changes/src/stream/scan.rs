//! Merges the snapshot of a table without an index to page by into the stream
//! (docs/design/postgres-changes.md explains the snapshot of other tables).
//!
//! Invariant: the table's changes that the scan sees come before its begin, and all others after
//! it. A change that may concern one of its rows comes after all of them. No change is left out.
//!
//! # How a scan is ordered
//!
//! Reading in key order needs a unique index on the key. The stream *scans* a table without that
//! index: all chunks share one view (the set of committed transactions that they see), and each
//! chunk reads a range of the table's disk blocks.
//!
//! The scan's first event tells the receiver to empty its copy of the table. The table's changes
//! that are in the view must come before that event, and all other changes after it. If these two
//! groups of changes are interleaved in the log, the stream starts again with a new view.
//!
//! During a scan, the stream cannot tell whether it has already sent a changed row. So if a
//! transaction updates or deletes a row of the table, the stream holds back that transaction and
//! all later changes until the last chunk is sent. An insert causes the same wait if the table has
//! a key.

use postrider_core::{Error, Result};
use postrider_postgres_replication::Frame;

use super::Stream;
use super::reading::ChunkReader;

impl Stream<'_> {
    /// Returns whether the next frame goes to [`Self::hold`].
    pub(super) fn is_holding(&self) -> bool {
        !self.log.is_in_transaction() && (self.snapshots.scan.is_some() || !self.held.is_empty())
    }

    /// Returns whether no frame can be applied before the scan has ended.
    pub(crate) fn is_waiting_for_scan(&self) -> bool {
        self.snapshots.scan.as_deref().is_some_and(|scan| scan.is_begun) && self.held.is_blocked()
    }

    /// Holds a frame until it is known whether its transaction belongs before or after the scan's
    /// rows.
    pub(super) async fn hold(&mut self, frame: Frame) -> Result<()> {
        match self.held.push(frame, self.snapshots.scan.as_deref())? {
            Some(payload) => self.apply_message(payload).await,
            None => self.release().await,
        }
    }

    /// Applies the held transactions that need not wait for the scan, and begins the scan once its
    /// position is known.
    pub(super) async fn release(&mut self) -> Result<()> {
        while !self.log.is_in_transaction() {
            if let Some(messages) = self.held.pop(self.snapshots.scan.as_deref()) {
                for message in messages {
                    self.apply_message(message).await?;
                }
                continue;
            }
            self.log.advance_to(self.held.released_lsn());
            if !self.try_begin_scan().await? {
                break;
            }
        }
        Ok(())
    }

    /// Begins the scan before the held transactions, or gives it up if one of them belongs before
    /// it. Returns whether either has happened.
    async fn try_begin_scan(&mut self) -> Result<bool> {
        let watermark = self.snapshots.watermark;
        let is_known = self.log.received_lsn().max(self.held.received_lsn()) >= watermark.lsn;
        let is_new = self.snapshots.scan.as_deref().is_some_and(|scan| !scan.is_begun);
        if !(is_new && (is_known || self.held.is_full())) {
            return Ok(false);
        }
        let Some(mut scan) = self.snapshots.scan.take() else { return Ok(false) };
        let has_room = self.log.received_lsn() > self.pages.position.lsn;
        if !is_known || !has_room || self.held.has_change_seen_by(&scan) {
            let error = Error::transient(
                "the table's commits overlapped the start of its snapshot; the relay tries again",
            );
            self.postpone(scan.table.id, &error);
            return Ok(true);
        }
        self.begin_job(&scan.table, watermark.at_us).await?;
        scan.is_begun = true;
        self.snapshots.scan = Some(scan);
        Ok(true)
    }

    /// Reads and sends the scan's next chunk.
    pub(super) async fn advance_scan(&mut self) -> Result<()> {
        let is_waiting = self.is_waiting_for_scan();
        self.pages.flush().await?;
        let Some(mut scan) = self.snapshots.scan.take() else { return Ok(()) };
        let id = scan.table.id;
        if is_waiting && !std::mem::replace(&mut scan.has_warned, true) {
            tracing::warn!(
                event = "changes_waiting_for_scan",
                sink = self.pages.consumer().as_str(),
                table = scan.table.schema.name.as_str(),
                "the changes of all tables wait until this table's snapshot ends; a primary key \
                 avoids that"
            );
        }
        match ChunkReader::new(self).read_scan(&mut scan).await {
            Ok(Some((chunk, at_us))) => {
                self.send_chunk(chunk, at_us).await?;
                if !scan.cursor.is_done() {
                    self.snapshots.scan = Some(scan);
                    // The watermark lets the stream catch up before the next chunk, as far as it
                    // can.
                    if !is_waiting {
                        self.snapshots.watermark = ChunkReader::new(self).write_watermark().await?;
                    }
                }
            }
            Ok(None) => {
                let error = Error::transient(
                    "the table was altered or rewritten during its scan, or the connection that \
                     held the snapshot has ended",
                );
                self.postpone(id, &error);
            }
            Err(error) if self.postpone(id, &error) => {
                self.snapshots.schedule_mut(id).record_lost_scan();
            }
            Err(_) => self.snapshots.retry_scan(scan),
        }
        Ok(())
    }
}
