//! The options of `cargo xtask bench postgres-changes`.
//!
//! Invariant: both sides of a pair read the same log or table, and each has a slot of its own that
//! was made before the first change. For a snapshot, a relay makes its slot when it starts.

mod avro;
mod child;
mod many;
mod rival;
mod run;
mod table;

pub(crate) use child::{RelayArgs, run_relay};
pub(crate) use run::run;

use crate::postgres::Postgres;

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Version of the server.
    #[arg(long, default_value = "15")]
    postgres: Postgres,
    /// How many rows the table has. The large transaction has five times as many, and a broker
    /// gets at most a fifth of the default.
    #[arg(long, default_value_t = 1_000_000)]
    rows: u64,
    /// Also send inserts and a snapshot to NATS and Kafka, against this rival. The first run
    /// installs it.
    #[arg(long, value_parser = ["debezium"])]
    peer: Option<String>,
    /// Also let this `postrider` binary send inserts to Kafka, as Avro against JSON.
    #[arg(long, value_name = "FILE")]
    binary: Option<std::path::PathBuf>,
}
