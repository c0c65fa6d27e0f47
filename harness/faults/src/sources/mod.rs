//! The kinds of source.
//!
//! A new store is one file here and one row in [`ALL`]. The file implements [`Source`], and
//! `Database` if it uses the shared runner (`play.rs`).

mod cosmos;
mod fleet;
mod kind;
mod mysql;
mod postgres_changes;
mod postgres_feed;
mod postgres_wal;
mod sqlite;

use clap::builder::PossibleValue;

pub use cosmos::COSMOS;
pub use fleet::FLEET;
pub use kind::{Source, SourceKind, SourceProfile};
pub use mysql::{MARIADB, MYSQL};
pub use postgres_changes::POSTGRES_CHANGES;
pub use postgres_feed::POSTGRES_FEED;
pub use postgres_wal::POSTGRES_WAL;
pub use sqlite::SQLITE;

/// Every kind, in the order of `--help`.
pub const ALL: &[SourceKind] =
    &[SQLITE, POSTGRES_FEED, POSTGRES_WAL, POSTGRES_CHANGES, COSMOS, MYSQL, MARIADB, FLEET];

impl clap::ValueEnum for SourceKind {
    fn value_variants<'a>() -> &'a [Self] {
        ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.profile().name).help(self.profile().about))
    }
}
