//! What a store does about its tables when it is opened.
//!
//! Invariant: with `Require`, opening a store changes nothing in the database.

/// What opening a store does when its tables are missing or of an older version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SchemaOnOpen {
    /// Creates or upgrades the tables.
    #[default]
    Migrate,
    /// Fails without changing the tables. Use this where a deployment step owns the schema.
    Require,
}
