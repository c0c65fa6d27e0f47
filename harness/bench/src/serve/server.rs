//! Runs the feed's server in a process of its own, so that its memory can be measured alone.
//!
//! Invariant: the server has the default settings of `postrider serve`, except for the rate limit.

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result};
use postrider_core::PollInterval;
use postrider_http::ServerOptions;
use postrider_serve::{FeedServer, ReaderConfig, ServeConfig};
use postrider_servers::postgres::Database;
use postrider_servers::relay::{Log, RelayProcess};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;

use crate::fixtures::{as_f64, build_runtime, clock};

/// The token of the measured readers, and that of the slow ones.
pub(super) const TOKENS: [&str; 2] =
    ["measured-measured-measured-measured", "slow-slow-slow-slow-slow-slow-slow"];

/// Raises the limit of open files to the most that is allowed. Child processes inherit it.
pub(super) fn raise_file_limit() -> Result<()> {
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

/// Prints its address, and serves until its standard input ends.
pub(crate) fn serve_until_input_ends(url: &str) -> Result<()> {
    let runtime = build_runtime()?;
    runtime.block_on(async {
        let store = Arc::new(PostgresStore::open(PostgresConfig::new(url)).await?);
        let config = ServeConfig::new().max_rate(1_000_000);
        let config = config.reader(ReaderConfig::new("measured", TOKENS[0]));
        let config = config.reader(ReaderConfig::new("slow", TOKENS[1]));
        let feed = Arc::clone(&store);
        let poll = PollInterval::default();
        let server = FeedServer::open(feed, store.into(), clock(), poll, config).await?;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        println!("{}", listener.local_addr()?);
        let mut options = ServerOptions::default();
        (options.keeps_streams, options.max_connections) = (true, 4_096);
        let router = axum::Router::new().nest("/feed", server.router());
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(postrider_http::serve(listener, router, options, CancellationToken::new()));
        tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0])).await??;
        Ok(())
    })
}

/// A running server. It ends with this value.
pub(super) struct Server {
    process: RelayProcess,
    pub(super) address: SocketAddr,
}

impl Server {
    /// Starts one, which creates the outbox.
    pub(super) fn start(database: &Database) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["feed-server", &database.url()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = RelayProcess::spawn(&mut command, Log::Off)?;
        let mut line = String::new();
        BufReader::new(process.child().stdout.take().context("read the server's output")?)
            .read_line(&mut line)?;
        Ok(Self { process, address: line.trim().parse().context("read the server's address")? })
    }

    pub(super) fn read_peak_mib(&self) -> Result<f64> {
        Ok(as_f64(self.process.read_peak_kib()?) / 1_024.0)
    }
}
