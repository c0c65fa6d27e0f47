//! Creates and upgrades the tables with the files that `scripts.rs` lists.
//!
//! SQL Server cannot replace a function that a column's default uses. So an upgrade keeps the
//! functions that users call, such as `ulid`, and replaces only the functions that those call.
//!
//! Invariant: the scripts can be run again at any time, and processes that run them at once wait
//! for each other. Tables of a newer version are never migrated.

use postrider_core::store::{check_compatible, check_current};
use postrider_core::{Error, Result, SchemaOnOpen};
use uuid::Uuid;

use crate::config::SqlServerConfig;
use crate::connections::{Connections, ResultSets};
use crate::error::short_answer_error;
use crate::names::SchemaName;
use crate::row::{get_number, get_uuid};
use crate::scripts::{UNKNOWN_VERSION, select_scripts};
use crate::sql;

/// The version of the tables that this program writes and reads, for `status`.
pub const SCHEMA_VERSION: i64 = 10;

/// Returns the SQL with which [`SqlServerStore::open`](crate::SqlServerStore::open) creates or
/// upgrades the schema, for review. It suits `sqlcmd`, or any tool that ends a batch at `go`.
pub fn schema_sql(options: &SqlServerConfig) -> String {
    let names = SchemaName::new(&options.schema);
    format!("{}\n{}", names.fill(&join_scripts(UNKNOWN_VERSION)), format_first_partitions(options))
}

fn join_scripts(from: i64) -> String {
    Vec::from_iter(select_scripts(from).map(|script| script.text)).join("\n")
}

/// Returns the batch that creates the partitions, unless there are some.
pub(crate) fn format_first_partitions(options: &SqlServerConfig) -> String {
    let first = sql::PARTITION_FIRST.replace("@P1", &options.partitions.to_string());
    format!("{}go\n", SchemaName::new(&options.schema).fill(&first))
}

/// Splits a script into batches at the lines that only say `go`.
pub(crate) fn split_batches(script: &str) -> impl Iterator<Item = &str> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut at = 0;
    for line in script.split_inclusive('\n') {
        if line.trim().eq_ignore_ascii_case("go") {
            batches.push(&script[start..at]);
            start = at + line.len();
        }
        at += line.len();
    }
    batches.into_iter().chain([&script[start..]]).filter(|batch| !batch.trim().is_empty())
}

/// Returns the tables' version. Refuses newer tables that this program may not run on.
fn decode_version(sets: &ResultSets) -> Result<i64> {
    let row =
        sets.last().and_then(|set| set.first()).ok_or_else(|| short_answer_error(READ_VERSION))?;
    let found = get_number(row, 0, "version")?;
    if found > SCHEMA_VERSION {
        check_compatible(found, get_number(row, 1, "compatible_from")?, SCHEMA_VERSION)?;
    }
    Ok(found)
}

const READ_VERSION: &str = "read the schema version";
const CREATE_TABLES: &str = "create Postrider's tables";
const READ_IDENTITY: &str = "read the outbox's identity";

/// Creates the tables, unless another program did so while this one waited for the lock.
async fn create_tables(connections: &Connections, names: &SchemaName) -> Result<()> {
    let mut session = connections.take_dedicated(CREATE_TABLES).await?;
    session.execute(&names.fill(sql::INIT_LOCK)).await?;
    let found = decode_version(&session.query(&names.fill(sql::VERSION)).await?)?;
    if found >= SCHEMA_VERSION {
        return Ok(());
    }
    for batch in split_batches(&names.fill(&join_scripts(found))) {
        session.execute(batch).await?;
    }
    Ok(())
}

/// Returns the store's identity, or `None` if it has no partitions yet.
async fn read_identity(connections: &Connections, names: &SchemaName) -> Result<Option<Uuid>> {
    let sets = connections.run(READ_IDENTITY, &names.fill(sql::IDENTITY), &[]).await?;
    let row = sets.last().and_then(|set| set.first());
    row.map(|row| get_uuid(row, 0, "store_id")).transpose()
}

/// Checks the tables, creates them and the first partitions if the settings allow it, and returns
/// the store's identity.
pub(crate) async fn open(
    connections: &Connections,
    options: &SqlServerConfig,
    names: &SchemaName,
) -> Result<Uuid> {
    let can_migrate = options.on_open == SchemaOnOpen::Migrate;
    let found =
        decode_version(&connections.run(READ_VERSION, &names.fill(sql::VERSION), &[]).await?)?;
    if !can_migrate {
        check_current(found, SCHEMA_VERSION)?;
    }
    if found < SCHEMA_VERSION {
        create_tables(connections, names).await?;
    }
    // An earlier `init` may have stopped after creating the tables. So the partitions are checked,
    // and created if they are missing, even when the tables are up to date.
    if let Some(id) = read_identity(connections, names).await? {
        return Ok(id);
    }
    if !can_migrate {
        return Err(Error::permanent("the outbox has no partitions yet")
            .with_remedy("run `postrider init`, or call the procedure create_partitions once"));
    }
    let partitions = i32::try_from(options.partitions).unwrap_or(i32::MAX);
    connections.run(CREATE_TABLES, &names.fill(sql::PARTITION_FIRST), &[&partitions]).await?;
    read_identity(connections, names).await?.ok_or_else(|| short_answer_error(READ_IDENTITY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_end_at_lines_that_say_go_alone() {
        let script = "a\ngo\n\n  GO  \nb -- go on\nlet it go\n\ngo\r\nc";
        let found: Vec<&str> = split_batches(script).map(str::trim).collect();
        assert_eq!(found, ["a", "b -- go on\nlet it go", "c"]);
        assert_eq!(split_batches("go\n \ngo").count(), 0);
    }

    #[test]
    fn the_schemas_name_is_the_users() {
        let options = SqlServerConfig::new("").schema("mail");
        let text = schema_sql(&options);
        assert!(text.contains("[mail].[feed]") && !text.contains("[changefeed]"));
        assert!(text.ends_with("exec [mail].[create_partitions] 8;\ngo\n"), "the last batch");
    }
}
