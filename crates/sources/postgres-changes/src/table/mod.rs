//! Describes a table as its events show it, after its `[[source.table]]` rule has been applied.
//!
//! `build` makes a [`Table`], and `json` writes rows with it. The other modules each decide one
//! thing for `build`: the key, the hidden columns, the names, or Debezium's forms.
//!
//! Invariant: the stream and a snapshot build a table in the same way, so a row is the same for
//! both. No hidden value is ever written.

mod build;
mod debezium;
pub(crate) mod former_columns;
mod json;
pub(crate) mod key_form;
pub(crate) mod names;
mod op;
mod renames;
pub(crate) mod row_key;
pub(crate) mod topics;

use hmac::Hmac;
use postrider_core::{EventType, Topic};
use postrider_postgres_replication::pgoutput::{Column, Relation};
use sha2::Sha256;

use crate::catalog::{KeyInfo, TableInfo};
use crate::config::TableConfig;
use crate::envelope::layout::Layout;
use crate::session::state::TableSchema;
use crate::table::row_key::KeyTraits;
use crate::values::ColumnType;
pub(crate) use json::write_hex;
pub(crate) use op::Op;

/// What a consumer gets of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    Shown,
    Hashed,
    Hidden,
}

pub(crate) struct TableColumn {
    pub(crate) name: String,
    /// The column's name as a JSON string.
    pub(crate) label: Vec<u8>,
    pub(crate) kind: ColumnType,
    pub(crate) type_name: String,
    pub(crate) visibility: Visibility,
    pub(crate) is_key: bool,
}

/// Everything that is needed to turn a table's rows into events.
pub(crate) struct Table {
    pub(crate) id: u32,
    pub(crate) rule: TableConfig,
    pub(crate) schema: TableSchema,
    /// The table's name as a JSON string.
    pub(crate) label: Vec<u8>,
    /// All published columns, in the order of a row's values.
    pub(crate) columns: Vec<TableColumn>,
    /// The columns of the unique index that a snapshot can page by, which are all in the key. Empty
    /// if there is no such index; the key may then have NULLs and duplicates.
    pub(crate) order: Vec<KeyInfo>,
    pub(crate) key_traits: KeyTraits,
    pub(crate) topic: Topic,
    /// Whether values have Debezium's forms, as in all envelopes but the native one.
    pub(crate) is_debezium: bool,
    /// Whether a row's JSON has every column, including those whose value is not known.
    pub(crate) has_whole_rows: bool,
    /// Whether an unchanged large (TOAST) value is left out, not null, if it has no placeholder.
    is_flat: bool,
    /// Whether keys have the JSON escapes of Kafka Connect's converter.
    pub(crate) has_exact_keys: bool,
    /// The fixed parts of Debezium's envelope; empty with the native envelope.
    pub(crate) layout: Layout,
    /// The index of each column of the key, in the order in which they are written.
    key_indexes: Vec<usize>,
    /// The event type for each [`Op`].
    types: Vec<EventType>,
    /// Hashes values with `hash_secret`. A table with a hashed column always has one.
    hasher: Option<Hmac<Sha256>>,
}

/// Returns the `Relation` message that the log would send for the table now.
pub(crate) fn to_relation(info: &TableInfo) -> Relation {
    let columns = info.columns.iter().filter(|column| column.is_published).map(|column| Column {
        name: column.name.clone(),
        type_id: column.type_id,
        modifier: column.modifier,
        key: info.is_full || info.has_identity && info.is_key(&column.name),
    });
    Relation {
        id: info.id,
        namespace: info.schema.clone(),
        name: info.table.clone(),
        replica_identity: if info.is_full { b'f' } else { b'd' },
        columns: columns.collect(),
    }
}

impl Table {
    pub(crate) fn has_key(&self) -> bool {
        !self.schema.key.is_empty()
    }

    pub(crate) fn event_type(&self, op: Op) -> &EventType {
        &self.types[op as usize]
    }
}
