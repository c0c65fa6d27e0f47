//! Encodes dead letters for the statement that parks them, and decodes them from rows.
//!
//! Invariant: a dead letter reads back as it was written. A malformed entry keeps the bytes that
//! were found in the outbox.

use postrider_core::store::{RowDecoder, encode_headers, split_by_bytes, to_i64};
use postrider_core::{DeadLetter, Key, NewDeadLetter, Result, key_hash};
use serde::Serialize;
use tiberius::Row;
use uuid::Uuid;

use crate::append::MAX_STATEMENT_BYTES;
use crate::row::RowCells;

/// A dead letter as `dead_letter_park.sql` reads it.
#[derive(Serialize)]
struct DeadLetterRow<'a> {
    n: usize,
    s: &'static str,
    r: &'a str,
    a: u32,
    m: i64,
    w: Option<&'a str>,
    h: Option<u32>,
    i: Option<Uuid>,
    k: Option<&'a str>,
    t: Option<&'a str>,
    e: Option<&'a str>,
    c: Option<&'a str>,
    d: Option<String>,
    o: usize,
    l: usize,
    /// The log of its attempts.
    g: Option<String>,
}

/// The parameters of one statement that parks dead letters.
pub(crate) struct ParkStatement {
    pub(crate) json: String,
    pub(crate) payloads: Vec<u8>,
    pub(crate) positions: Vec<u8>,
}

impl ParkStatement {
    /// Splits the dead letters into as few statements as their payloads allow, in order. Returns
    /// one statement even for no dead letters.
    pub(crate) fn build_all(letters: &[NewDeadLetter]) -> Result<Vec<Self>> {
        if letters.is_empty() {
            return Ok(vec![Self::build(letters)?]);
        }
        let parts = split_by_bytes(letters, MAX_STATEMENT_BYTES, |new| new.entry.payload().len());
        parts.into_iter().map(Self::build).collect()
    }

    fn build(letters: &[NewDeadLetter]) -> Result<Self> {
        let mut payloads = Vec::new();
        let mut positions = Vec::new();
        let mut rows = Vec::with_capacity(letters.len());
        for (n, letter) in letters.iter().enumerate() {
            let entry = &letter.entry;
            let event = entry.event();
            positions.extend(entry.position().to_ulid()?.to_bytes());
            rows.push(DeadLetterRow {
                n,
                s: letter.state.as_str(),
                r: &letter.reason,
                a: letter.attempts,
                m: to_i64(entry.appended_at().as_millis()),
                w: entry.malformed_reason(),
                h: entry.key().map(key_hash),
                i: event.map(|event| *event.id().as_uuid()),
                k: entry.key().map(Key::as_str),
                t: event.map(|event| event.topic().as_str()),
                e: event.map(|event| event.event_type().as_str()),
                c: event.map(|event| event.content_type().as_str()),
                d: event.and_then(|event| encode_headers(event.headers())),
                o: payloads.len(),
                l: entry.payload().len(),
                g: letter.log.encode(),
            });
            payloads.extend_from_slice(entry.payload());
        }
        let json = serde_json::to_string(&rows).expect("texts always serialise");
        Ok(Self { json, payloads, positions })
    }
}

pub(crate) fn decode_dead_letters(rows: &[Row]) -> Result<Vec<DeadLetter>> {
    let mut decoder = RowDecoder::default();
    rows.iter().map(|row| decoder.read_dead_letter(&RowCells(row))).collect()
}
