//! Removes the slot and the publication together with their outbox.
//!
//! Invariant: the slot is dropped last, because a rollback does not bring it back.

use postrider_core::Result;
use postrider_postgres_session::log::SLOT_SUFFIX;
use postrider_postgres_session::quote_literal;
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::tables::{Removal, build_names};

use crate::WalConfig;
use crate::slot_name::SlotName;

/// Drops the publication if it belongs to this outbox. If it does not, both it and the slot stay.
/// It belongs to the outbox if it lists the outbox's table, or if the outbox exists and the setting
/// `messages` is set. Its name proves nothing: outboxes of the same name in two schemas have the
/// same default names. A publication that lists other tables always stays.
const DROP_PUBLICATION: &str = "DO $do$
DECLARE
    found_one  pg_publication;
    own_table  oid;
    has_own    boolean;
    has_others boolean;
BEGIN
    SELECT * INTO found_one FROM pg_publication
        WHERE pubname = current_setting('postrider.publication');
    IF EXISTS (SELECT FROM pg_proc
        WHERE pronamespace = to_regnamespace({schema_ident_text}) AND proname = 'log_table')
    THEN
        SELECT {schema}.log_table(outbox) INTO own_table FROM {schema}.feed
            WHERE outbox = {outbox_text};
    END IF;
    SELECT coalesce(bool_or(is_own), false), coalesce(bool_or(NOT is_own), false)
    INTO has_own, has_others
    FROM pg_publication_tables AS t
    JOIN pg_namespace AS n ON n.nspname = t.schemaname
    JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = t.tablename,
    LATERAL (SELECT coalesce(own_table IN (c.oid, pg_partition_root(c.oid)::oid), false))
        AS o (is_own)
    WHERE t.pubname = found_one.pubname;
    IF own_table IS NOT NULL AND NOT has_others THEN
        has_own := has_own OR current_setting('postrider.has_messages')::boolean;
    END IF;
    IF found_one.puballtables OR NOT has_own THEN
        PERFORM set_config('postrider.slots', '', true);
    ELSIF found_one.pubname IS NOT NULL AND NOT has_others THEN
        EXECUTE format('DROP PUBLICATION %I', found_one.pubname);
    END IF;
END
$do$;
";

/// Drops the outbox's slot, but not a slot that a relay would refuse as another program's.
const DROP_SLOT: &str = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
WHERE slot_name = ANY (string_to_array(current_setting('postrider.slots'), ' '))
    AND plugin = 'pgoutput' AND database = current_database() AND NOT temporary;
";

/// Prepares the removal of an outbox with its slot and its publication.
///
/// # Errors
/// `Permanent` for invalid options.
pub fn prepare_removal(options: &PostgresConfig, wal: &WalConfig) -> Result<Removal> {
    let names = build_names(options);
    let wal = wal.clone().validate(names.outbox())?;
    let slot = SlotName::new(&wal, names.outbox());
    let slots = match slot.format_stem() {
        Some(stem) => format!("'{} {stem}' || {SLOT_SUFFIX}", slot.as_str()),
        None => quote_literal(slot.as_str()),
    };
    let before = format!(
        "SELECT set_config('postrider.slots', {slots}, true);\n\
         SET LOCAL postrider.publication = {};\nSET LOCAL postrider.has_messages = {};\n{}",
        quote_literal(&wal.publication),
        wal.messages.is_some(),
        names.fill(DROP_PUBLICATION)
    );
    Ok(Removal::new(options, &before, DROP_SLOT).with_publication(&wal.publication))
}
