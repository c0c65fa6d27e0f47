//! Chooses the slot's name, which must be unique among all databases of a server.
//!
//! Invariant: a default name is never that of another database's slot, and an outbox that has a
//! slot under one of its default names keeps that slot.

use std::sync::OnceLock;

use md5::{Digest, Md5};
use postrider_core::Result;
use postrider_postgres_session::log::SLOT_SUFFIX;
use postrider_postgres_session::{Param, ReadCell, only_row};
use postrider_store_postgres::tables::Database;
use tokio_postgres::types::Type;

use crate::{MAX_SLOT_NAME_BYTES, WalConfig};

/// The longest default name before its suffix, which is `_db` and up to ten digits of an OID.
const MAX_STEM_BYTES: usize = MAX_SLOT_NAME_BYTES - 13;

/// Chooses the slot's name: the plain name `$1`, such as `postrider_outbox`, or `$2` followed by
/// `_db` and the database's OID. An outbox that was installed with a schema version below 20 keeps
/// the plain name even while its slot is lost, so that the name never depends on the slot's state.
const CHOOSE: &str = " AS suffix)
    SELECT CASE
        WHEN EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $2 || suffix)
            THEN $2 || suffix
        WHEN coalesce(
            (SELECT s.database IS NOT DISTINCT FROM current_database() AND s.plugin = 'pgoutput'
                AND NOT s.temporary FROM pg_replication_slots AS s WHERE s.slot_name = $1),
            (SELECT min(m.version) < 20
                    AND f.created_at < min(m.applied_at) FILTER (WHERE m.version >= 20)
                FROM {schema}.feed AS f, {schema}.migration AS m
                WHERE f.outbox = {outbox_text} AND m.part = '' GROUP BY f.created_at))
            THEN $1
        ELSE $2 || suffix END
    FROM own";

/// A list of the names chosen so far, oldest first. Old names stay in the list, because callers may
/// still hold a `&str` to them.
struct Chosen {
    name: String,
    next: OnceLock<Box<Self>>,
}

/// The name of an outbox's slot.
pub(crate) struct SlotName {
    /// The name from the setting `slot`, or else `postrider_` and the outbox's name.
    first: Chosen,
    is_default: bool,
}

impl SlotName {
    pub(crate) fn new(options: &WalConfig, outbox: &str) -> Self {
        let is_default = options.slot.is_empty();
        let name = if is_default { format_plain_name(outbox) } else { options.slot.clone() };
        Self { first: Chosen { name, next: OnceLock::new() }, is_default }
    }

    fn last(&self) -> &Chosen {
        let mut last = &self.first;
        while let Some(next) = last.next.get() {
            last = next;
        }
        last
    }

    /// Returns the name that was chosen last.
    pub(crate) fn as_str(&self) -> &str {
        &self.last().name
    }

    /// Returns the part of the default name before `_db` and the database's OID, shortened so that
    /// the whole name fits; `None` if the settings give a name.
    pub(crate) fn format_stem(&self) -> Option<String> {
        let mut stem = self.is_default.then(|| self.first.name.clone())?;
        if stem.len() > MAX_STEM_BYTES {
            let hash = Md5::digest(&stem);
            let hash = format!("_{:08x}", u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]));
            stem.replace_range(MAX_STEM_BYTES - hash.len().., &hash);
        }
        Some(stem)
    }

    /// Chooses the name for the database that answers now. After a restore, the name can change.
    pub(crate) async fn choose(&self, store: &Database) -> Result<&str> {
        let Some(stem) = self.format_stem() else { return Ok(self.as_str()) };
        let params: [Param<'_>; 2] = [(&self.first.name, Type::TEXT), (&stem, Type::TEXT)];
        let sql = format!("WITH own AS (SELECT {SLOT_SUFFIX}{CHOOSE}");
        let rows = store.query_often("choose the slot's name", &sql, &params).await?;
        let name: String = only_row(&rows)?.cell(0)?;
        let last = self.last();
        if last.name == name {
            return Ok(&last.name);
        }
        Ok(&last.next.get_or_init(|| Box::new(Chosen { name, next: OnceLock::new() })).name)
    }
}

/// Returns the slot's default name without the suffix of `_db` and the database's OID.
fn format_plain_name(outbox: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' };
    format!("postrider_{}", outbox.chars().map(plain).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_outbox_names_that_begin_alike_get_different_stems() {
        let stem = |outbox: &str| SlotName::new(&WalConfig::new(), outbox).format_stem();
        assert_eq!(stem("Out-box").as_deref(), Some("postrider_out_box"));
        let [one, two] = ['a', 'b'].map(|last| stem(&format!("{}{last}", "x".repeat(47))));
        assert_ne!(one, two);
        assert_eq!(one.map(|stem| stem.len()), Some(MAX_STEM_BYTES));
    }
}
