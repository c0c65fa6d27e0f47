//! A consumer that builds a replica of tables from their change events.
//!
//! Invariant: it knows nothing of the source but the events, and keeps each value's JSON as it is.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::value::RawValue;

/// Values by their columns' names.
pub(super) type Row = BTreeMap<String, Box<RawValue>>;

/// The parts of a payload that are read.
#[derive(Deserialize)]
pub(super) struct Event {
    pub op: String,
    pub table: String,
    /// The key's values; in a `schema` event, the names of its columns.
    key: Option<Box<RawValue>>,
    pub after: Option<Row>,
    pub old_key: Option<Row>,
    pub old_table: Option<String>,
    #[serde(default)]
    columns: Vec<Column>,
    /// Only events from the log have one.
    pub xid: Option<u64>,
    pub position: String,
}

#[derive(Clone, PartialEq, Deserialize)]
struct Column {
    name: String,
    r#type: String,
}

impl Event {
    /// Returns the key with its columns sorted.
    pub(super) fn format_key(&self) -> Result<String> {
        Ok(serde_json::to_string(&self.parse_key::<Row>()?)?)
    }

    fn parse_key<T: serde::de::DeserializeOwned>(&self) -> Result<T> {
        Ok(serde_json::from_str(self.key.as_ref().context("an event has no key")?.get())?)
    }
}

#[derive(Default)]
pub(super) struct Table {
    /// As the last `schema` event had it.
    key: Vec<Column>,
    pub rows: HashMap<String, Row>,
}

#[derive(Default)]
pub(super) struct Replica {
    pub tables: HashMap<String, Table>,
}

impl Replica {
    pub(super) fn apply(&mut self, event: Event) -> Result<()> {
        let rows = &mut self.tables.entry(event.table.clone()).or_default().rows;
        match event.op.as_str() {
            "insert" | "read" => {
                rows.insert(event.format_key()?, event.after.context("an event has no row")?);
            }
            // Unchanged values may be left out.
            "update" => {
                let row = rows.entry(event.format_key()?).or_default();
                row.extend(event.after.context("an update has no row")?);
            }
            "delete" => {
                rows.remove(&event.format_key()?);
            }
            "truncate" => rows.clear(),
            "schema" => self.reshape(&event)?,
            "snapshot_begin" | "snapshot_end" => {}
            op => bail!("an event has the unknown op {op:?}"),
        }
        Ok(())
    }

    /// Gives a table its new name and columns. Another key empties it. A snapshot follows.
    fn reshape(&mut self, event: &Event) -> Result<()> {
        let names: Vec<String> = event.parse_key()?;
        let key = event.columns.iter().filter(|column| names.contains(&column.name));
        let key: Vec<Column> = key.cloned().collect();
        let renamed = event.old_table.as_ref().and_then(|name| self.tables.remove(name));
        let table = self.tables.entry(event.table.clone()).or_default();
        if let Some(renamed) = renamed {
            *table = renamed;
        }
        if table.key != key {
            *table = Table { key, rows: HashMap::new() };
        }
        for row in table.rows.values_mut() {
            row.retain(|name, _| event.columns.iter().any(|column| column.name == *name));
        }
        Ok(())
    }
}
