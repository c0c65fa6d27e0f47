//! Gives Postrider's tables and functions a substitute name if the application has taken the usual
//! one.
//!
//! A release adds tables and functions to a schema that it may share with the application. A table
//! of the same name would block the upgrade, and a function of the same name could receive the
//! application's calls. So such an object of ours is created under its name with [`SUFFIX`].
//! Invariant: no table lists the substitutes. An object with the suffix exists exactly if its usual
//! name was taken, so the names can be read from the catalogue, even in a schema restored without
//! data.

use std::borrow::Cow;
use std::collections::BTreeSet;

use postrider_core::Result;
use postrider_postgres_session::{Param, ReadCell};
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

use crate::transactions::query_in;

/// The ending that an object's name gets if the application has taken the usual name. It is short
/// enough to fit after the longest name of an outbox's table.
pub(crate) const SUFFIX: &str = "$pr";

/// The shared tables of the outbox that schema version 20 added.
pub(crate) const TABLES: &str = "key_lock rewind sink_rate";

/// The tables of the other features that schema version 20 added.
pub(crate) const FEATURE_TABLES: &str = "allowance change_setup id_mark key_digest log_origin";

/// The table that schema version 21 added. The script of `init --sql --inbox` also creates it.
pub(crate) const CURSOR_TABLE: &str = "inbox_cursor";

/// The table of named records, and the schema version that added it.
pub(crate) const RECORD_TABLE: (&str, i32) = ("relay_record", 24);

/// The name endings of an outbox's relations that were added after schema version 19.
pub(crate) const OUTBOX_TABLES: &str = "_later _later_by_id _later_by_time _later_lock _later_seq";

/// The shared functions that a database may have under a name with `SUFFIX`. The list gains no
/// name: `scripts/check_overloads.sql` refuses an upgrade in which any other function clashes.
const FUNCTIONS: &str = "\
    allow append_at append_changes_in_session append_json append_json_at appended apply_rewinds \
    begin_id_epoch can_prune cancel check_event_ids check_mapped_columns check_view_exists \
    describe_id_sequence describe_reused_ids describe_setup find_copied_head \
    find_id_numbering find_id_problem find_last_loaded_id find_own_relation find_problem \
    find_reused_ids find_saved_feed finish_upgrade follow_columns guard_column \
    has_expired_documents has_lost_privileges has_many_keys has_reused_ids has_session_text \
    identify_table is_allowed is_copy_misnumbered is_emptied is_from_version_12 \
    is_spill_flag_down kind_of_type list_built_outboxes list_column_warnings list_new_rows \
    list_orphaned_grants list_own_objects list_public_routines list_saved_feeds \
    locate_columns revoke_defaults revoke_ungranted \
    lock_key lock_key_by_index lock_key_within mark_event_ids name_lock_setting needs_new_ids \
    needs_tick parse_not_before pin_names prepare_copy publish_all_columns read_row_header \
    read_system_id read_timeline record_held_parts refill_records refill_setup \
    renew_event_ids repair repair_numbers repair_plain_numbers \
    request_rewind reset_for_tests restart_emptied_feeds restart_feed resume_sequences \
    resume_shared_sequences salt_event_ids save_setup saved_setup spill_flag \
    spill_key_locks translate_mapping try_lock_key uuid7_array widen_xid \
    write_id_mark write_row_function claim_event_ids format_key_hash \
    lock_key_hashes reserve_key_hash use_up_key_share has_key_hash name_key_list note_key_hashes \
    format_feed_hook has_all_features hook_before_renumber hook_describe_setup hook_find_due_ms \
    hook_find_numbering hook_is_allowed hook_list_hidden_topics hook_list_log_bases \
    hook_list_tables hook_refill_setup hook_repair_ids hook_repair_numbers hook_reset_for_tests \
    hook_restart_feed list_own_tables is_own_version";

/// Lists the objects in the schema `$1` whose names end in `$pr`, without that suffix. A fleet's
/// database can have 100,000 functions, and only `pg_depend` has an index that finds those of one
/// schema.
pub(crate) const LIST: &str = "SELECT DISTINCT left(o.name, -3) FROM (
        SELECT relname::text FROM pg_class
        WHERE relnamespace = (SELECT to_regnamespace(quote_ident($1)))
        UNION ALL
        SELECT (SELECT p.proname::text FROM pg_proc AS p WHERE p.oid = d.objid) FROM pg_depend AS d
        WHERE d.classid = 'pg_proc'::regclass AND d.refclassid = 'pg_namespace'::regclass
            AND d.refobjid = (SELECT to_regnamespace(quote_ident($1)))) AS o (name)
    WHERE right(o.name, 3) = '$pr'";

/// Returns those of the names `$2` that a relation or a type in the schema `$1` already has.
const TAKEN_TABLES: &str = "SELECT o.name FROM (
        SELECT relname::text, relnamespace FROM pg_class
        UNION ALL SELECT typname::text, typnamespace FROM pg_type) AS o (name, home)
    WHERE o.home = to_regnamespace(quote_ident($1)) AND o.name = ANY ($2)";

/// Returns those of the names `$2` that a function in the schema `$1` already has. If `$3` is true,
/// it searches all schemas except other Postrider installations, because any schema may share a
/// `search_path` with `$1`.
const TAKEN_FUNCTIONS: &str = "SELECT p.proname::text FROM pg_proc AS p
    WHERE p.proname = ANY ($2::name[]) AND (p.pronamespace = to_regnamespace(quote_ident($1))
        OR $3 AND p.pronamespace NOT IN (
            SELECT pronamespace FROM pg_proc WHERE proname = 'own_routines'))";

/// The usual names of Postrider's objects that have, or will get, `SUFFIX`, because the application
/// has taken those names.
#[derive(Debug, Clone, Default)]
pub(crate) struct Substitutes(pub(crate) BTreeSet<String>);

async fn list_names(
    tx: &Transaction<'_>,
    sql: &str,
    params: &[Param<'_>],
) -> Result<BTreeSet<String>> {
    query_in(tx, "look for taken names", sql, params).await?.iter().map(|row| row.cell(0)).collect()
}

impl Substitutes {
    /// Reads the usual names of the objects that already exist with `SUFFIX` in `schema`.
    pub(crate) async fn read(tx: &Transaction<'_>, schema: &str) -> Result<Self> {
        list_names(tx, LIST, &[(&schema, Type::TEXT)]).await.map(Self)
    }

    /// Adds the functions whose names are taken. `list_own` is the query that lists Postrider's
    /// existing functions; it is `None` for a new schema.
    pub(crate) async fn add_functions(
        &mut self,
        tx: &Transaction<'_>,
        schema: &str,
        list_own: Option<&str>,
        is_upgrade: bool,
    ) -> Result<()> {
        let own = match list_own {
            Some(sql) => list_names(tx, sql, &[]).await?,
            None => BTreeSet::new(),
        };
        let wanted = Vec::from_iter(FUNCTIONS.split(' ').filter(|name| !own.contains(*name)));
        let params: [Param<'_>; 3] =
            [(&schema, Type::TEXT), (&wanted, Type::TEXT_ARRAY), (&is_upgrade, Type::BOOL)];
        self.0.extend(list_names(tx, TAKEN_FUNCTIONS, &params).await?);
        Ok(())
    }

    /// Adds those of the `tables` whose names, after `prefix`, are taken. The schema must not have
    /// these tables of Postrider's yet.
    pub(crate) async fn add_tables(
        &mut self,
        tx: &Transaction<'_>,
        schema: &str,
        prefix: &str,
        tables: &str,
    ) -> Result<()> {
        let wanted = Vec::from_iter(tables.split(' ').map(|table| format!("{prefix}{table}")));
        let params: [Param<'_>; 2] = [(&schema, Type::TEXT), (&wanted, Type::TEXT_ARRAY)];
        self.0.extend(list_names(tx, TAKEN_TABLES, &params).await?);
        Ok(())
    }

    /// Returns the outbox's name followed by `ending`, and by [`SUFFIX`] if that name is taken.
    pub(crate) fn name_part(&self, outbox: &str, ending: &str) -> String {
        let usual = format!("{outbox}{ending}");
        let is_taken = self.0.contains(&usual) && OUTBOX_TABLES.split(' ').any(|one| one == ending);
        if is_taken { usual + SUFFIX } else { usual }
    }

    /// Appends `SUFFIX` in a SQL text to each shared table or function whose usual name is taken. A
    /// word names an object if it follows a dot, qualifies a parameter, or is a whole literal;
    /// elsewhere it is prose.
    pub(crate) fn apply<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        if self.0.is_empty() {
            return Cow::Borrowed(sql);
        }
        let is_in_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        let mut text = String::with_capacity(sql.len());
        let mut rest = sql;
        while let Some(start) = rest.find(is_in_word) {
            let length = rest[start..].find(|letter| !is_in_word(letter));
            let (word, after) = rest[start..].split_at(length.unwrap_or(rest.len() - start));
            let before = &rest[..start];
            let is_name = before.ends_with('.')
                || after.strip_prefix('.').is_some_and(|next| next.starts_with(is_in_word))
                || before.ends_with('\'') && after.starts_with('\'');
            let mut shared =
                [TABLES, FEATURE_TABLES, CURSOR_TABLE, RECORD_TABLE.0, FUNCTIONS].into_iter();
            let mut is_shared = || shared.any(|names| names.split(' ').any(|one| one == word));
            text.extend([before, word]);
            if is_name && self.0.contains(word) && is_shared() {
                text.push_str(SUFFIX);
            }
            rest = after;
        }
        Cow::Owned(text + rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_added_objects_are_replaced() {
        let taken = Substitutes(["cancel", "feed", "mail_later"].map(str::to_owned).into());
        assert_eq!(
            taken.apply("s.cancel(cancel.id, 'cancel', '_cancel', 'cannot cancel.'), s.feed"),
            "s.cancel$pr(cancel$pr.id, 'cancel$pr', '_cancel', 'cannot cancel.'), s.feed"
        );
        assert_eq!(taken.name_part("mail", "_later"), "mail_later$pr");
        assert_eq!(taken.name_part("mail_later", ""), "mail_later");
    }
}
