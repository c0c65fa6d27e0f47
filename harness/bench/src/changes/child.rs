//! Runs a relay of a table's changes in a process of its own.
//!
//! Invariant: all settings are the defaults, except for the snapshot and the envelope.

use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use postrider_core::Sink;
use postrider_relay::Relay;
use postrider_sink_memory::MemorySink;
use postrider_source_postgres_changes::{
    ChangesConfig, Envelope, PostgresChanges, SnapshotMode, TableConfig, TableConfigs,
};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::end_to_end::child::run_until_input_ends;
use crate::end_to_end::destinations::build_sink;
use crate::fixtures::{build_relay_from, build_runtime, clock};
use crate::wal::child::time_drain;

pub(super) const TABLE: &str = "public.orders";

/// The arguments of the child process.
#[derive(clap::Args)]
pub(crate) struct RelayArgs {
    /// The database.
    url: String,
    /// The sink's name.
    consumer: String,
    /// Send so many events to a sink that counts, and print what that took.
    #[arg(long, required_unless_present = "place")]
    events: Option<u64>,
    /// Send Debezium's envelope to this broker, until standard input ends.
    #[arg(long)]
    place: Option<String>,
    /// Begin with the rows that exist.
    #[arg(long)]
    snapshot: bool,
}

/// Returns the command that starts the process, still without `--events` or `--place`.
pub(super) fn build_command(url: &str, consumer: &str) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["changes-relay", url, consumer]);
    Ok(command)
}

pub(super) async fn open_source(
    url: &str,
    snapshot: SnapshotMode,
    envelope: Envelope,
) -> Result<PostgresChanges> {
    let store = PostgresStore::open(PostgresConfig::new(url)).await.context("open the store")?;
    let config = ChangesConfig::new(TableConfigs(vec![TableConfig::new("public.*")]));
    Ok(PostgresChanges::new(store, config.snapshot(snapshot).envelope(envelope))?)
}

pub(super) fn build_relay(
    source: &PostgresChanges,
    consumer: &str,
    sink: Arc<dyn Sink>,
) -> Result<Relay> {
    build_relay_from(consumer, Arc::new(source.clone()), source.relay_store(), sink)
}

/// Does the work of the process.
pub(crate) fn run_relay(args: &RelayArgs) -> Result<()> {
    let began = Instant::now();
    let snapshot = if args.snapshot { SnapshotMode::Initial } else { SnapshotMode::Never };
    if let Some(place) = &args.place {
        return run_until_input_ends(async {
            let source = open_source(&args.url, snapshot, Envelope::Debezium).await?;
            build_relay(&source, &args.consumer, build_sink(place, None)?)
        });
    }
    build_runtime()?.block_on(async {
        let source = open_source(&args.url, snapshot, Envelope::Native).await?;
        let relay = build_relay(&source, &args.consumer, Arc::new(MemorySink::counting(clock())))?;
        let mut report = time_drain(relay, args.events.unwrap_or_default(), began).await?;
        report["reconnects"] = source.reconnects().into();
        println!("{report}");
        Ok(())
    })
}
