//! RabbitMQ: a stream, which drops repetitions by publishing ids.
//!
//! Invariant: the stream is read by a different client, over a different protocol, than the one
//! under test.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_conformance::sink::ReceivedMessage;
use postrider_servers::fixtures::rabbitmq::Client;
use postrider_servers::rabbitmq::RabbitMq;
use postrider_servers::wait::Wait;

use super::client::ask;
use crate::broker::server::{AcceptMode, BrokerProfile, PATIENCE, Server};
use crate::sinks::nats::to_received;
use crate::writer::LARGEST;

const STREAM: &str = "events";
/// The largest frame that the server takes: one event, and not much more than the proxy lets pass
/// before it cuts.
const USUAL_FRAME: usize = LARGEST + (24 << 10);
/// The same while it refuses: about one event in a hundred is larger.
const SMALL_FRAME: usize = 40_000;
/// What the proxy waits before each piece while the broker is slow.
const SLOW: Duration = Duration::from_millis(20);
/// How soon a server that has just started is asked again for its stream.
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// A running server with its stream.
pub(super) struct Stream {
    server: RabbitMq,
    open: Option<Client>,
    /// Whether it takes small frames only.
    limited: bool,
    /// Whether it is configured to treat its disk as full.
    is_full: bool,
}

fn format_settings(limited: bool) -> String {
    let frame = if limited { SMALL_FRAME } else { USUAL_FRAME };
    format!("stream.frame_max = {frame}")
}

impl Stream {
    pub(super) fn start(takes: AcceptMode) -> Result<Self> {
        let limited = takes == AcceptMode::Small;
        let server = RabbitMq::start(&format_settings(limited)).context("start RabbitMQ")?;
        let mut open = None;
        ask(&server, &mut open, async |client| client.declare_stream(STREAM).await)?;
        server.wait_until_streams_last().context("keep the stream")?;
        Ok(Self { server, open, limited, is_full: false })
    }

    fn fill(&mut self, full: bool) -> Result<()> {
        if std::mem::replace(&mut self.is_full, full) != full {
            self.server.is_short_of_disk(full)?;
        }
        Ok(())
    }
}

impl Server for Stream {
    fn address(&self) -> SocketAddr {
        self.server.stream_address()
    }

    fn profile(&self) -> BrokerProfile {
        // Nothing is unconfirmed where repetitions are dropped.
        BrokerProfile { drops_repetitions: true, under_way: 0, slow: SLOW }
    }

    fn format_settings(&self, port: u16) -> String {
        format!(
            "kind = \"rabbitmq-stream\"\n\
             servers = [\"rabbitmq-stream://guest:guest@127.0.0.1:{port}\"]\n\
             stream = \"{STREAM}\"\nproducer = \"faults\"\n"
        )
    }

    fn fast_settings(&self) -> &'static str {
        "timeout = \"3s\"\nconnect_timeout = \"3s\"\n"
    }

    fn stop(&mut self) -> Result<()> {
        // It forgets its disk limit.
        (self.is_full, self.open) = (false, None);
        Ok(self.server.stop()?)
    }

    fn kill(&mut self) -> Result<()> {
        (self.is_full, self.open) = (false, None);
        Ok(self.server.kill()?)
    }

    /// The stream is there a while after the server is.
    fn start_again(&mut self) -> Result<()> {
        self.server.start_again()?;
        let wait = Wait::new("the stream is back", PATIENCE).every(AGAIN_AFTER);
        wait.retry(|| self.count()).context("wait for the stream")?;
        Ok(())
    }

    fn take(&mut self, what: AcceptMode) -> Result<()> {
        if what == AcceptMode::All && std::mem::take(&mut self.limited) {
            // It hears of another limit only when it starts.
            self.stop()?;
            self.server.configure(&format_settings(false))?;
            self.start_again()?;
        }
        self.fill(what == AcceptMode::Nothing)
    }

    fn count(&mut self) -> Result<u64> {
        ask(&self.server, &mut self.open, async |client| client.count_messages(STREAM).await)
    }

    fn read_stored(&mut self) -> Result<Vec<Result<ReceivedMessage>>> {
        ask(&self.server, &mut self.open, async |client| client.read_stream(STREAM).await)
            .map(to_received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_new_stream_outlives_the_kill_of_its_server() {
        let mut stream = Stream::start(AcceptMode::All).expect("a server with its stream");
        stream.kill().expect("killed");
        stream.start_again().expect("the stream");
        assert_eq!(stream.count().expect("a count"), 0);
    }
}
