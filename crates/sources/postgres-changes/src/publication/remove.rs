//! Prepares the statements that remove an outbox's publications and slots.

use postrider_core::Result;
use postrider_postgres_session::quote_literal;
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::tables::{Removal, build_names};

use crate::config::ChangesConfig;
use crate::publication::{COMMENT_SUFFIX, format_comment};

/// Drops the outbox's publications, and notes the names of its slots for [`DROP_SLOTS`]. It runs
/// before the outbox is removed, while those names are still stored.
const DROP_PUBLICATIONS: &str = "DO $do$
DECLARE
    found text;
BEGIN
    FOR found IN SELECT pubname FROM pg_publication
        WHERE obj_description(oid, 'pg_publication')
            IN (current_setting('postrider.comment'), current_setting('postrider.later_comment'))
    LOOP
        EXECUTE format('DROP PUBLICATION %I', found);
    END LOOP;
    IF EXISTS (SELECT FROM pg_class
        WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'change_state')
    THEN
        PERFORM set_config('postrider.slots', string_agg(state ->> 'slot', ' '), true)
        FROM {schema}.change_state WHERE outbox = {outbox_text} AND relation = 0;
    END IF;
END
$do$;
";

/// Drops the outbox's slots. It runs last, because a rollback does not bring a slot back. The
/// server's process can hold a slot for a moment after its relay has ended, so this waits up to ten
/// seconds.
const DROP_SLOTS: &str = "DO $do$
DECLARE
    slots text[] := string_to_array(current_setting('postrider.slots', true), ' ');
BEGIN
    FOR attempt IN 1..200 LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM pg_replication_slots
            WHERE slot_name = ANY (slots) AND active AND database = current_database());
        PERFORM pg_sleep(0.05);
    END LOOP;
    PERFORM pg_drop_replication_slot(slot_name) FROM pg_replication_slots
    WHERE slot_name = ANY (slots) AND plugin = 'pgoutput' AND database = current_database();
END
$do$;
";

/// Prepares the removal of an outbox with its slots and publications.
///
/// # Errors
/// `Permanent` for impossible settings.
pub fn prepare_removal(database: &PostgresConfig, config: &ChangesConfig) -> Result<Removal> {
    let names = build_names(database);
    config.check(names.outbox())?;
    let [comment, later] =
        ["", COMMENT_SUFFIX].map(|suffix| quote_literal(&(format_comment(&names) + suffix)));
    let before = format!(
        "SET LOCAL postrider.comment = {comment};\n\
         SET LOCAL postrider.later_comment = {later};\n{}",
        names.fill(DROP_PUBLICATIONS)
    );
    Ok(Removal::new(database, &before, DROP_SLOTS))
}
