//! Limits the bytes and the number of values that a server may send in one answer.
//!
//! Invariant: bytes are only counted, never decoded, so the count also works on the encrypted bytes
//! below the driver's TLS.

use futures_util::TryStreamExt;
use postrider_transport::{AnswerLimit, AnswerSize, MAX_ANSWER_BYTES, Scanner, Violation};
use tiberius::error::Error;
use tiberius::{QueryItem, QueryStream, Row};

/// The most values in the answer to a call with `AnswerSize::Bounded`. A null takes one bit on the
/// wire and 64 bytes in memory.
const MAX_VALUES: usize = 300_000;
/// The description of a column takes as much memory as this many values.
const VALUES_PER_COLUMN: usize = 4;

/// Counts the bytes that arrived since the last request.
pub(crate) struct ByteCounter {
    limit: AnswerLimit,
    bytes: usize,
}

impl ByteCounter {
    pub(crate) fn new(limit: AnswerLimit) -> Self {
        Self { limit, bytes: 0 }
    }
}

impl Scanner for ByteCounter {
    fn scan(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        if self.limit.get() == AnswerSize::Bounded {
            self.bytes += bytes.len();
        }
        if self.bytes > MAX_ANSWER_BYTES { Err("an answer longer than 32 MiB") } else { Ok(()) }
    }

    fn record_sent(&mut self, _bytes: usize) {
        self.bytes = 0;
    }
}

/// Collects the rows of each result set, up to `MAX_VALUES` if the running call has
/// `AnswerSize::Bounded`.
pub(crate) async fn collect_sets(mut answer: QueryStream<'_>) -> Result<Vec<Vec<Row>>, Error> {
    let mut sets: Vec<Vec<Row>> = Vec::new();
    let mut values = 0;
    while let Some(item) = answer.try_next().await? {
        match item {
            QueryItem::Metadata(set) => {
                values += VALUES_PER_COLUMN * (1 + set.columns().len());
                sets.push(Vec::new());
            }
            QueryItem::Row(row) => {
                values += 1 + row.len();
                let stray = || Error::Protocol("the server sent a row before its columns".into());
                sets.last_mut().ok_or_else(stray)?.push(row);
            }
        }
        if values > MAX_VALUES && AnswerSize::current() == AnswerSize::Bounded {
            return Err(Error::Protocol("the server sent more than 300,000 values".into()));
        }
    }
    Ok(sets)
}
