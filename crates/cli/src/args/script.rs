//! The flags of `init --sql`.

use clap::{Args, ValueEnum};

/// The flags of `init --sql`.
#[derive(Debug, Args)]
#[group(requires = "sql", conflicts_with_all = ["remove", "tables"])]
pub(crate) struct ScriptArgs {
    /// With --sql: use this database's defaults, not a configuration; postgres if there is none
    #[arg(long, value_name = "NAME", ignore_case = true)]
    pub(crate) database: Option<Database>,
    /// With --sql: print only the upgrade from this schema version
    #[arg(long, value_name = "N")]
    pub(crate) from_version: Option<u16>,
    /// With --sql: print plain statements; MySQL's drivers need them, PostgreSQL's end in COMMIT
    #[arg(long)]
    pub(crate) plain: bool,
    /// With --sql: print only the inbox, for a service that receives events and sends none
    #[arg(long, conflicts_with = "from_version")]
    pub(crate) inbox: bool,
}

/// The databases for which `init --sql` can print a script.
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
