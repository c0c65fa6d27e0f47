//! The settings that choose which tables are read, and what their events look like.
//!
//! Invariant: impossible settings are refused before any connection.

use postrider_core::{Error, Result, Secret};
use postrider_settings::{Section, Setting, Settings, Shape, TableKeys, Value, choices};

use crate::values::modes::{
    BinaryHandling, DecimalHandling, HstoreHandling, IntervalHandling, Modes, TimePrecision,
};

/// When a snapshot reads the rows that a table already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum SnapshotMode {
    /// When a sink first reads a table. A lost slot stops the sink.
    #[default]
    Initial,
    /// Only on request. A lost slot stops the sink.
    Never,
    /// When a sink first reads a table, and after a lost slot.
    WhenNeeded,
}

choices!(SnapshotMode { Initial = "initial", Never = "never", WhenNeeded = "when_needed" });

/// The layout of an event's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Envelope {
    /// Postrider's own layout.
    #[default]
    Native,
    /// Debezium's layout, as its JSON converter writes it without schemas.
    Debezium,
    /// Debezium's layout, with a schema in each event.
    DebeziumSchemas,
    /// The row itself, with added members for the operation. Values and keys have Debezium's forms.
    Flat,
    /// The row itself, with a schema in each event.
    FlatSchemas,
}

impl Envelope {
    pub(crate) fn is_flat(self) -> bool {
        matches!(self, Self::Flat | Self::FlatSchemas)
    }

    pub(crate) fn has_schemas(self) -> bool {
        matches!(self, Self::DebeziumSchemas | Self::FlatSchemas)
    }
}

choices!(Envelope {
    Native = "native",
    Debezium = "debezium",
    DebeziumSchemas = "debezium_schemas",
    Flat = "flat",
    FlatSchemas = "flat_schemas",
});

/// How a `bigint` is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum BigintForm {
    /// As a JSON number. JavaScript rounds numbers beyond 2^53.
    #[default]
    Number,
    /// As a JSON string.
    Text,
}

choices!(BigintForm { Number = "number", Text = "text" });

/// Which name the changes of a partition get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum PartitionName {
    /// The name of the partitioned table.
    #[default]
    Root,
    /// The name of the partition that holds the row.
    Leaf,
}

choices!(PartitionName { Root = "root", Leaf = "leaf" });

/// Every change of tables in a PostgreSQL database, read from the server's write-ahead log.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct ChangesConfig {
    /// The tables, each under `[[source.table]]`. The first entry that matches a table applies.
    #[setting(key = "table", required)]
    pub tables: TableConfigs,
    /// Tables that are never captured, whatever the entries say, with their children and
    /// partitions. `*` stands for any characters, as in `public.tmp_*`.
    #[setting(shape = Texts)]
    pub exclude: Vec<String>,
    /// Whether a running relay publishes a new table that matches an entry, where its role may do
    /// so and the file protects nothing. Otherwise such a table needs `init`.
    #[setting(default = "true")]
    pub capture_new_tables: bool,
    /// Sends only the tables and columns that a person has approved, even if nothing is hidden,
    /// hashed, filtered or excluded. Any of those has the same effect.
    pub strict: bool,
    /// Which set of rules chooses the tables, topics and keys. With 1, an inherited child needs
    /// its own entry, topics have the names as they are, and a unique index gives no key. With 3,
    /// keys have Debezium's column defaults and escapes. By default a source keeps the edition that
    /// it started with; a new one gets 3.
    #[setting(range = 1..=3)]
    pub edition: Option<u64>,
    /// The prefix of each replication slot's name; the sink's name follows. By default `postrider_`
    /// and the outbox's name.
    pub slot: String,
    /// The publication, which `init` creates; by default `postrider_` and the outbox's name. The
    /// name of a second publication ends in `_inserts`.
    pub publication: String,
    /// When to take a snapshot of existing rows. `initial`: when a sink first reads a table.
    /// `when_needed`: the same, and after a lost slot. `never`: only on request.
    pub snapshot: SnapshotMode,
    /// The maximum number of rows per second that a snapshot reads, for each sink. By default there
    /// is no limit.
    #[setting(range = 1..=100_000_000)]
    pub snapshot_rate: Option<u64>,
    /// Whether a table is read again after its columns, name, key or partitions have changed. By
    /// default it is if that has altered rows without an event, unless `snapshot = "never"`. With
    /// `true`, it is after every such change, even a new column without values.
    pub snapshot_on_schema_change: Option<bool>,
    /// The layout of the payload: Postrider's own, Debezium's, or the flat row, as after Debezium's
    /// `ExtractNewRecordState`. The last two come without or with schemas.
    pub envelope: Envelope,
    /// Debezium's `decimal.handling.mode`, for `numeric` and `money`; by default `precise`. Not for
    /// the native envelope.
    pub decimal_handling: Option<DecimalHandling>,
    /// Debezium's `time.precision.mode`, for `date`, `time` and `timestamp`; by default `adaptive`.
    /// Not for the native envelope.
    pub time_precision: Option<TimePrecision>,
    /// Debezium's `binary.handling.mode`; by default `bytes`. Not for the native envelope.
    pub binary_handling: Option<BinaryHandling>,
    /// Debezium's `interval.handling.mode`; by default `numeric`. Not for the native envelope.
    pub interval_handling: Option<IntervalHandling>,
    /// Debezium's `hstore.handling.mode`; by default `json`. Not for the native envelope.
    pub hstore_handling: Option<HstoreHandling>,
    /// With Debezium's envelope or the flat one: whether an empty event follows each delete. Kafka
    /// gets it as a null value, so that compaction can remove the key. With `flat_schemas` it
    /// replaces the delete.
    #[setting(default = "true")]
    pub tombstones: bool,
    /// Whether a `bigint` is a JSON number or a string. JavaScript rounds numbers beyond 2^53.
    pub bigint: BigintForm,
    /// Whether the changes of a partition carry the name of the partitioned table or the name of
    /// the partition.
    pub partition_name: PartitionName,
    /// When an update changes a row's key columns, the relay sends a delete and an insert. With
    /// this setting, the insert waits until the delete is confirmed. Each such update then costs a
    /// round trip to the broker and a checkpoint.
    #[setting(default = "true")]
    pub order_key_changes: bool,
    /// Sends an event to this topic at the start and the end of each transaction.
    pub transaction_topic: Option<String>,
    /// Sends an event when a table's columns, name or key have changed, and before and after each
    /// snapshot of a whole table.
    pub table_events: bool,
    /// The secret key for hashing: each column in `hash` is sent as its HMAC-SHA256.
    pub hash_secret: Option<Secret>,
}

impl ChangesConfig {
    pub(crate) fn to_modes(&self) -> Modes {
        Modes {
            decimal: self.decimal_handling.unwrap_or_default(),
            time: self.time_precision.unwrap_or_default(),
            binary: self.binary_handling.unwrap_or_default(),
            interval: self.interval_handling.unwrap_or_default(),
            hstore: self.hstore_handling.unwrap_or_default(),
        }
    }

    /// Returns whether a table is read again after a change of its schema. `can_repair` says
    /// whether the change has left wrong rows in a consumer's copy, which a snapshot corrects.
    pub(crate) fn follows_schema(&self, can_repair: bool) -> bool {
        self.snapshot_on_schema_change.unwrap_or(can_repair && self.snapshot != SnapshotMode::Never)
    }

    /// Refuses a setting for the form of values that has no effect with the envelope.
    pub(crate) fn check_modes(&self) -> Result<()> {
        if self.envelope.is_flat() && self.bigint != BigintForm::Number {
            return Err(Error::for_setting("bigint", "the flat envelope has only numbers")
                .with_remedy("remove bigint"));
        }
        let modes = [
            ("decimal_handling", self.decimal_handling.is_some()),
            ("time_precision", self.time_precision.is_some()),
            ("binary_handling", self.binary_handling.is_some()),
            ("interval_handling", self.interval_handling.is_some()),
            ("hstore_handling", self.hstore_handling.is_some()),
        ];
        let ignored = modes.iter().find(|(_, is_set)| *is_set && self.envelope == Envelope::Native);
        let Some(&(key, _)) = ignored else { return Ok(()) };
        Err(Error::for_setting(key, "the native envelope has no modes").with_remedy(format!(
            "remove {key}, or set envelope to \"debezium\", \"debezium_schemas\" or \"flat\""
        )))
    }
}

/// The `[[source.table]]` rules, in the order in which they are tried.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableConfigs(pub Vec<TableConfig>);

impl Setting for TableConfigs {
    const SHAPE: Shape = Shape::Tables(TableKeys(TableConfig::keys));

    fn from_value(value: Value) -> Self {
        Self(Section::list_nested(value).iter().map(TableConfig::read).collect())
    }
}

/// One table, or all tables that match a pattern.
#[derive(Debug, Clone, PartialEq, Eq, Settings)]
#[non_exhaustive]
pub struct TableConfig {
    /// The schema and the table, such as `public.orders`, without quotes. `*` stands for any
    /// characters.
    #[setting(required)]
    pub name: String,
    /// Which of `insert`, `update`, `delete` and `truncate` become events; by default all.
    #[setting(shape = Texts)]
    pub operations: Vec<String>,
    /// An SQL condition; only rows that meet it are sent. It must be immutable, and updates and
    /// deletes need its columns in the replica identity.
    pub filter: Option<String>,
    /// The columns of the events' key; by default those of the replica identity, the primary key or
    /// a unique index. For updates and deletes, the replica identity must have them all.
    #[setting(shape = Texts)]
    pub key: Vec<String>,
    /// The columns to send; by default all. The key is always sent.
    #[setting(shape = Texts)]
    pub columns: Vec<String>,
    /// Columns that are never sent.
    #[setting(shape = Texts)]
    pub hide: Vec<String>,
    /// Columns that are sent as a hash of their text.
    #[setting(shape = Texts)]
    pub hash: Vec<String>,
    /// The events' topic. It may contain `{schema}` and `{table}`.
    #[setting(default = "{schema}.{table}")]
    pub topic: String,
    /// The events' type. It may contain `{schema}`, `{table}` and `{op}`.
    #[setting(key = "type", default = "{table}.{op}")]
    pub event_type: String,
    /// Sends only the key and the changed columns of an update. It needs `REPLICA IDENTITY FULL`.
    pub changed_only: bool,
    /// Keeps a list of the keys that were sent. A later snapshot then sends a delete for each row
    /// that is gone. It costs a write for each changed row.
    pub find_deletes: bool,
}
