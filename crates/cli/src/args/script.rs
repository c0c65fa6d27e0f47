//! The flags of `init --sql`.

use clap::{Args, ValueEnum};

/// `init --sql`.
#[derive(Debug, Args)]
#[group(requires = "sql", conflicts_with_all = ["remove", "tables"])]
pub(crate) struct ScriptArgs {
    /// With --sql: use this database's defaults, not a configuration; postgres if there is none
    #[arg(long, value_name = "NAME", ignore_case = true)]
    pub(crate) database: Option<Database>,
    /// With --sql: print only the upgrade from this schema version
    #[arg(long, value_name = "N")]
    pub(crate) from_version: Option<u16>,
    /// With --sql: print a first install as plain statements; on PostgreSQL they end in COMMIT
    #[arg(long, conflicts_with = "from_version")]
    pub(crate) plain: bool,
}

/// The databases that have SQL.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Database {
    #[value(alias = "postgresql")]
    Postgres,
    #[value(alias = "mssql")]
    Sqlserver,
    Sqlite,
    #[value(alias = "mariadb")]
    Mysql,
}
