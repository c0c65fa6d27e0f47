//! Redis Streams: a stream whose script drops repetitions by a key for each id.
//!
//! Invariant: the server remembers ids for longer than any schedule lasts, and drops none of them
//! for want of memory.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_conformance::sink::ReceivedMessage;
use postrider_servers::fixtures::{block_on, block_on_within, redis as fixture};
use postrider_servers::redis::Redis;

use super::kind::{SinkKind, Start};
use super::nats::to_received;
use crate::broker::server::{AcceptMode, BrokerProfile, PATIENCE, Server};
use crate::schedule::{LARGEST, SinkProfile};

/// `--sink redis`.
pub const KIND: SinkKind = SinkKind {
    // No limit of Redis is below 1 MiB.
    profile: SinkProfile { refused_bytes: 12 * LARGEST, ..SinkProfile::new("redis") },
    about: "Entries of a stream in Redis",
    start: Start::Broker(|schedule, _| Ok(Box::new(Stream::start(schedule.index)?))),
};

pub(super) const STREAM: &str = "events";
/// The server's own default, in bytes.
const ANY_BYTES: u64 = 512 << 20;
/// The smallest limit of one text that the server accepts, in bytes.
const SMALL_BYTES: u64 = 1 << 20;
/// What the proxy waits before each piece while the broker is slow.
const SLOW: Duration = Duration::from_millis(20);
/// A login that may not ask for the server's settings: then the server itself refuses what is too
/// large, and ends the connection with it.
const LIMITED: &str = "user relay on >relay ~* &* +@all -config";

/// A running server with its stream.
struct Stream {
    server: Redis,
    limited: bool,
}

impl Stream {
    /// In every other schedule relays have a limited login.
    fn start(index: u64) -> Result<Self> {
        let server = Redis::start(LIMITED).context("start Redis")?;
        Ok(Self { server, limited: index % 2 == 1 })
    }

    fn set(&self, name: &str, value: u64) -> Result<()> {
        block_on_within(PATIENCE, async {
            let connection = fixture::connect(&self.server.url()).await?;
            Ok(fixture::query(&connection, &format!("CONFIG SET {name} {value}")).await?)
        })
    }
}

impl Server for Stream {
    fn address(&self) -> SocketAddr {
        self.server.address()
    }

    fn profile(&self) -> BrokerProfile {
        // Nothing is unconfirmed where repetitions are dropped.
        BrokerProfile { drops_repetitions: true, under_way: 0, slow: SLOW }
    }

    fn format_settings(&self, port: u16) -> String {
        let login = if self.limited { "relay:relay@" } else { "" };
        format!(
            "kind = \"redis\"\nurl = \"redis://{login}127.0.0.1:{port}\"\nstream = \"{STREAM}\"\n\
             seen_for = \"1h\"\n"
        )
    }

    fn fast_settings(&self) -> &'static str {
        "timeout = \"1500ms\"\nconnect_timeout = \"1500ms\"\n"
    }

    fn stop(&mut self) -> Result<()> {
        Ok(self.server.stop()?)
    }

    fn kill(&mut self) -> Result<()> {
        Ok(self.server.kill()?)
    }

    fn start_again(&mut self) -> Result<()> {
        Ok(self.server.start_again()?)
    }

    fn take(&mut self, what: AcceptMode) -> Result<()> {
        match what {
            // So little memory that it has more in use.
            AcceptMode::Nothing => self.set("maxmemory", 1),
            AcceptMode::All | AcceptMode::Small => {
                self.set("maxmemory", 0)?;
                let limit = if what == AcceptMode::All { ANY_BYTES } else { SMALL_BYTES };
                self.set("proto-max-bulk-len", limit)
            }
        }
    }

    fn count(&mut self) -> Result<u64> {
        block_on_within(PATIENCE, async {
            let connection = fixture::connect(&self.server.url()).await?;
            Ok(fixture::count_messages(&connection, STREAM).await?)
        })
    }

    fn read_stored(&mut self) -> Result<Vec<Result<ReceivedMessage>>> {
        read_stream(&self.server)
    }
}

/// Reads the whole stream, in its order.
pub(super) fn read_stream(server: &Redis) -> Result<Vec<Result<ReceivedMessage>>> {
    let connection = block_on(fixture::connect(&server.url()))?;
    Ok(to_received(block_on(fixture::read_stream(&connection, STREAM))?))
}
