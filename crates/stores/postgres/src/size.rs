//! Tells an installation of the outbox alone from one with all features.
//!
//! Invariant: all outboxes of a schema have the same features, and an installation only ever grows.

use std::sync::atomic::Ordering;

use postrider_core::Result;
use postrider_postgres_session::{ReadCell, only_row};

use crate::PostgresStore;

/// Asks what the SQL function `has_all_features` does, but also of older versions, and for a role
/// that may not call that function. Reads only the catalogue.
pub(crate) const HAS_ALL_FEATURES: &str =
    "SELECT to_regclass({schema_ident_text} || '.wal_seal') IS NOT NULL";

/// How much of the schema a database has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    /// What a writer and a relay of the feed need.
    Outbox,
    Full,
}

impl PostgresStore {
    /// Returns whether the schema has all features. Until it has, each call asks the database,
    /// because `init --full` can add them while a relay runs.
    pub(crate) async fn has_all_features(&self) -> Result<bool> {
        let known = &self.inner.has_all_features;
        if !known.load(Ordering::Relaxed) {
            let rows = self.query("look for the installed features", HAS_ALL_FEATURES, &[]).await?;
            known.fetch_or(only_row(&rows)?.cell(0)?, Ordering::Relaxed);
        }
        Ok(known.load(Ordering::Relaxed))
    }
}
