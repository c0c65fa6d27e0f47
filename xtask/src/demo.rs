//! `cargo xtask demo`: starts the servers of one set-up, and runs `postrider demo` on them.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::Result;
use postrider_servers::cosmos;
use postrider_servers::postgres::{Options, Version};

use crate::contacts::running::RunningPrograms;
use crate::process;
use crate::test::{excluded, servers};
use crate::workspace::Workspace;

/// Passes the database to the demo. Everybody may read a process's arguments.
const DATABASE: &str = "POSTRIDER_DEMO_DATABASE";

const START_SQL_SERVER: &str = "\
This demo needs a SQL Server or an Azure SQL database. To start one in Docker:

  docker run --detach --rm --name postrider-sql --publish 127.0.0.1:1433:1433 \\
    --env ACCEPT_EULA=Y --env MSSQL_SA_PASSWORD=Demo-password-1 \\
    mcr.microsoft.com/mssql/server:2022-latest

ACCEPT_EULA=Y accepts Microsoft's licence. When the server has started, create a database:

  docker exec postrider-sql /opt/mssql-tools18/bin/sqlcmd -C -U sa -P Demo-password-1 \\
    -Q 'create database demo; alter database demo set read_committed_snapshot on'

Then run:

  cargo xtask demo sqlserver \\
    'Server=127.0.0.1;Database=demo;UID=sa;PWD=Demo-password-1;TrustServerCertificate=true'";

/// How to run it.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    setup: Setup,
    /// Run the postrider in this folder, and build nothing.
    #[arg(long, value_name = "FOLDER", global = true)]
    built: Option<PathBuf>,
    /// The console's address (default: 127.0.0.1:9180, or a free port).
    #[arg(long, value_name = "ADDRESS", global = true)]
    admin: Option<String>,
    /// The service's address (default: 127.0.0.1:8080, or a free port).
    #[arg(long, value_name = "ADDRESS", global = true)]
    listen: Option<String>,
}

#[derive(clap::Subcommand)]
enum Setup {
    /// Cosmos DB to Service Bus, on emulators, with a button that splits a range.
    Cosmos,
    /// PostgreSQL's log to Service Bus, with buttons that drop the slot and kill the relay.
    Postgres,
    /// A feed in your SQL Server, with two readers at different cursors.
    Sqlserver {
        /// The connection string. Without one, it prints how to start a server.
        #[arg(env = DATABASE, hide_env_values = true)]
        url: Option<String>,
    },
}

/// Builds, starts all of it, and ends it at Ctrl-C or SIGTERM.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let (feature, flags): (_, &[_]) = match &args.setup {
        Setup::Cosmos => ("cosmos", &["--servicebus", "--cosmos-emulator"]),
        Setup::Postgres => ("postgres", &["--wal"]),
        Setup::Sqlserver { url: Some(_) } => ("sqlserver", &["--readers"]),
        Setup::Sqlserver { url: None } => {
            eprintln!("{START_SQL_SERVER}");
            return Ok(ExitCode::FAILURE);
        }
    };
    let folder = match &args.built {
        Some(folder) => folder.clone(),
        None => build(&args.setup, feature)?,
    };
    // It is declared first, so that it stops after the demo.
    let postgres;
    let mut running = RunningPrograms::prepare()?;
    let url = match &args.setup {
        Setup::Cosmos => {
            let mut emulator = Command::new(cosmos::find_program()?);
            running.start("Cosmos DB", emulator.arg("--with-parent"))?
        }
        Setup::Postgres => {
            eprintln!("starting PostgreSQL");
            postgres = Options::new(Version::V15).launch()?;
            Some(postgres.url("postgres", "postgres"))
        }
        Setup::Sqlserver { url } => url.clone(),
    };
    let Some(url) = url else { return Ok(ExitCode::SUCCESS) };
    let mut demo = Command::new(folder.join("postrider"));
    demo.arg("demo").args(flags);
    demo.args(args.admin.iter().flat_map(|address| ["--admin", address]));
    demo.args(args.listen.iter().flat_map(|address| ["--listen", address]));
    running.start_shown("the demo", demo.env(DATABASE, url))?;
    running.wait_until_stopped()?;
    running.end().map(|()| ExitCode::SUCCESS)
}

fn build(setup: &Setup, feature: &str) -> Result<PathBuf> {
    let workspace = Workspace::locate()?;
    eprintln!("building what is not built yet: a first time takes minutes");
    match setup {
        Setup::Cosmos => excluded::build(&workspace)?,
        Setup::Postgres => servers::install_systems_postgres()?,
        Setup::Sqlserver { .. } => {}
    }
    let mut cargo = workspace.cargo();
    cargo.args(["build", "--locked", "--package", "postrider-cli", "--no-default-features"]);
    process::require("build postrider", cargo.arg(format!("--features=demo,{feature}")))?;
    Ok(workspace.find_target()?.join("debug"))
}
