//! Decodes an outbox row in the log into an event.
//!
//! Invariant: a row that is not a valid event becomes a malformed entry, and does not stop the
//! stream.

use postrider_core::limits::{MAX_HEADERS_JSON_BYTES, MAX_PAYLOAD_BYTES};
use postrider_core::{Error, Position, Result, Timestamp};
use postrider_postgres_replication::pgoutput::Relation;
use postrider_postgres_replication::{Tuple, Value};
use postrider_postgres_session::{Columns, Decoder};
use uuid::Uuid;

use crate::mapped::{DecodedRow, RowMapper};

/// Microseconds from 1970 to 2000, where PostgreSQL's time begins.
const EPOCH_2000_US: i64 = 946_684_800_000_000;

/// What a column of the outbox is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ColumnRole {
    Xid,
    Seq,
    CreatedAt,
    Id,
    Key,
    Topic,
    Type,
    ContentType,
    Headers,
    Payload,
}

const ROLES: [(&str, ColumnRole); 10] = [
    ("xid", ColumnRole::Xid),
    ("seq", ColumnRole::Seq),
    ("created_at", ColumnRole::CreatedAt),
    ("id", ColumnRole::Id),
    ("key", ColumnRole::Key),
    ("topic", ColumnRole::Topic),
    ("type", ColumnRole::Type),
    ("content_type", ColumnRole::ContentType),
    ("headers", ColumnRole::Headers),
    ("payload", ColumnRole::Payload),
];

/// How the rows of the outbox are laid out at present.
#[derive(Debug)]
pub(crate) enum Layout {
    /// A table that `init` created, with the role of each column.
    Own(Vec<Option<ColumnRole>>),
    /// An adopted table.
    Adopted(Box<RowMapper>),
}

impl Layout {
    /// # Errors
    /// `Permanent` if the table or the publication lacks a column of the outbox.
    pub(crate) fn for_outbox(relation: &Relation) -> Result<Self> {
        let role = |name: &str| ROLES.iter().find(|(own, _)| *own == name).map(|(_, role)| *role);
        let roles: Vec<_> = relation.columns.iter().map(|column| role(&column.name)).collect();
        for (name, role) in ROLES {
            if !roles.contains(&Some(role)) {
                return Err(Error::permanent(format!(
                    "an outbox row in the log has no column {name}; the column was missing from \
                     the table or the publication when the row was written"
                )));
            }
        }
        Ok(Self::Own(roles))
    }

    /// Returns the size limit for a column's values, in bytes; the stream cuts longer values short.
    /// It is 0 if an event needs no more than the first `VALUE_HEAD_BYTES`, which are always kept.
    pub(crate) fn column_limit(&self, index: usize) -> usize {
        match self {
            Self::Own(roles) => match roles.get(index) {
                Some(Some(ColumnRole::Payload)) => MAX_PAYLOAD_BYTES,
                Some(Some(ColumnRole::Headers)) => MAX_HEADERS_JSON_BYTES,
                _ => 0,
            },
            Self::Adopted(mapped) => mapped.column_limit(index).unwrap_or(0),
        }
    }
}

/// The values of a row, decoded from the binary format but not yet validated.
#[derive(Default)]
struct RowValues<'a> {
    xid: Option<u64>,
    seq: Option<i64>,
    at: Option<Timestamp>,
    columns: Columns<'a>,
}

impl<'a> RowValues<'a> {
    fn take(&mut self, role: ColumnRole, value: &'a [u8]) {
        let number = || value.try_into().ok().map(i64::from_be_bytes);
        let text = || std::str::from_utf8(value).ok();
        match role {
            ColumnRole::Xid => self.xid = number().map(i64::cast_unsigned),
            ColumnRole::Seq => self.seq = number(),
            ColumnRole::CreatedAt => self.at = number().map(to_timestamp),
            ColumnRole::Id => self.columns.id = value.try_into().ok().map(Uuid::from_bytes),
            ColumnRole::Key => self.columns.key = text(),
            ColumnRole::Topic => self.columns.topic = text(),
            ColumnRole::Type => self.columns.event_type = text(),
            ColumnRole::ContentType => self.columns.content_type = text(),
            ColumnRole::Headers => self.columns.headers = text(),
            ColumnRole::Payload => self.columns.payload = Some(value),
        }
    }
}

pub(crate) fn to_timestamp(micros_since_2000: i64) -> Timestamp {
    let millis = micros_since_2000.saturating_add(EPOCH_2000_US).div_euclid(1_000);
    Timestamp::from_millis(u64::try_from(millis).unwrap_or(0))
}

/// Decodes one row. It is in the binary format for Postrider's own table, and text for an adopted
/// table.
///
/// # Errors
/// `Corrupt` if a row of Postrider's own table has no `seq`.
pub(crate) fn read(
    decoder: &mut Decoder,
    layout: &Layout,
    tuple: &Tuple,
    position: Position,
    committed_at: Timestamp,
) -> Result<DecodedRow> {
    let roles = match layout {
        Layout::Own(roles) => roles,
        Layout::Adopted(mapped) => return Ok(mapped.read(decoder, tuple, position, committed_at)),
    };
    let mut values = RowValues::default();
    let mut oversize = None;
    for (role, value) in roles.iter().zip(tuple.values()) {
        // An insert has no unchanged values, and this stream asked for binary values, not text.
        match (role, value) {
            (Some(role), Value::Binary(value)) => values.take(*role, value),
            (Some(role), Value::Oversize { length, head }) => {
                values.take(*role, head);
                *oversize.get_or_insert(0) += u64::from(length);
            }
            _ => {}
        }
    }
    let seq = values.seq.ok_or_else(|| Error::corrupt("a row of the outbox has no seq"))?;
    let at = values.at.unwrap_or_default();
    let entry = match oversize {
        Some(length) => values.columns.to_oversize(length, position, at),
        None => decoder.decode_entry(&values.columns, |payload| tuple.share(payload), position, at),
    };
    Ok(DecodedRow { id_number: None, xid: values.xid, seq, entry })
}
