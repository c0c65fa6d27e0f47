//! Decides what a catalog poll does about one table. No function here has an effect.
//!
//! Invariant: if the consumer's copy of a captured table may have become wrong without an event,
//! the decision is a snapshot or a warning.

#[cfg(test)]
mod tests;

use crate::catalog::PublishedTable;
use crate::catalog::history::TableHistory;
use crate::catalog::metadata::PublicationVersion;
use crate::catalog::silent::{SchemaChange, SilentChange, SilentKind};
use crate::config::{ChangesConfig, SnapshotMode, TableConfig};
use crate::session::state::{SchemaEvent, TableState};
use crate::table::row_key::is_sent;

/// What is done for the consumer's copy of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The copy is still right, or the settings ask for no existing rows.
    None,
    /// The copy may be wrong, but the settings start no snapshot, so the operator is told.
    Warning,
    Snapshot,
}

/// How a table is published now.
pub(super) struct Listing<'a> {
    pub(super) member: &'a PublishedTable,
    /// The publication that lists the table, unless it was altered while the poll was reading.
    pub(super) publication: Option<&'a PublicationVersion>,
    pub(super) history: Option<&'a TableHistory>,
    /// Whether the consumer may have missed changes of any table.
    pub(super) has_gap: bool,
}

/// How a table's listing differs from the one in its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListingChange {
    None,
    /// The table is new, or the consumer may have missed some of its changes.
    Added(Remedy),
    /// The table was published throughout, and has other columns, keys or partitions now.
    Redefined(Remedy),
}

/// Decides what follows from the way in which a table is published now.
pub(super) fn decide_listing(
    state: &TableState,
    listing: &Listing<'_>,
    config: &ChangesConfig,
) -> ListingChange {
    if listing.has_gap || !was_published_throughout(state, listing) {
        let was_captured = state.membership.is_some();
        return ListingChange::Added(match config.snapshot {
            SnapshotMode::Never if was_captured => Remedy::Warning,
            SnapshotMode::Never => Remedy::None,
            _ => Remedy::Snapshot,
        });
    }
    let has_other_partitions = state.partitions != listing.member.partitions;
    if !has_other_partitions && state.definition == listing.member.definition {
        return ListingChange::None;
    }
    ListingChange::Redefined(if state.metadata.is_some() {
        // The comparison of the metadata, later in the poll, knows more and decides instead.
        Remedy::None
    } else if config.follows_schema(has_other_partitions) {
        Remedy::Snapshot
    } else if has_other_partitions {
        Remedy::Warning
    } else {
        Remedy::None
    })
}

/// Returns whether the publication has sent all of the table's changes since the state was stored.
///
/// A *membership* is a text of the versions of the catalog rows that publish the table. If one of
/// those rows was written, the publication may have left changes out for a while. Two kinds of
/// write are known to be harmless: a new owner of the publication, and `init` moving a column list
/// or a filter to or from the server.
fn was_published_throughout(state: &TableState, listing: &Listing<'_>) -> bool {
    let Some(stored) = &state.membership else { return false };
    let stored = match listing.publication {
        Some(publication) if publication.has_only_new_owner(state.ownership) => {
            replace_publication_version(stored, &publication.version)
        }
        _ => stored.clone(),
    };
    let present = &listing.member.membership;
    let before_init = listing.history.and_then(|history| history.find_former_membership(present));
    stored == *present || Some(stored) == before_init
}

/// Returns the membership with a newer `version` of its publication. A membership begins like a
/// version, with the publication's `oid` and `xmin`. That of another publication stays as it is.
fn replace_publication_version(membership: &str, version: &str) -> String {
    match Vec::from_iter(membership.splitn(3, ':'))[..] {
        [id, _, rest] if version.split(':').next() == Some(id) => format!("{version}{rest}"),
        _ => membership.to_owned(),
    }
}

/// Decides what follows from a rule's `columns`, `hide` and `hash`. Returns `None` if they are the
/// same as at the last poll.
pub(super) fn decide_column_lists(
    state: &TableState,
    rule: &TableConfig,
    config: &ChangesConfig,
) -> Option<Remedy> {
    let Some(former_lists) = &state.lists else { return Some(Remedy::None) };
    if former_lists.each_ref() == [&rule.columns, &rule.hide, &rule.hash] {
        return None;
    }
    let (Some(sent), Some(present)) = (&state.schema, &state.metadata) else {
        return Some(Remedy::None);
    };
    let mut has_other_columns = false;
    let mut has_other_hashes = false;
    for name in present.columns.values().map(|column| &column.name) {
        let was_sent = sent.columns.iter().any(|(old, ..)| old == name);
        let is_sent = sent.key.contains(name) || is_sent(rule, name);
        has_other_columns |= was_sent != is_sent;
        has_other_hashes |= is_sent && sent.protected.contains(name) != rule.is_protected(name);
    }
    Some(if !has_other_columns && !has_other_hashes {
        Remedy::None
    } else if config.follows_schema(true)
        || (has_other_columns && config.snapshot != SnapshotMode::Never)
    {
        Remedy::Snapshot
    } else {
        Remedy::Warning
    })
}

/// What follows from a table's silent changes, besides a warning for each.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SilentDecision {
    /// Whether rows may have other keys now, so that the key values in the state are invalid.
    pub(super) has_other_keys: bool,
    pub(super) needs_snapshot: bool,
    pub(super) schema_event: Option<SchemaEvent>,
}

/// Decides what follows after DDL has altered a table's values without writing rows to the log.
/// `schema` says whether the table's name, key or sent columns differ too.
pub(super) fn decide_silent_changes(
    state: &TableState,
    rule: &TableConfig,
    changes: &[SilentChange],
    schema: Option<SchemaChange>,
    config: &ChangesConfig,
) -> SilentDecision {
    let has_other_keys = changes.iter().any(|change| change.alters_key);
    // A snapshot alone removes no row from the copy, and would only end the warning about them.
    let can_remove = rule.find_deletes || config.table_events;
    let can_repair = schema == Some(SchemaChange::Reshaped)
        || changes.iter().any(|change| can_remove || change.kind != SilentKind::Removal);
    let is_asked_for =
        (schema.is_some() || !changes.is_empty()) && config.follows_schema(can_repair);
    // The rows that wait to be read again can't be found by their former keys.
    let loses_rows = has_other_keys && !state.reread.is_empty();
    // Only a snapshot sends the deletes for the former keys.
    let owes_deletes =
        has_other_keys && rule.find_deletes && config.snapshot != SnapshotMode::Never;
    let events = changes.iter().map(|change| match change.kind {
        SilentKind::Column => SchemaEvent::UnlessSent,
        SilentKind::AllFiles | SilentKind::Removal | SilentKind::Other => SchemaEvent::Always,
    });
    SilentDecision {
        has_other_keys,
        needs_snapshot: is_asked_for || loses_rows || owes_deletes,
        schema_event: if config.table_events { events.max() } else { None },
    }
}
