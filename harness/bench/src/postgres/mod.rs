//! The figures of `cargo xtask bench postgres-feed`.
//!
//! Invariant: each figure has a fresh database on one server, which this process starts and ends.

mod adapter;
mod adopted;
mod batch;
mod client;
mod drain;
mod held;
pub(crate) mod idle;
mod instructions;
pub(crate) mod paced;
mod packages;
mod prune;
mod run;
pub(crate) mod server;
pub(crate) mod tables;
mod writer;

use clap::ValueEnum;
use postrider_servers::postgres::Version;

pub(crate) use run::run;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Postgres {
    #[value(name = "15")]
    V15,
    #[value(name = "18")]
    V18,
}

impl From<Postgres> for Version {
    fn from(version: Postgres) -> Self {
        match version {
            Postgres::V15 => Self::V15,
            Postgres::V18 => Self::V18,
        }
    }
}

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Version of the server.
    #[arg(long, default_value = "15")]
    postgres: Postgres,
    /// How many seconds transactions are held open; a full measurement uses 600.
    #[arg(long, default_value_t = 20)]
    held_seconds: u64,
    /// How many sent rows are pruned.
    #[arg(long, default_value_t = 10_000_000)]
    prune_rows: u64,
}

/// How much to measure.
pub(crate) struct BenchSettings {
    runs: usize,
    smoke: bool,
    held_seconds: u64,
    prune_rows: u64,
}

impl BenchSettings {
    /// Returns `count`, or a fiftieth of it in a smoke run.
    fn scale(&self, count: u64) -> u64 {
        if self.smoke { count / 50 } else { count }
    }

    fn prune_rows(&self) -> u64 {
        if self.smoke { self.prune_rows.min(100_000) } else { self.prune_rows }
    }
}
