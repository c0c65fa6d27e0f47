//! The probe's outbox. Postrider's tables have fixed names, so it gets a database of its own.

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

/// Returns whether the database exists, and then creates or drops it if the other is `should_exist`.
async fn create_or_drop(
    config: &MySqlConfig,
    name: &str,
    should_exist: Option<bool>,
) -> Result<bool> {
    // Every account may log in to this one.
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

/// Treats a probe's missing database as opening treats missing tables.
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
