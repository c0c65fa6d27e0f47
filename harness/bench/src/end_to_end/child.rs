//! Postrider's side of `end-to-end`: a relay in a process of its own.
//!
//! Invariant: the relay has default settings, and runs until its standard input ends.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use postrider_relay::Relay;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::destinations::{build_sink, split_url};
use crate::fixtures::{build_named_relay, build_runtime};
use crate::wal;

/// The arguments of the child process.
#[derive(clap::Args)]
pub(crate) struct RelayArgs {
    /// The database.
    database: String,
    /// nats://HOST:PORT/STREAM, kafka://HOST:PORT/TOPIC or https://HOST:PORT/NAME.
    place: String,
    /// Read the log through this slot. Without it, a new consumer reads the feed.
    #[arg(long)]
    slot: Option<String>,
    /// The certificate authority of a webhook.
    #[arg(long)]
    ca_file: Option<PathBuf>,
}

/// Relays, and stops in order when its standard input ends.
pub(crate) fn relay_until_input_ends(args: &RelayArgs) -> Result<()> {
    run_until_input_ends(async {
        let sink = build_sink(&args.place, args.ca_file.as_deref())?;
        match &args.slot {
            Some(slot) => {
                wal::child::build_relay(&wal::child::open_wal(&args.database, slot).await?, sink)
            }
            None => {
                let store = PostgresStore::open(PostgresConfig::new(&args.database)).await?;
                build_named_relay(split_url(&args.place)?.2, Arc::new(store), sink)
            }
        }
    })
}

/// Builds a relay and runs it until standard input ends.
pub(crate) fn run_until_input_ends(relay: impl Future<Output = Result<Relay>>) -> Result<()> {
    let stop = CancellationToken::new();
    let running = stop.clone().drop_guard();
    std::thread::spawn(move || drop((std::io::stdin().read(&mut [0]), running)));
    build_runtime()?.block_on(async {
        let mut tasks = JoinSet::new();
        tasks.spawn(relay.await?.run(stop));
        Ok(tasks.join_next().await.context("run the relay")???)
    })
}
