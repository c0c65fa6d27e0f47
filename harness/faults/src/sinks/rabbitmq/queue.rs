//! RabbitMQ: a durable queue, which drops no repetitions.
//!
//! Invariant: relays have no more events under way, all together, than `under_way` in the queue's
//! nature: a repetition of anything else is one too many.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_conformance::sink::ReceivedMessage;
use postrider_servers::fixtures::rabbitmq::{Client, ExchangeKind, to_value};
use postrider_servers::rabbitmq::RabbitMq;

use super::client::ask;
use crate::broker::server::{AcceptMode, BrokerProfile, Server};
use crate::schedule::Schedule;
use crate::sinks::nats::to_received;

const EXCHANGE: &str = "events";
const QUEUE: &str = "events";
const ANY_KEY: &str = "#";
/// Of one relay's sink (`in_flight`, in a hurry): few, so that little is unconfirmed.
const UNDER_WAY: u64 = 16;
/// The largest message that the server takes while it refuses: about one event in a hundred is
/// larger.
const SMALL: &str = "max_message_size = 40000";
/// Lets it take larger ones on channels that are opened from now on.
const LET_LARGE: &str = "application:set_env(rabbit, max_message_size, 134217728).";
/// What the proxy waits before each piece while the broker is slow.
const SLOW: Duration = Duration::from_millis(20);

/// A running server with its queue.
pub(super) struct Queue {
    server: RabbitMq,
    open: Option<Client>,
    relays: u64,
    /// Whether it takes small messages only, and starts so again.
    limited: bool,
}

impl Queue {
    /// A classic queue or, in every other schedule that has a queue, a quorum queue.
    pub(super) fn start(schedule: &Schedule, takes: AcceptMode) -> Result<Self> {
        let limited = takes == AcceptMode::Small;
        let server = RabbitMq::start(if limited { SMALL } else { "" }).context("start RabbitMQ")?;
        let quorum = (schedule.index % 4 == 2).then(|| ("x-queue-type", to_value("quorum")));
        let mut open = None;
        ask(&server, &mut open, async |client| {
            client.declare_exchange(EXCHANGE, ExchangeKind::Topic, &[]).await?;
            client.declare_queue(QUEUE, quorum.as_slice()).await
        })?;
        Ok(Self { server, open, relays: schedule.relays as u64, limited })
    }
}

impl Server for Queue {
    fn address(&self) -> SocketAddr {
        self.server.address()
    }

    fn profile(&self) -> BrokerProfile {
        let under_way = UNDER_WAY * self.relays;
        BrokerProfile { drops_repetitions: false, under_way, slow: SLOW }
    }

    fn format_settings(&self, port: u16) -> String {
        format!(
            "kind = \"rabbitmq\"\nservers = [\"amqp://guest:guest@127.0.0.1:{port}\"]\n\
             exchange = \"{EXCHANGE}\"\n"
        )
    }

    fn fast_settings(&self) -> &'static str {
        "in_flight = 16\ntimeout = \"3s\"\nconnect_timeout = \"3s\"\n"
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
        if what == AcceptMode::All && std::mem::take(&mut self.limited) {
            self.server.run_ctl(&["eval", LET_LARGE])?;
        }
        ask(&self.server, &mut self.open, async |client| match what {
            AcceptMode::All | AcceptMode::Small => client.bind(QUEUE, EXCHANGE, ANY_KEY, &[]).await,
            // Whatever is sent is unroutable then.
            AcceptMode::Nothing => client.unbind(QUEUE, EXCHANGE, ANY_KEY).await,
        })
    }

    fn count(&mut self) -> Result<u64> {
        ask(&self.server, &mut self.open, async |client| client.count_messages(QUEUE).await)
    }

    /// The queue is empty afterwards.
    fn read_stored(&mut self) -> Result<Vec<Result<ReceivedMessage>>> {
        let count = self.count()?;
        let taken = ask(&self.server, &mut self.open, async |client| {
            client.take_messages(QUEUE, count as usize).await
        });
        let mut held = to_received(taken?);
        let left = self.count()?;
        if (held.len() as u64, left) != (count, 0) {
            let got = held.len();
            held.push(Err(anyhow::anyhow!("of {count} messages {got} came, and {left} are left")));
        }
        Ok(held)
    }
}
