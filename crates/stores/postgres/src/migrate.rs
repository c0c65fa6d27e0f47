//! Creates and upgrades the tables, and refuses a database on which the feed would be unsafe.
//!
//! Invariant: one transaction upgrades a schema with all its outboxes, and tables of a newer
//! version are never migrated.

use futures_util::future::BoxFuture;
use postrider_core::store::check_compatible;
use postrider_core::{Error, Result, SchemaOnOpen};
use postrider_postgres_session::{Connections, ReadCell, only_row};
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

use crate::codes;
use crate::config::{PayloadType, PostgresConfig};
use crate::error::{failed, script_error};
use crate::names::Names;
use crate::repair::{self, EmptiedSchema};
use crate::scripts::{self, FIRST_VERSION, HALFWAY_VERSION, OLDEST_VERSION, VERSION};
use crate::size::Size;
use crate::substitutes::{
    CURSOR_TABLE, FEATURE_TABLES, OUTBOX_TABLES, RECORD_TABLE, SUFFIX, Substitutes, TABLES,
};
use crate::transactions::query_in;

/// PostgreSQL 14, the first version with the SQL-standard function bodies that the migrations use.
const OLDEST_SERVER: i32 = 140_000;

/// Raises an error if the view of an adopted table is gone, because the table was dropped.
const CHECK_VIEW: &str =
    "SELECT {schema}.{outbox_check}(NULL) WHERE to_regclass({outbox_table_text}) IS NULL";

/// The versions and options of the tables that exist.
#[derive(Default)]
struct SchemaState {
    of_schema: i32,
    of_outbox: i32,
    has_all_features: bool,
    payload: Option<PayloadType>,
    /// The name of the table's sequence, if the outbox is an adopted table.
    adopted: Option<String>,
    /// Set if the tables exist but lack the rows with their version or outbox, as after `TRUNCATE`.
    emptied: Option<EmptiedSchema>,
    substitutes: Substitutes,
}

impl SchemaState {
    /// Returns the size that the schema must have. Only a first installation is full by default.
    fn choose_size(&self, asked: Option<Size>) -> Size {
        let is_new = self.of_schema == 0 && self.emptied.is_none();
        if self.has_all_features {
            Size::Full
        } else {
            asked.unwrap_or(if is_new { Size::Full } else { Size::Outbox })
        }
    }
}

/// The role that owns the shared tables, and whether the connected role is its member and has its
/// privileges.
struct Owner {
    name: String,
    is_member: bool,
    has_privileges: bool,
}

/// The result of opening the tables.
pub(crate) struct Opened {
    /// The outbox's names, with the payload type that the database has.
    pub(crate) names: Names,
    pub(crate) size: Size,
    pub(crate) is_adopted: bool,
    /// A sentence for each upgrade and repair.
    pub(crate) changes: Vec<String>,
    /// Whether the options, the role and the version allow repairs.
    can_repair: bool,
}

/// Reads which tables exist, and their versions. Also updates `names` with the stored payload type,
/// and with the objects that have the suffix `$pr` because the application has taken their usual
/// names.
async fn read_schema_state(tx: &Transaction<'_>, names: &mut Names) -> Result<SchemaState> {
    let action = "read the schema version";
    let mut found = SchemaState::default();
    let sql = "SELECT c.relname = 'wal_seal' FROM pg_class c JOIN pg_namespace n
                 ON n.oid = c.relnamespace
             WHERE n.nspname = $1 AND c.relname IN ('migration', 'wal_seal')";
    let tables = query_in(tx, action, sql, &[(&names.schema(), Type::TEXT)]).await?;
    if tables.is_empty() {
        return Ok(found);
    }
    found.substitutes = Substitutes::read(tx, names.schema()).await?;
    names.substitutes.0.extend(found.substitutes.0.iter().cloned());
    let sql = "SELECT part, max(version) FROM {schema}.migration WHERE part IN ('', $1) GROUP BY 1";
    for row in query_in(tx, action, &names.fill(sql), &[(&names.outbox(), Type::TEXT)]).await? {
        let version: i32 = row.cell(1)?;
        if row.cell::<&str>(0)?.is_empty() {
            found.of_schema = version;
        } else {
            found.of_outbox = version;
        }
    }
    for row in &tables {
        if row.cell::<bool>(0)? {
            found.has_all_features = true;
            found.adopted = read_adopted_sequence(tx, names).await?;
        }
    }
    if found.adopted.is_some() {
        // An adopted table has no migrations of its own: the schema's upgrade rebuilds its objects.
        found.of_outbox = VERSION;
    }
    if found.of_outbox > 0 {
        let sql = "SELECT payload FROM {schema}.feed WHERE outbox = $1";
        let rows = query_in(tx, action, &names.fill(sql), &[(&names.outbox(), Type::TEXT)]).await?;
        if let Some(row) = rows.first() {
            found.payload = Some(PayloadType::from_column(row.cell(0)?));
        }
    }
    *names = names.with_outbox(names.outbox(), found.payload.unwrap_or(names.payload()));
    if found.of_schema == 0 || found.payload.is_none() {
        found.emptied = EmptiedSchema::find(tx, names, found.of_schema).await?;
    }
    Ok(found)
}

async fn read_owner(tx: &Transaction<'_>, names: &Names) -> Result<Option<Owner>> {
    let sql = "SELECT pg_get_userbyid(relowner)::text, pg_has_role(relowner, 'MEMBER'),
            pg_has_role(relowner, 'USAGE')
        FROM pg_class
        WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'migration'";
    let rows = query_in(tx, "read the schema version", &names.fill(sql), &[]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    Ok(Some(Owner { name: row.cell(0)?, is_member: row.cell(1)?, has_privileges: row.cell(2)? }))
}

/// Returns the error for tables that need `postrider init`. `owner` is the role that must run it,
/// if the connected role may not.
fn outdated_error(options: &PostgresConfig, found: &SchemaState, owner: Option<&str>) -> Error {
    let cause = if found.emptied.is_some() {
        "Postrider's tables are empty, as after TRUNCATE or a copy without data".to_owned()
    } else {
        let PostgresConfig { outbox, schema, .. } = options;
        format!("outbox {outbox:?} in schema {schema:?} is missing or of an older version")
    };
    match owner {
        Some(owner) => Error::permanent(cause + ", and only the tables' owner may change that")
            .with_remedy(format!("run `postrider init` as role {owner:?}")),
        None => Error::permanent(cause).with_remedy("run `postrider init`"),
    }
    .with_code(codes::SOURCE_SCHEMA)
}

/// Reads the name of the sequence of the table that was adopted as this outbox.
async fn read_adopted_sequence(tx: &Transaction<'_>, names: &Names) -> Result<Option<String>> {
    let sql = "SELECT sequence FROM {schema}.adopted WHERE outbox = $1";
    let action = "look for an adopted table";
    let rows = query_in(tx, action, &names.fill(sql), &[(&names.outbox(), Type::TEXT)]).await?;
    rows.first().map(|row| row.cell(0)).transpose()
}

/// Refuses tables of a newer version if they are incompatible with this program, or if it would
/// have to add the outbox to them.
async fn check_versions(
    tx: &Transaction<'_>,
    names: &Names,
    found: &SchemaState,
    asked: Option<Size>,
) -> Result<()> {
    let version = found.of_schema.max(found.of_outbox);
    if (1..OLDEST_VERSION).contains(&version) {
        let text = format!("the tables have version {version}, which no release has written");
        return Err(Error::permanent(text).with_remedy("run `init` of Postrider 0.1.1 first"));
    }
    if version <= VERSION {
        return Ok(());
    }
    let sql = names.fill("SELECT compatible_from FROM {schema}.compatibility WHERE version = $1");
    let rows = query_in(tx, "read the schema version", &sql, &[(&version, Type::INT4)]).await?;
    let oldest: i32 = rows.first().map_or(Ok(version), |row| row.cell(0))?;
    check_compatible(version.into(), oldest.into(), VERSION.into())?;
    if !is_current(found, asked) {
        let outbox = names.outbox();
        let problem = format!("can't create outbox {outbox:?}: the tables have version {version}");
        return Err(newer_tables_error(&problem));
    }
    Ok(())
}

/// Returns the error for tables that only a newer program may change.
pub(crate) fn newer_tables_error(problem: &str) -> Error {
    Error::corrupt(format!("{problem}, but this program knows versions only up to {VERSION}"))
        .with_remedy("install the newer program")
        .with_code(codes::SOURCE_NEWER_SCHEMA)
}

/// Returns whether there is nothing to migrate.
fn is_current(found: &SchemaState, asked: Option<Size>) -> bool {
    found.of_schema >= VERSION
        && found.of_outbox >= VERSION
        && found.emptied.is_none()
        && (found.has_all_features || asked != Some(Size::Full))
}

/// Refuses a server that is too old, or a database that is not in UTF-8.
async fn check_server(tx: &Transaction<'_>) -> Result<()> {
    let sql = "SELECT current_setting('server_version_num')::integer,
        current_setting('server_encoding'), current_setting('server_version')";
    let rows = query_in(tx, "read the server's version", sql, &[]).await?;
    let row = only_row(&rows)?;
    let number: i32 = row.cell(0)?;
    let encoding: &str = row.cell(1)?;
    let text: &str = row.cell(2)?;
    if number < OLDEST_SERVER {
        return Err(Error::permanent(format!("the server is PostgreSQL {text}"))
            .with_remedy("Postrider needs 14 or newer")
            .with_code(codes::POSTGRES_VERSION));
    }
    if encoding != "UTF8" {
        return Err(Error::permanent(format!("the database's encoding is {encoding}"))
            .with_remedy(
                "Postrider needs UTF8: create the database with ENCODING 'UTF8' TEMPLATE template0",
            )
            .with_code(codes::POSTGRES_ENCODING));
    }
    Ok(())
}

/// Refuses a sequence that caches numbers, cycles, or does not count up by one. The feed would skip
/// events.
async fn check_sequence(tx: &Transaction<'_>, sequence: &str) -> Result<()> {
    const ACTION: &str = "check the outbox's sequence";
    // A cast to `regclass` needs a right on the schema, which a relay lacks for an adopted table.
    let sql = "SELECT s.seqcache, s.seqincrement, s.seqcycle FROM parse_ident($1) AS p (parts)
        JOIN pg_namespace AS n ON n.nspname = p.parts[1]
        JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = p.parts[2]
        JOIN pg_sequence AS s ON s.seqrelid = c.oid";
    let rows = query_in(tx, ACTION, sql, &[(&sequence, Type::TEXT)]).await?;
    if rows.is_empty() {
        // If the sequence is missing, the cast fails with the server's own error.
        let cast = "SELECT $1::text::regclass::oid";
        query_in(tx, ACTION, cast, &[(&sequence, Type::TEXT)]).await?;
    }
    let (cache, increment, cycles): (i64, i64, bool) = match rows.first() {
        Some(row) => (row.cell(0)?, row.cell(1)?, row.cell(2)?),
        None => (0, 0, true),
    };
    if cache == 1 && increment == 1 && !cycles {
        return Ok(());
    }
    Err(Error::permanent(format!(
        "the outbox's sequence has CACHE {cache} INCREMENT {increment}, which can lose events"
    ))
    .with_remedy(format!("run ALTER SEQUENCE {sequence} CACHE 1 INCREMENT 1 NO CYCLE"))
    .with_code(codes::POSTGRES_SEQUENCE))
}

/// Creates or upgrades missing or older tables if `on_open` allows it, and refuses them otherwise.
/// Idempotent; several processes may do so at once. `asked` is the size that `init` was given.
#[inline(never)]
pub(crate) fn open<'a>(
    connections: &'a Connections,
    options: &'a PostgresConfig,
    asked: Option<Size>,
) -> BoxFuture<'a, Result<Opened>> {
    Box::pin(async move {
        let options = options.clone();
        let mut opened = connections
            .transaction("open the outbox", |tx| Box::pin(open_in(tx, options, asked)))
            .await?;
        if opened.can_repair {
            opened.changes.extend(repair::repair(connections, &opened.names).await?);
        }
        Ok(opened)
    })
}

/// Opens the outbox in one transaction, and upgrades it if that is allowed.
async fn open_in(
    tx: &Transaction<'_>,
    options: PostgresConfig,
    asked: Option<Size>,
) -> Result<Opened> {
    let mut names = Names::new(&options.schema, &options.outbox, options.payload);
    let action = "create Postrider's tables";
    check_server(tx).await?;
    let can_migrate = options.on_open == SchemaOnOpen::Migrate;
    let mut owner = None;
    if can_migrate {
        tx.batch_execute(&names.fill(scripts::CHECK_OWNERS)).await.map_err(failed(action))?;
        owner = read_owner(tx, &names).await?;
    }
    let mut present = read_schema_state(tx, &mut names).await?;
    check_versions(tx, &names, &present, asked).await?;
    let mut changes = Vec::new();
    if !is_current(&present, asked) {
        let other = owner.as_ref().filter(|owner| !owner.is_member).map(|owner| &*owner.name);
        if !can_migrate || other.is_some() {
            return Err(outdated_error(&options, &present, other));
        }
        tx.batch_execute(&names.fill(scripts::BEGIN)).await.map_err(script_error)?;
        present = read_schema_state(tx, &mut names).await?;
        check_versions(tx, &names, &present, asked).await?;
        if let Some(emptied) = &present.emptied {
            emptied.refill(tx, &names, options.partitions, present.choose_size(None)).await?;
            changes.push("repaired: wrote the setup into the empty tables again".to_owned());
            present = read_schema_state(tx, &mut names).await?;
        }
        if !is_current(&present, asked) {
            let size = present.choose_size(asked);
            apply(tx, &mut names, &present, options.partitions, size).await?;
            if size == Size::Full && present.choose_size(None) == Size::Outbox {
                changes.push("added all features".to_owned());
            }
            changes.extend(describe_taken_names(tx, &names, &present).await?);
        }
    }
    if (1..VERSION).contains(&present.of_schema) {
        let from = present.of_schema.max(FIRST_VERSION);
        changes.push(format!("upgraded the tables from version {from} to {VERSION}"));
    }
    let can_repair = can_migrate
        && present.of_schema <= VERSION
        && owner.is_some_and(|owner| owner.has_privileges);
    let size = present.choose_size(asked);
    let is_adopted = present.adopted.is_some();
    if is_adopted {
        tx.batch_execute(&names.fill(CHECK_VIEW)).await.map_err(failed("open the outbox"))?;
    }
    let own = || names.fill("{schema}.{outbox_seq}");
    check_sequence(tx, &present.adopted.unwrap_or_else(own)).await?;
    Ok(Opened { names, size, is_adopted, changes, can_repair })
}

/// Returns a sentence for each object that was created with the suffix `$pr` since `before` was
/// read, because its usual name was taken. Adds the warning of `check_overloads.sql` about the
/// application's functions that share a name with a new function.
async fn describe_taken_names(
    tx: &Transaction<'_>,
    names: &Names,
    before: &SchemaState,
) -> Result<Vec<String>> {
    let now = Substitutes::read(tx, names.schema()).await?;
    let describe = |name| format!("the name {name} was taken, so Postrider uses {name}{SUFFIX}");
    let sql = "SELECT nullif(current_setting('postrider.overloads', true), '')";
    let rows = query_in(tx, "look for taken names", sql, &[]).await?;
    let warning: Option<String> = only_row(&rows)?.cell(0)?;
    Ok(now.0.difference(&before.substitutes.0).map(describe).chain(warning).collect())
}

/// Every outbox with its version, except adopted tables.
const OWN_OUTBOXES: &str = "SELECT f.outbox, f.payload, max(m.version)
    FROM {schema}.feed AS f JOIN {schema}.migration AS m ON m.part = f.outbox
    GROUP BY f.outbox ORDER BY f.outbox";

/// Returns whether this version lacks the tables that version 20 added. If it does, a table with
/// one of their names is the application's.
fn lacks_added_tables(version: i32) -> bool {
    version < 20 && version != HALFWAY_VERSION
}

/// Creates or upgrades the schema, and all its outboxes.
async fn apply(
    tx: &Transaction<'_>,
    names: &mut Names,
    found: &SchemaState,
    partitions: u32,
    size: Size,
) -> Result<()> {
    let action = "create Postrider's tables";
    let schema = names.schema().to_owned();
    let list_own = names.fill("SELECT name FROM {schema}.own_routines()");
    let list_own = (found.of_schema > 0).then_some(&*list_own);
    let is_upgrade = (1..VERSION).contains(&found.of_schema);
    names.substitutes.add_functions(tx, &schema, list_own, is_upgrade).await?;
    if lacks_added_tables(found.of_schema) {
        names.substitutes.add_tables(tx, &schema, "", TABLES).await?;
    }
    if found.of_schema < RECORD_TABLE.1 {
        names.substitutes.add_tables(tx, &schema, "", RECORD_TABLE.0).await?;
    }
    let adds_features = size == Size::Full && !found.has_all_features;
    if adds_features || lacks_added_tables(found.of_schema) {
        names.substitutes.add_tables(tx, &schema, "", FEATURE_TABLES).await?;
    }
    let sql = names.fill(&format!("SELECT WHERE {}", scripts::IS_INBOX_DUE));
    if !query_in(tx, action, &sql, &[]).await?.is_empty() {
        names.substitutes.add_tables(tx, &schema, "", CURSOR_TABLE).await?;
    }
    if found.of_schema == 0 {
        run_script(tx, &scripts::create_schema(names)).await?;
    } else if is_upgrade {
        let upgrade = scripts::upgrade_schema(names, found.of_schema);
        run_script(tx, &upgrade.into_sql(found.choose_size(None))).await?;
    }
    if adds_features {
        run_script(tx, &scripts::create_features(names)).await?;
    }
    // A role's grants cover all outboxes of the schema, so all of them change together.
    for row in query_in(tx, action, &names.fill(OWN_OUTBOXES), &[]).await? {
        let version: i32 = row.cell(2)?;
        if adds_features || lacks_added_tables(version) {
            names.substitutes.add_tables(tx, &schema, row.cell(0)?, OUTBOX_TABLES).await?;
        }
        let outbox = names.with_outbox(row.cell(0)?, PayloadType::from_column(row.cell(1)?));
        if version < VERSION {
            let upgrade = scripts::upgrade_outbox(&outbox, version);
            run_script(tx, &upgrade.into_sql(found.choose_size(None))).await?;
        }
        if adds_features {
            run_script(tx, &scripts::create_later(&outbox)).await?;
        }
    }
    if found.of_outbox == 0 {
        let outbox = names.outbox().to_owned();
        names.substitutes.add_tables(tx, &schema, &outbox, OUTBOX_TABLES).await?;
        run_script(tx, &scripts::create_outbox(names, partitions)).await?;
        if size == Size::Full {
            run_script(tx, &scripts::create_later(names)).await?;
        }
    }
    if is_upgrade {
        tx.batch_execute(&names.fill(scripts::CHECK_OVERLOADS)).await.map_err(failed(action))?;
    }
    tx.batch_execute(&names.fill(scripts::FINISH)).await.map_err(script_error)
}

async fn run_script(tx: &Transaction<'_>, sql: &str) -> Result<()> {
    tx.batch_execute(sql).await.map_err(script_error)
}
