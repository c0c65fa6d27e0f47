//! Creates and drops the temporary database in which `postrider probe` tests the server.
//! Postrider's tables have fixed names in MySQL, so the probe's outbox needs a database of its own.

use postrider_adapter::{DEMO_PREFIX, PROBE_PREFIX};
use postrider_core::{Error, Result, SchemaOnOpen};

use crate::codes;
use crate::config::MySqlConfig;
use crate::connections::Pool;
use crate::row::values;

/// Returns the name of the database, if it is a probe's or a demo's.
fn find_name(config: &MySqlConfig) -> Option<&str> {
    let is_probe = |name: &&str| {
        let id = name.strip_prefix(PROBE_PREFIX).or(name.strip_prefix(DEMO_PREFIX));
        id.is_some_and(|id| u32::from_str_radix(id, 16).is_ok())
    };
    config.database.as_deref().filter(is_probe)
}

/// Creates or drops the database as `should_exist` says; `None` changes nothing. Returns whether
/// the database existed before.
async fn create_or_drop(
    config: &MySqlConfig,
    name: &str,
    should_exist: Option<bool>,
) -> Result<bool> {
    // Every account may connect to `information_schema`, whereas the probe's database may not
    // exist.
    let pool = Pool::single(&config.clone().database("information_schema"))?;
    let mut session = pool.take("create or drop the probe's database").await?;
    let sql = "SELECT 1 FROM information_schema.schemata WHERE schema_name = ?";
    let exists = !session.query(sql, values![name]).await?.is_empty();
    if should_exist.is_some_and(|should_exist| should_exist != exists) {
        let verb = if exists { "DROP" } else { "CREATE" };
        session.run(&format!("{verb} DATABASE `{name}`")).await?;
    }
    Ok(exists)
}

/// Creates the database of a probe or demo if `on_open` allows creating tables. Otherwise a missing
/// database gives the same code as missing tables.
pub(crate) async fn prepare(config: &MySqlConfig) -> Result<()> {
    let Some(name) = find_name(config) else { return Ok(()) };
    let creates = config.on_open == SchemaOnOpen::Migrate;
    if !create_or_drop(config, name, creates.then_some(true)).await? && !creates {
        return Err(Error::permanent("the probe has no database").with_code(codes::SOURCE_SCHEMA));
    }
    Ok(())
}

pub(crate) async fn remove(config: &MySqlConfig) -> Result<()> {
    let Some(name) = find_name(config) else { return Ok(()) };
    create_or_drop(config, name, Some(false)).await.map(drop)
}
