//! The figures of `cargo xtask bench mysql`. Each has a fresh database on one server.

mod adapter;
mod appends;
mod drain;
mod paced;
pub(crate) mod tables;

use anyhow::Result;
use postrider_servers::mysql::Version;

use crate::figure::Report;
use crate::fixtures::build_runtime;

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A version of MySQL, or MariaDB.
    #[arg(long, default_value = "9", value_parser = ["8", "9", "mariadb"])]
    server: String,
}

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize) -> Result<()> {
    let version = match args.server.as_str() {
        "8" => Version::V8,
        "9" => Version::V9,
        _ => Version::MariaDb,
    };
    let server = tables::launch(version, report.size())?;
    build_runtime()?.block_on(async {
        if report.begin_if_selected("append") {
            appends::measure(report, &server, runs).await?;
        }
        if report.begin_if_selected("lock waits") {
            paced::measure_lock_waits(report, &server).await?;
        }
        if report.begin_if_selected("drain, memory") {
            drain::measure(report, &server, runs).await?;
        }
        Ok(())
    })
}
