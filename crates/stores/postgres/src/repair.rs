//! Repairs the tables after they were copied from another database or emptied by `TRUNCATE`. It
//! runs when the store is opened with `SchemaOnOpen::Migrate`.
//!
//! Invariant: a repair deletes no event, and opening intact tables changes nothing.

use postrider_core::{Error, Result};
use postrider_postgres_session::{Connections, ReadCell, only_row};
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

use crate::config::PayloadType;
use crate::error::failed;
use crate::migrate::newer_tables_error;
use crate::names::Names;
use crate::scripts::{self, VERSION};
use crate::size::Size;
use crate::transactions::query_in;

/// The last schema version without the function `saved_setup`, which keeps the list of outboxes
/// when the tables are emptied. Empty tables of this version are recognised by the table
/// `change_state`, which it added.
const BEFORE_SAVED_SETUP: i32 = 19;

/// Which parts of a schema exist, whatever rows they have. Reads only the catalogue.
const STRUCTURE: &str = "SELECT count(*) FILTER (WHERE relname IN ('routine', 'role_grant')) = 2,
        count(*) FILTER (WHERE relname = {outbox_text} || '_tick_lock') = 1,
        count(*) FILTER (WHERE relname = 'change_state') = 1,
        EXISTS (SELECT FROM pg_proc WHERE proname = 'saved_setup'
            AND pronamespace = to_regnamespace({schema_ident_text}))
    FROM pg_class WHERE relnamespace = to_regnamespace({schema_ident_text})";

const SAVED_VERSION: &str = "SELECT ({schema}.saved_setup()->'version')::integer";

const OWN_OUTBOXES: &str =
    "SELECT outbox, payload FROM {schema}.list_built_outboxes() WHERE payload IS NOT NULL";

const IS_REGISTERED: &str =
    "SELECT EXISTS (SELECT FROM {schema}.feed WHERE outbox = {outbox_text})";

const ACTION: &str = "repair Postrider's tables";

/// A schema whose tables exist, but lack the rows that record their version or the outbox. This
/// happens after `TRUNCATE`, or a dump without data.
pub(crate) struct EmptiedSchema {
    /// The version that the table `migration` still has, or 0.
    recorded: i32,
    has_outbox: bool,
    has_changes: bool,
    has_saved_setup: bool,
}

impl EmptiedSchema {
    /// Checks whether the tables exist but have lost their rows. Call it if the schema has no
    /// `recorded` version, or no row for the outbox.
    pub(crate) async fn find(
        tx: &Transaction<'_>,
        names: &Names,
        recorded: i32,
    ) -> Result<Option<Self>> {
        let rows = query_in(tx, "read the schema version", &names.fill(STRUCTURE), &[]).await?;
        let row = only_row(&rows)?;
        let found = Self {
            recorded,
            has_outbox: row.cell(1)?,
            has_changes: row.cell(2)?,
            has_saved_setup: row.cell(3)?,
        };
        Ok((row.cell::<bool>(0)? && (recorded == 0 || found.has_outbox)).then_some(found))
    }

    /// Returns the version that the tables were built for.
    async fn read_version(&self, tx: &Transaction<'_>, names: &Names) -> Result<i32> {
        let mut version = self.recorded;
        if version == 0 && self.has_saved_setup {
            let rows = query_in(tx, ACTION, &names.fill(SAVED_VERSION), &[]).await?;
            version = only_row(&rows)?.cell(0)?;
        } else if version == 0 && self.has_changes {
            version = BEFORE_SAVED_SETUP;
        }
        if version > VERSION {
            let problem = format!("can't repair the empty tables: they have version {version}");
            return Err(newer_tables_error(&problem));
        }
        if version < BEFORE_SAVED_SETUP { Err(too_old_error(names)) } else { Ok(version) }
    }

    /// Writes the rows that record the version and the outboxes again, inside an upgrade's
    /// transaction. It also replaces all of Postrider's functions. The upgrade thereby records
    /// again which of the schema's functions are Postrider's.
    pub(crate) async fn refill(
        &self,
        tx: &Transaction<'_>,
        names: &Names,
        partitions: u32,
        size: Size,
    ) -> Result<()> {
        let from = self.read_version(tx, names).await?;
        let shared = [
            names.fill("DELETE FROM {schema}.migration;\n"),
            scripts::upgrade_schema(names, from).into_sql(size),
            names.fill(&format!("SELECT {{schema}}.refill_setup({partitions});\n")),
        ];
        tx.batch_execute(&shared.concat()).await.map_err(failed(ACTION))?;
        for row in query_in(tx, ACTION, &names.fill(OWN_OUTBOXES), &[]).await? {
            let payload = PayloadType::from_column(row.cell(1)?);
            let outbox = names.with_outbox(row.cell(0)?, payload);
            let sql = scripts::upgrade_outbox(&outbox, from).into_sql(size);
            tx.batch_execute(&sql).await.map_err(failed(ACTION))?;
        }
        let adopted = if size == Size::Full { scripts::UPGRADE_ADOPTED } else { "" };
        let rest =
            names.fill(&[adopted, "SELECT {schema}.refill_records();\n", scripts::FINISH].concat());
        tx.batch_execute(&rest).await.map_err(failed(ACTION))?;
        let rows = query_in(tx, ACTION, &names.fill(IS_REGISTERED), &[]).await?;
        let is_registered: bool = only_row(&rows)?.cell(0)?;
        if self.has_outbox && !is_registered { Err(too_old_error(names)) } else { Ok(()) }
    }
}

fn too_old_error(names: &Names) -> Error {
    Error::permanent(format!(
        "can't repair the empty tables of outbox {:?}: their version kept its setup only in \
         rows",
        names.outbox()
    ))
    .with_remedy("run `postrider init` on the original database, and copy that again")
}

/// Repairs privileges, ticks and sequences, and returns a sentence for each repair.
pub(crate) async fn repair(connections: &Connections, names: &Names) -> Result<Vec<String>> {
    let sql = names.fill("SELECT {schema}.repair($1)");
    let rows = connections.query(ACTION, &sql, &[(&names.outbox(), Type::TEXT)]).await?;
    rows.iter().map(|row| Ok(format!("repaired: {}", row.cell::<&str>(0)?))).collect()
}
