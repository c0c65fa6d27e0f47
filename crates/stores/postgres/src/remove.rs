//! Removing an outbox, for `postrider init --remove`.
//!
//! Invariant: a removal that fails changes nothing.

use futures_util::future::BoxFuture;
use postrider_core::Result;
use postrider_postgres_session::{Connections, ReadCell, only_row};
use tokio_postgres::types::Type;

use crate::config::PostgresConfig;
use crate::error::failed;
use crate::names::Names;
use crate::scripts::CHECK_SUBSTITUTES;

/// A waiting `DROP` blocks every later statement on its table, so it must not wait for long.
const SETTINGS: &str =
    "SET LOCAL search_path = pg_catalog, pg_temp;\nSET LOCAL lock_timeout = '5s';\n";

const STEPS: &str = include_str!("../scripts/remove.sql");

const HAS_SCHEMA: &str = "SELECT count(*) = 2 FROM pg_class
    WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname IN ('feed', 'migration')";

const HAS_OUTBOX: &str = "SELECT EXISTS (SELECT FROM {schema}.feed WHERE outbox = $1)";

/// Asks whether the outbox is Postrider's own table, and whether it has a table of kept rows. An
/// adopted table is read through a view, and a removal loses only the rows that were kept for it.
const HAS_TABLES: &str = "SELECT count(*) FILTER (WHERE relname = {outbox_text}) = 1,
        count(*) FILTER (WHERE relname = {outbox_text} || '_kept') = 1
    FROM pg_class WHERE relnamespace = to_regnamespace({schema_ident_text})
        AND relkind IN ('p', 'r')";

const COUNT_ROWS: &str = "SELECT count(*) FROM {schema}.{outbox}";
const COUNT_KEPT_ROWS: &str = "SELECT count(*) FROM {schema}.{outbox_kept}";

/// Describes the slots that have no reader, and the publication `$1`. The texts suggest no `DROP`
/// statement, because nothing proves that these objects are unused.
const LEFTOVERS: &str = "SELECT format('replication slot %s has no reader and keeps the server''s \
        log from being deleted; find out whose it is, because a stopped reader still needs it',
        slot_name)
    FROM pg_replication_slots WHERE database = current_database() AND NOT active
    UNION ALL
    SELECT format('publication %I stays, because others may use it', pubname)
    FROM pg_publication WHERE pubname = $1 ORDER BY 1";

/// The statements that remove one outbox.
pub struct Removal {
    options: PostgresConfig,
    names: Names,
    before: String,
    after: String,
    publication: String,
}

impl Removal {
    /// Prepares the removal of the outbox that `options` name. `before` and `after` are further
    /// statements of the same transaction, with their names filled in.
    pub fn new(options: &PostgresConfig, before: &str, after: &str) -> Self {
        let names = Names::new(&options.schema, &options.outbox, options.payload);
        let [before, after] = [before, after].map(str::to_owned);
        Self { options: options.clone(), names, before, after, publication: String::new() }
    }

    fn format_steps(&self, names: &Names, check: &str) -> String {
        let own = names.fill(STEPS);
        [SETTINGS, &names.fill(check), &self.before, &own, &self.after].concat()
    }

    /// Names a publication that `run` warns about if it still exists after the removal.
    #[must_use]
    pub fn with_publication(self, name: &str) -> Self {
        Self { publication: name.to_owned(), ..self }
    }

    /// Returns the script, which may be run by hand.
    pub fn to_sql(&self) -> String {
        format!("BEGIN;\n{}COMMIT;\n", self.format_steps(&self.names, CHECK_SUBSTITUTES))
    }

    /// Returns whether the outbox exists, in whatever version.
    #[inline(never)]
    pub fn has_outbox(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let action = "look for the outbox";
            let connections = Connections::new(&self.options)?;
            let rows = connections.query(action, &self.names.fill(HAS_SCHEMA), &[]).await?;
            if !only_row(&rows)?.cell::<bool>(0)? {
                return Ok(false);
            }
            let sql = self.names.fill(HAS_OUTBOX);
            let rows =
                connections.query(action, &sql, &[(&self.names.outbox(), Type::TEXT)]).await?;
            only_row(&rows)?.cell(0)
        })
    }

    /// Counts the rows that a removal deletes, delivered or not.
    #[inline(never)]
    pub fn count_rows(&self) -> BoxFuture<'_, Result<i64>> {
        Box::pin(async move {
            let action = "count the events";
            let connections = Connections::new(&self.options)?;
            let rows = connections.query(action, &self.names.fill(HAS_TABLES), &[]).await?;
            let sql = match (only_row(&rows)?.cell(0)?, only_row(&rows)?.cell(1)?) {
                (true, _) => COUNT_ROWS,
                (false, true) => COUNT_KEPT_ROWS,
                (false, false) => return Ok(0),
            };
            let rows = connections.query(action, &self.names.fill(sql), &[]).await?;
            only_row(&rows)?.cell(0)
        })
    }

    /// Removes the outbox, unless its number of rows differs from `counted`. Returns warnings about
    /// the slots and the publication that remain.
    #[inline(never)]
    pub fn run(&self, counted: Option<i64>) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let action = "remove the outbox";
            let connections = Connections::new(&self.options)?;
            let counted = counted.map(|count| count.to_string()).unwrap_or_default();
            let steps =
                self.format_steps(&self.names.clone().with_substitutes(&connections).await?, "");
            let steps = format!("SET LOCAL postrider.counted = '{counted}';\n{steps}");
            let removed = connections.transaction(action, |tx| {
                Box::pin(async move { tx.batch_execute(&steps).await.map_err(failed(action)) })
            });
            removed.await?;
            // The removal is committed, so nothing may fail from here on.
            let params = [(&self.publication as _, Type::TEXT)];
            let rows = connections.query("list the slots", LEFTOVERS, &params).await;
            let warnings = rows.and_then(|rows| rows.iter().map(|row| row.cell(0)).collect());
            Ok(warnings.unwrap_or_else(|error| {
                vec![format!("{}; look for unused slots in pg_replication_slots", error.chain())]
            }))
        })
    }
}
