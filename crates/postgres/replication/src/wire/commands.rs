//! Builds the text of replication commands for each server version.
//!
//! Invariant: every name and option value is quoted.

use crate::lsn::Lsn;

/// How long a slot lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SlotKind {
    /// The slot stays until it is dropped.
    Permanent {
        /// Asks standbys to keep a copy. Ignored before version 17.
        failover: bool,
    },
    /// The server drops the slot when the connection ends.
    Temporary,
}

pub(super) fn create_slot_command(slot: &str, kind: SlotKind, version: u32) -> String {
    let slot = quote_identifier(slot);
    let temporary = match kind {
        SlotKind::Temporary => " TEMPORARY",
        SlotKind::Permanent { .. } => "",
    };
    let how = match kind {
        _ if version < 150_000 => "EXPORT_SNAPSHOT",
        SlotKind::Permanent { failover: true } if version >= 170_000 => {
            "(SNAPSHOT 'export', FAILOVER)"
        }
        SlotKind::Permanent { .. } | SlotKind::Temporary => "(SNAPSHOT 'export')",
    };
    format!("CREATE_REPLICATION_SLOT {slot}{temporary} LOGICAL \"pgoutput\" {how}")
}

pub(super) fn start_replication_command(
    slot: &str,
    from: Lsn,
    options: &[(&str, String)],
) -> String {
    let words: Vec<_> = options
        .iter()
        .map(|(key, value)| format!("{} {}", quote_identifier(key), quote_literal(value)))
        .collect();
    format!(
        "START_REPLICATION SLOT {} LOGICAL {from} ({})",
        quote_identifier(slot),
        words.join(", ")
    )
}

/// Quotes a name. Replication commands quote as SQL does, but have no backslash escapes.
fn quote_identifier(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
