//! Holds back the log's transactions during a scan, until each one's order relative to the scan's
//! rows is known.
//!
//! Invariant: transactions leave in the order of the log, and none is dropped.

use std::collections::VecDeque;

use bytes::Bytes;
use postrider_core::{Error, Result};
use postrider_postgres_replication::pgoutput::{Message, decode};
use postrider_postgres_replication::{Frame, Lsn};

use super::log::is_visible;
use super::schedule::Scan;
use crate::table::row_key::has_old_rows;

/// The most bytes of the log that are held while their effect on the scanned table is unknown.
const HELD_BYTES: usize = 8 << 20;

/// What a transaction does to the table that is scanned, from the least to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ScanImpact {
    None,
    /// The transaction changes the table, but depends on no row of the scan.
    Adds,
    /// The transaction must come after the scan's rows.
    NeedsRows,
}

/// A transaction that was received during a scan, and has no events yet.
struct HeldTransaction {
    xid: u32,
    commit: Lsn,
    messages: Vec<Bytes>,
    is_complete: bool,
    impact: ScanImpact,
}

impl Scan {
    /// Returns whether the table can have a change that must wait for the scan's rows.
    fn can_block(&self) -> bool {
        self.table.has_key() || self.info.has_identity && has_old_rows(&self.table.rule)
    }

    fn find_impact(&self, message: &Message) -> ScanImpact {
        let id = self.table.id;
        match message {
            Message::Insert { relation, .. } if *relation == id && !self.table.has_key() => {
                ScanImpact::Adds
            }
            // A truncate discards the scan, which then begins again, so it need not wait for rows.
            Message::Truncate { relations } if relations.contains(&id) => ScanImpact::Adds,
            Message::Insert { relation, .. }
            | Message::Update { relation, .. }
            | Message::Delete { relation, .. }
                if *relation == id =>
            {
                ScanImpact::NeedsRows
            }
            _ => ScanImpact::None,
        }
    }

    /// Returns whether the transaction can be applied now, provided that none is held before it.
    fn can_pass(&self, held: &HeldTransaction) -> bool {
        if self.is_begun {
            !self.can_block() || held.is_complete && held.impact < ScanImpact::NeedsRows
        } else {
            is_visible(&self.snapshot, held.xid)
                || held.is_complete && held.impact == ScanImpact::None
        }
    }
}

/// The part of the log that a scan holds back.
#[derive(Default)]
pub(super) struct HeldLog {
    transactions: VecDeque<HeldTransaction>,
    bytes: usize,
    /// Every transaction whose commit record begins below this LSN is held here, or was released.
    received_lsn: u64,
}

impl HeldLog {
    pub(super) fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > HELD_BYTES
    }

    /// Returns whether the first held transaction must wait for the scan however many frames
    /// arrive: it is complete, or no more frames fit.
    pub(super) fn is_blocked(&self) -> bool {
        self.transactions.front().is_some_and(|first| first.is_complete || self.is_full())
    }

    /// Returns how far the log has been received, including the held transactions.
    pub(super) fn received_lsn(&self) -> Lsn {
        Lsn(self.received_lsn)
    }

    /// Returns the LSN below which no received transaction is held back any more.
    pub(super) fn released_lsn(&self) -> Lsn {
        self.transactions.front().map_or(self.received_lsn(), |first| first.commit)
    }

    /// Returns whether the scan's database snapshot sees a held change of its table. Such a change
    /// would have to be sent before the scan's rows. That happens when two commits become visible
    /// in another order than the log's.
    pub(super) fn has_change_seen_by(&self, scan: &Scan) -> bool {
        let is_seen = |one: &HeldTransaction| {
            one.impact != ScanImpact::None && is_visible(&scan.snapshot, one.xid)
        };
        self.transactions.iter().any(is_seen)
    }

    /// Holds a frame. A message outside any transaction is returned, to be applied at once.
    pub(super) fn push(&mut self, frame: Frame, scan: Option<&Scan>) -> Result<Option<Bytes>> {
        let is_between = self.transactions.back().is_none_or(|last| last.is_complete);
        let payload = match frame {
            Frame::Data { payload, .. } => payload,
            Frame::Keepalive { end, .. } => {
                self.received_lsn = self.received_lsn.max(if is_between { end.0 } else { 0 });
                return Ok(None);
            }
            Frame::End => return Err(Error::transient("the server ended the stream")),
        };
        let message = decode(payload.clone(), false)?;
        if let Message::Begin { commit, xid, .. } = message {
            self.received_lsn = self.received_lsn.max(commit.0);
            self.transactions.push_back(HeldTransaction {
                xid,
                commit,
                messages: Vec::new(),
                is_complete: false,
                impact: ScanImpact::None,
            });
        }
        let Some(last) = self.transactions.back_mut() else {
            return Ok(Some(payload));
        };
        if let Message::Commit { end, .. } = message {
            self.received_lsn = self.received_lsn.max(end.0);
            last.is_complete = true;
        }
        if let Some(scan) = scan {
            last.impact = last.impact.max(scan.find_impact(&message));
        }
        self.bytes += payload.len() + size_of::<Bytes>();
        // Copy the payload, because it shares its allocation with everything that was read with it.
        last.messages.push(Bytes::copy_from_slice(&payload));
        Ok(None)
    }

    /// Removes the first transaction if it may be applied now, and returns its messages so far.
    pub(super) fn pop(&mut self, scan: Option<&Scan>) -> Option<Vec<Bytes>> {
        let can_pass = |first: &mut HeldTransaction| scan.is_none_or(|scan| scan.can_pass(first));
        let messages = self.transactions.pop_front_if(can_pass)?.messages;
        self.bytes -= messages.iter().map(|one| one.len() + size_of::<Bytes>()).sum::<usize>();
        Some(messages)
    }
}
