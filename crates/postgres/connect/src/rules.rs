//! Limits what a server may send on an SQL connection. Replication connections have their own
//! decoder.
//!
//! Invariant: a message is judged by its declared length, before the driver buffers its body.

use std::collections::HashSet;

use postrider_transport::{
    AnswerLimit, AnswerSize, FrameBody, FrameRules, MAX_ANSWER_BYTES, Violation,
};
use tokio_postgres::types::Type;

/// The longest message other than a row, such as an error or a notice.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The most distinct settings that a server may report, because the driver keeps the last value of
/// each. PostgreSQL 18 reports 15.
const MAX_SETTINGS: usize = 64;
const MAX_SETTING_BYTES: usize = 16 << 10;
/// What the driver allocates for a row and for each of its columns, besides the values.
const ROW_BYTES: usize = 160;
const COLUMN_BYTES: usize = 24;

const COPY_DATA: u8 = b'd';
const DATA_ROW: u8 = b'D';
const PARAMETER_DESCRIPTION: u8 = b't';
const PARAMETER_STATUS: u8 = b'S';
const READY_FOR_QUERY: u8 = b'Z';
const ROW_DESCRIPTION: u8 = b'T';

const MALFORMED: Violation = "a malformed message";

/// Checks the server's messages on one connection against the limits.
#[derive(Default)]
pub(crate) struct ResponseRules {
    limit: AnswerLimit,
    /// The bytes that the driver needs for the messages of the current answer so far.
    answer_bytes: usize,
    /// The highest number of columns that any statement on this connection has had. The current
    /// statement's number is not known, because a prepared statement describes its rows only once.
    columns: usize,
    settings: HashSet<Vec<u8>>,
}

impl ResponseRules {
    pub(crate) fn new(limit: AnswerLimit) -> Self {
        Self { limit, ..Self::default() }
    }

    fn check_columns(&mut self, mut fields: &[u8]) -> Result<(), Violation> {
        let mut columns = 0;
        // Each field is a name and 18 bytes, with the type at offset 6.
        while let Some(end) = fields.iter().position(|byte| *byte == 0) {
            let (field, rest) = fields[end + 1..].split_first_chunk::<18>().ok_or(MALFORMED)?;
            check_types(&field[6..10])?;
            fields = rest;
            columns += 1;
        }
        self.columns = self.columns.max(columns);
        Ok(())
    }
}

/// Refuses types that are not built in, which Postrider's statements never use. The driver would
/// ask the server about such a type, and recurse for as long as the answers name new types.
fn check_types(oids: &[u8]) -> Result<(), Violation> {
    let is_built_in = |oid: &[u8; 4]| Type::from_oid(u32::from_be_bytes(*oid)).is_some();
    if oids.as_chunks().0.iter().all(is_built_in) { Ok(()) } else { Err("an unknown data type") }
}

impl FrameRules for ResponseRules {
    const HEAD_BYTES: usize = 5;

    fn check_head(&mut self, head: &[u8]) -> Result<FrameBody, Violation> {
        let &[tag, a, b, c, d] = head else { return Err(MALFORMED) };
        let length = usize::try_from(i32::from_be_bytes([a, b, c, d])).map_err(|_| MALFORMED)?;
        let bytes = length.checked_sub(4).ok_or(MALFORMED)?;
        let size = self.limit.get();
        if tag == READY_FOR_QUERY || size != AnswerSize::Bounded {
            self.answer_bytes = 0;
        }
        // A column takes at least four bytes of a row.
        self.answer_bytes += bytes + ROW_BYTES + COLUMN_BYTES * self.columns.min(bytes / 4);
        match tag {
            PARAMETER_STATUS if bytes > MAX_SETTING_BYTES => Err("a setting longer than 16 KiB"),
            PARAMETER_STATUS if size == AnswerSize::Unbounded => Ok(FrameBody::Inspect(bytes)),
            _ if size == AnswerSize::Unbounded => Ok(FrameBody::Skip(bytes)),
            _ if self.answer_bytes > MAX_ANSWER_BYTES => Err("an answer longer than 32 MiB"),
            DATA_ROW => Ok(FrameBody::Skip(bytes)),
            COPY_DATA if size == AnswerSize::Streamed => Ok(FrameBody::Skip(bytes)),
            _ if bytes > MAX_MESSAGE_BYTES => Err("a message longer than 1 MiB"),
            PARAMETER_STATUS | PARAMETER_DESCRIPTION | ROW_DESCRIPTION => {
                Ok(FrameBody::Inspect(bytes))
            }
            _ => Ok(FrameBody::Skip(bytes)),
        }
    }

    fn check_body(&mut self, head: &[u8], body: &[u8]) -> Result<(), Violation> {
        match head[0] {
            ROW_DESCRIPTION => self.check_columns(body.get(2..).ok_or(MALFORMED)?),
            PARAMETER_DESCRIPTION => check_types(body.get(2..).ok_or(MALFORMED)?),
            _ => {
                let name = body.split(|byte| *byte == 0).next().unwrap_or_default();
                self.settings.insert(name.to_vec());
                if self.settings.len() > MAX_SETTINGS {
                    Err("more than 64 settings")
                } else {
                    Ok(())
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of the messages pass, each given by its tag and its length in MiB.
    fn count_passing(size: AnswerSize, messages: &[(u8, u32)]) -> usize {
        let mut rules = ResponseRules::default();
        rules.limit.set(size);
        let encode =
            |&(tag, mib): &(u8, u32)| [&[tag][..], &((mib << 20) + 4).to_be_bytes()].concat();
        messages.iter().map(encode).take_while(|head| rules.check_head(head).is_ok()).count()
    }

    #[test]
    fn each_size_of_answer_has_its_own_limit() {
        let rows = [(b'D', 21), (b'Z', 0), (b'D', 21), (b'D', 21), (b'D', 33)];
        assert_eq!(count_passing(AnswerSize::Bounded, &rows), 3);
        assert_eq!(count_passing(AnswerSize::Streamed, &rows), 4);
        assert_eq!(count_passing(AnswerSize::Unbounded, &rows), 5);
        assert_eq!(count_passing(AnswerSize::Bounded, &[(b'N', 1), (b'N', 2)]), 1);
    }

    #[test]
    fn a_setting_may_change_any_number_of_times() {
        let mut rules = ResponseRules::default();
        for value in 0..1_000 {
            rules.check_body(b"S", format!("search_path\0{value}\0").as_bytes()).unwrap();
        }
    }
}
