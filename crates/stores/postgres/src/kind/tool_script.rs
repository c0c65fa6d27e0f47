//! Prints the SQL that creates or upgrades the tables (`scripts.rs`) as one statement, for the
//! application's own migration tool.
//!
//! Invariant: the statement is atomic with or without a transaction around it. It skips the steps
//! that the database has already had, leaves no setting changed, and has no character that a tool
//! would take for a placeholder. From the previous version, it locks no outbox that a relay has
//! served.

use postrider_adapter::Migration;
use postrider_core::{Error, Result};

use crate::config::PostgresConfig;
use crate::names::Names;
use crate::scripts::{self, FIRST_VERSION, SCHEMA_VERSION, Upgrade, VERSION};
use crate::size::{HAS_ALL_FEATURES, Size};

const ESCAPE_NOTE: &str = "-- Characters that tools would replace are escaped.";

/// The start of each script. It saves every setting that a step may change, for
/// [`RESTORE_SETTINGS`].
const OPENING: &str = "\
DO $postrider$
DECLARE
    names  pg_catalog.text[] := ARRAY['client_min_messages', 'lock_timeout', 'synchronous_commit',
        'idle_in_transaction_session_timeout', 'postrider.role', 'postrider.routines_before',
        'postrider.rows_before', 'postrider.overloads', 'search_path'];
    before pg_catalog.text[] :=
        ARRAY(SELECT pg_catalog.current_setting(n, true) FROM pg_catalog.unnest(names) AS n);
    is_due boolean;
BEGIN
SET LOCAL search_path = pg_catalog, pg_temp;
SET LOCAL client_min_messages = warning;
IF to_regproc('unistr') IS NULL OR getdatabaseencoding() <> 'UTF8' THEN
    RAISE EXCEPTION 'Postrider needs PostgreSQL 14 or newer, and a database in UTF8';
END IF;
";

const RESTORE_SETTINGS: &str =
    "PERFORM set_config(s.name, s.value, true) FROM unnest(names, before) AS s (name, value);\n";

const CHECK_VERSIONS: &str = include_str!("../../scripts/check_versions.sql");
const CHECK_SIZE: &str = include_str!("../../scripts/check_size.sql");

/// Asks whether the shared tables still need the upgrade. Runs under the upgrade's lock.
const IS_SCHEMA_DUE: &str =
    "SELECT NOT EXISTS (SELECT FROM {schema}.migration WHERE part = '' AND version >= {version})";

/// Asks whether the outbox still needs the upgrade. Runs under the upgrade's lock. An adopted table
/// never does, because it is upgraded with the shared tables.
const IS_OUTBOX_DUE: &str = "SELECT NOT EXISTS (
    SELECT FROM {schema}.migration WHERE part = {outbox_text} AND version >= {version}
    UNION ALL SELECT FROM {schema}.feed
    WHERE outbox = {outbox_text} AND outbox NOT IN (SELECT part FROM {schema}.migration))";

/// Asks whether the outbox is our own table, and still lacks the events for later.
const IS_LATER_DUE: &str = "SELECT to_regclass({outbox_later_by_time_text}) IS NULL
    AND EXISTS (SELECT FROM {schema}.migration WHERE part = {outbox_text})";

/// Returns the script that `init --sql` prints.
///
/// # Errors
/// `Permanent` for a version that no script can start at.
pub fn format_tool_script(config: &PostgresConfig, migration: Migration<'_>) -> Result<String> {
    format_sized_script(config, migration, Size::Full)
}

/// Like [`format_tool_script`], with the size of a first installation. An upgrade keeps the size
/// that it finds.
pub(super) fn format_sized_script(
    config: &PostgresConfig,
    migration: Migration<'_>,
    size: Size,
) -> Result<String> {
    let mut script = migration.format_heading("PostgreSQL", SCHEMA_VERSION)?;
    script.extend([ESCAPE_NOTE, " For a review, print it with --plain.\n", OPENING]);
    let from = i32::from(migration.from);
    if (1..FIRST_VERSION).contains(&from) {
        return Err(Error::permanent(format!("no script starts at version {from}"))
            .with_remedy(format!("for the oldest schema, pass --from-version {FIRST_VERSION}")));
    }
    let names = Names::new(&config.schema, &config.outbox, config.payload);
    let is_full = size == Size::Full;
    let fill = |sql: &str| {
        names.fill(
            &sql.replace("{from}", &from.to_string()).replace("{is_full}", &is_full.to_string()),
        )
    };
    let run = |sql: &str| format!("{};\n", format_execute(&fill(sql)));
    let checks = [scripts::CHECK_OWNERS, scripts::BEGIN, CHECK_VERSIONS];
    script.extend(checks.map(run));
    script.extend((from < VERSION).then(|| run(scripts::CHECK_SUBSTITUTES)));
    let when = |question: &str, steps: &str| {
        format!(
            "{} INTO is_due;\nIF is_due THEN\n{steps}END IF;\n",
            format_execute(&fill(question))
        )
    };
    let step = |sql: String| format_execute(&sql) + ";\n";
    if from == 0 {
        script += &run(CHECK_SIZE);
        script += &when(IS_SCHEMA_DUE, &step(scripts::create_schema(&names)));
        script += &when(IS_OUTBOX_DUE, &step(scripts::create_outbox(&names, config.partitions)));
        if is_full {
            let lacks_features = format!("SELECT NOT ({HAS_ALL_FEATURES})");
            script += &when(&lacks_features, &step(scripts::create_features(&names)));
            script += &when(IS_LATER_DUE, &step(scripts::create_later(&names)));
        }
    } else if from < VERSION {
        let steps =
            |Upgrade { always, features }| step(always) + &when(HAS_ALL_FEATURES, &step(features));
        script += &when(IS_SCHEMA_DUE, &steps(scripts::upgrade_schema(&names, from)));
        script += &when(IS_OUTBOX_DUE, &steps(scripts::upgrade_outbox(&names, from)));
        script += &run(scripts::CHECK_OVERLOADS);
    }
    script.extend((from < VERSION).then(|| run(scripts::FINISH)));
    script += RESTORE_SETTINGS;
    for statement in migration.statements {
        // If the script runs twice, the publication exists already. The relay checks its tables
        // later.
        let step = format_execute(statement);
        script += &format!("BEGIN\n{step};\nEXCEPTION WHEN duplicate_object THEN NULL;\nEND;\n");
    }
    Ok(script + "END\n$postrider$;\n")
}

/// Returns the script that `init --sql --inbox` prints.
pub(crate) fn format_inbox_script(config: &PostgresConfig) -> String {
    let names = Names::new(&config.schema, &config.outbox, config.payload);
    let run = |sql: &str| format_execute(&names.fill(sql));
    format!(
        "-- Postrider's inbox on PostgreSQL. A later `postrider init` keeps its rows.
{ESCAPE_NOTE}\n{OPENING}{};
{} INTO is_due;\nIF is_due THEN\n{};\nEND IF;\n{RESTORE_SETTINGS}END\n$postrider$;\n",
        run(scripts::CHECK_OWNERS),
        run(&format!("SELECT {}", scripts::IS_INBOX_DUE)),
        run(crate::schema::INBOX),
    )
}

/// Returns the PL/pgSQL that runs `sql`, also after a checkout has turned line ends into CR LF.
fn format_execute(sql: &str) -> String {
    format!(
        "EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$\n{}\n$postrider_step$, \
         pg_catalog.chr(13), ''))",
        escape(sql)
    )
}

/// Escapes `sql` for `unistr`: characters that drivers and tools take for placeholders, the
/// script's own dollar tags, and everything but printable ASCII and line feeds.
fn escape(sql: &str) -> String {
    let mut text = String::with_capacity(sql.len());
    for (at, letter) in sql.char_indices() {
        let after = &sql[at + letter.len_utf8()..];
        let is_plain = match letter {
            '%' | '?' | '\\' => false,
            ':' => after.starts_with([':', '=', ' ', '\n']) || text.ends_with(':'),
            '$' => !after.starts_with('{') && !after.starts_with("postrider"),
            _ => matches!(letter, '\n' | ' '..='~'),
        };
        if is_plain {
            text.push(letter);
        } else {
            for unit in letter.encode_utf16(&mut [0; 2]) {
                text += &format!("\\{unit:04X}");
            }
        }
    }
    text
}
