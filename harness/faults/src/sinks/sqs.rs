//! Amazon SQS: a FIFO queue in ElasticMQ.
//!
//! ElasticMQ keeps messages in memory, so it is never killed. A front before it fails instead, as
//! a host of the service would.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;
use postrider_servers::aws::{AwsServer, Front, LOGIN, Message, format_queue_url};

use super::kind::{SinkKind, Start};
use crate::broker::server::{AcceptMode, BrokerProfile, Server};
use crate::schedule::SinkProfile;

/// `--sink sqs`.
pub const KIND: SinkKind = SinkKind {
    profile: SinkProfile::new("sqs"),
    about: "Messages in a FIFO queue of ElasticMQ, which stands in for Amazon SQS",
    start: Start::Broker(|_, _| Ok(Box::new(Queue::start()?))),
};

const QUEUE: &str = "events.fifo";
/// The longest request while large events are refused.
const SMALL_BYTES: usize = 40_000;

/// What the front accepts; `None` while it is down.
type Mode = Mutex<Option<AcceptMode>>;

struct Queue {
    server: AwsServer,
    front: Front,
    mode: Arc<Mode>,
    /// Reading takes messages out of the queue.
    received: Vec<Message>,
}

fn lock(mode: &Mode) -> MutexGuard<'_, Option<AcceptMode>> {
    mode.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Queue {
    fn start() -> Result<Self> {
        let server = AwsServer::start_elasticmq().context("start ElasticMQ")?;
        server.create_queue(QUEUE)?;
        let upstream = server.address();
        let mode = Arc::new(Mutex::new(Some(AcceptMode::All)));
        let shared = Arc::clone(&mode);
        let front = Front::start(move |request| {
            let accepted = (*lock(&shared))?;
            let reply = match accepted {
                AcceptMode::Nothing => request.refuse(400, "RequestThrottled", ""),
                AcceptMode::Small if request.body.len() > SMALL_BYTES => {
                    request.refuse(400, "AWS.SimpleQueueService.BatchRequestTooLong", "")
                }
                AcceptMode::Small | AcceptMode::All => request.send_to(upstream).ok()?,
            };
            // A crash loses the answer to what is stored.
            lock(&shared).map(|_| reply)
        })?;
        Ok(Self { server, front, mode, received: Vec::new() })
    }
}

impl Server for Queue {
    fn address(&self) -> SocketAddr {
        self.front.address()
    }

    fn profile(&self) -> BrokerProfile {
        BrokerProfile { drops_repetitions: true, under_way: 0, slow: Duration::from_millis(100) }
    }

    fn format_settings(&self, port: u16) -> String {
        format!("kind = \"sqs\"\nqueue_url = \"{}\"\n{LOGIN}", format_queue_url(port, QUEUE))
    }

    fn fast_settings(&self) -> &'static str {
        "timeout = \"1500ms\"\nconnect_timeout = \"1500ms\"\n"
    }

    fn stop(&mut self) -> Result<()> {
        self.kill()
    }

    fn kill(&mut self) -> Result<()> {
        *lock(&self.mode) = None;
        Ok(())
    }

    fn start_again(&mut self) -> Result<()> {
        lock(&self.mode).get_or_insert(AcceptMode::Nothing);
        Ok(())
    }

    fn take(&mut self, what: AcceptMode) -> Result<()> {
        *lock(&self.mode) = Some(what);
        Ok(())
    }

    fn count(&mut self) -> Result<u64> {
        Ok(self.received.len() as u64 + self.server.count_messages(QUEUE)?)
    }

    fn read_stored(&mut self) -> Result<Vec<Result<ReceivedMessage>>> {
        self.received.extend(self.server.drain(QUEUE)?);
        let is_numbered = self.received.iter().all(|one| one.sequence.is_some());
        ensure!(is_numbered, "a message has no sequence number");
        // A receiver gets the groups in any order.
        self.received.sort_by_key(|one| one.sequence);
        Ok(self.received.iter().map(decode_message).collect())
    }
}

fn decode_message(message: &Message) -> Result<ReceivedMessage> {
    let [id, key, topic, event_type] =
        ["id", "key", "topic", "type"].map(|name| message.get(&format!("postrider-{name}")));
    Ok(ReceivedMessage {
        id: EventId::from_uuid(id.parse().context("read the id of a message")?),
        key,
        topic,
        event_type,
        content_type: message.get("content-type"),
        headers: message.list_headers(),
        payload: message.body.clone(),
    })
}
