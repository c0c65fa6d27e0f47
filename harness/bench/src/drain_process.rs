//! A relay that drains any SQL store in a process of its own, so that its memory is nobody else's.
//!
//! Invariant: each process has a new consumer, which starts at the oldest event.

use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use postrider_core::{
    ConsumerName, EventField, EventFilter, Feed, FeedSource, GroupName, PollInterval, RelayId,
    RelayStore,
};
use postrider_relay::{Relay, RelayOptions, SinkOptions};
use postrider_sink_memory::MemorySink;
use postrider_store_mysql::{MySqlConfig, MySqlStore};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use uuid::Uuid;

use crate::fixtures::{build_runtime, clock};
use crate::wal::child::{DrainResult, run_drain, time_drain};

/// The arguments of the child process.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A URL, or the file of SQLite.
    database: String,
    /// How many events there are.
    events: u64,
    /// Publish only the keys that match this pattern.
    keys: Option<String>,
}

/// Runs such a process to its end.
pub(crate) async fn run(database: &str, events: u64, keys: Option<&str>) -> Result<DrainResult> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["store-drain", database, &events.to_string()]).args(keys);
    run_drain(command).await
}

/// Drains and prints what it took, as JSON.
pub(crate) fn drain_and_report(args: &Args) -> Result<()> {
    let url = args.database.as_str();
    build_runtime()?.block_on(async {
        let relay = match url.split_once("://") {
            Some(("mysql", _)) => build_relay(MySqlStore::open(MySqlConfig::new(url)).await?, args),
            Some(_) => build_relay(PostgresStore::open(PostgresConfig::new(url)).await?, args),
            None => build_relay(SqliteStore::open(SqliteConfig::new(url)).await?, args),
        };
        println!("{}", time_drain(relay?, args.events, Instant::now()).await?);
        Ok(())
    })
}

fn build_relay<S: Feed + 'static>(store: S, args: &Args) -> Result<Relay>
where
    Arc<S>: Into<RelayStore>,
{
    let store = Arc::new(store);
    let name = Uuid::now_v7().to_string();
    let to_filter = |keys: &str| EventFilter::default().include(EventField::Key, [keys]);
    let filter = args.keys.as_deref().map(to_filter).unwrap_or_default();
    let source = Arc::new(FeedSource::new(Arc::clone(&store), clock(), PollInterval::default()));
    let options = RelayOptions::new(GroupName::new(&*name)?, RelayId::new(&*name)?);
    let builder = Relay::builder(source, store, options).sink(
        SinkOptions::new(ConsumerName::new(&*name)?).filter(filter),
        Arc::new(MemorySink::counting(clock())),
    );
    Ok(builder.build()?)
}
