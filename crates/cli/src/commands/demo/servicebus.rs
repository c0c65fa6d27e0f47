//! `demo --servicebus`: runs a Service Bus emulator, and checks what its session receivers get.
//!
//! Invariant: a message is queued for printing before it is completed (acknowledged to Service
//! Bus), and a session is released long before its lock expires.

mod appended;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::link::ReceiverAttachError;
use fe2o3_amqp::link::delivery::Delivery;
use fe2o3_amqp::link::receiver::CreditMode;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::{Fields, ReceiverSettleMode, SenderSettleMode};
use fe2o3_amqp::types::messaging::{Body, MessageId, Source};
use fe2o3_amqp::types::primitives::{OrderedMap, Symbol, Value};
use fe2o3_amqp::{Connection, Receiver, Session};
use postrider_adapter::text::escape;
use postrider_console::Demo;
use postrider_core::Feed;
use postrider_host::error::SourceContext;
use postrider_servicebus_emulator::{Config, Emulator, Entity, Topic};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::appended::AppendedEvents;
use super::readers::log_failure;
use crate::output::{Output, TextStyle};

/// The name of the queue or topic. Each contact's events form one session.
const QUEUE: &str = "contacts";
/// The topic's subscription from which the demo receives.
const OWN_SUBSCRIPTION: &str = "demo";
/// The topic's subscription that is left to the user's client.
const USERS_SUBSCRIPTION: &str = "receiver";
/// How often the appended events are counted.
const COUNT_EVERY: Duration = Duration::from_millis(500);
/// How long the queue remembers an event's id.
const DEDUP_WINDOW: Duration = Duration::from_secs(600);
/// The number of receivers, and so of contacts whose sessions are received concurrently.
const RECEIVERS: usize = 4;
/// How long a receiver waits for a session before it checks whether the demo is shutting down.
const SESSION_WAIT_MS: u32 = 500;
/// A receiver releases a session after this long without a message, to serve another contact.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);
/// The longest time for which a receiver holds a session. The session's lock lasts a minute.
const MAX_SESSION_TIME: Duration = Duration::from_secs(20);
/// How long receivers may take at shutdown to receive the remaining messages.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The AMQP link credit: the number of messages that a receiver asks for at a time.
const CREDIT: u32 = 20;

/// An event as it was received from a Service Bus session.
struct ReceivedEvent {
    contact: String,
    id: String,
    event_type: String,
}

/// The Service Bus emulator and its receivers. Dropping this value stops both.
pub(super) struct Bus {
    emulator: Arc<Emulator>,
    receivers: JoinSet<Result<()>>,
    arrivals: mpsc::Receiver<ReceivedEvent>,
    /// The ids of the received events for each contact, in the order of arrival.
    seen: HashMap<String, Vec<String>>,
    is_topic: bool,
    /// The events in the feed. It is `None` until [`watch`](Self::watch) is called.
    appended: Option<AppendedEvents>,
}

impl Bus {
    /// Starts the emulator and its receivers, which stop once `done` is cancelled and no
    /// message is left. With `is_topic`, it creates a topic with an extra subscription for the
    /// user's client.
    pub(super) async fn start(is_topic: bool, done: &CancellationToken) -> Result<Self> {
        let duplicate_detection_window = Some(DEDUP_WINDOW);
        let sessions = Entity { requires_session: true, ..Entity::default() };
        let (config, path) = if is_topic {
            let topic = Topic { duplicate_detection_window, ..Topic::default() }
                .with_subscription(OWN_SUBSCRIPTION, sessions.clone())
                .with_subscription(USERS_SUBSCRIPTION, sessions);
            let path = format!("{QUEUE}/Subscriptions/{OWN_SUBSCRIPTION}");
            (Config::default().with_topic(QUEUE, topic), path)
        } else {
            let queue = Entity { duplicate_detection_window, ..sessions };
            (Config::default().with_queue(QUEUE, queue), QUEUE.to_owned())
        };
        let emulator =
            Arc::new(Emulator::start(config).await.context("start the Service Bus emulator")?);
        let (sender, arrivals) = mpsc::channel(64);
        let mut receivers = JoinSet::new();
        for number in 0..RECEIVERS {
            let sender = sender.clone();
            let done = done.clone();
            let emulator = Arc::clone(&emulator);
            let path = path.clone();
            receivers.spawn(async move {
                receive(number, &emulator, &path, SESSION_WAIT_MS, &sender, &done).await
            });
        }
        Ok(Self { emulator, receivers, arrivals, seen: HashMap::new(), is_topic, appended: None })
    }

    /// Starts to track the feed's events, to compare them with the received ones. Events that exist
    /// already belong to an earlier demo, and are never shown as missing.
    ///
    /// # Errors
    /// When the feed can't be read.
    pub(super) async fn watch(&mut self, feed: Arc<dyn Feed>) -> Result<()> {
        self.appended = Some(AppendedEvents::open(feed).await?);
        Ok(())
    }

    /// Returns the emulator's addresses for the message that the demo prints at its start, as pairs
    /// of a label and a text.
    pub(super) fn list_addresses(&self) -> Vec<(&'static str, String)> {
        let topic = ("topic", format!("{QUEUE} (subscription \"{USERS_SUBSCRIPTION}\" is yours)"));
        let bus = ("bus", self.emulator.connection_string());
        [bus].into_iter().chain(self.is_topic.then_some(topic)).collect()
    }

    /// Returns the `[[sink]]` section that delivers to the emulator.
    pub(super) fn describe_sink(&self) -> String {
        format!(
            "\n[[sink]]\nkind = \"servicebus\"\nconnection_string = \"{}\"\n\
             from = \"oldest\"\nentity = \"{QUEUE}\"\ndedup_window = \"{}s\"\n",
            self.emulator.connection_string(),
            DEDUP_WINDOW.as_secs()
        )
    }

    /// Prints each event as it is received, until all receivers have stopped.
    ///
    /// # Errors
    /// When a receiver fails, or standard output is closed.
    pub(super) async fn print(&mut self, demo: &Demo, output: Output) -> Result<()> {
        let appended = self.appended.as_mut().expect("the feed is watched");
        let mut count_at = Instant::now();
        loop {
            let event = tokio::select! {
                event = self.arrivals.recv() => event,
                () = sleep_until(count_at) => {
                    demo.figures.send_replace(appended.describe(&self.seen));
                    // Read the feed after updating the counts that the console shows, so that new
                    // events have time to arrive before they are shown as missing.
                    appended.read_new().await.unwrap_or_else(|error| log_failure(&error));
                    count_at = Instant::now() + COUNT_EVERY;
                    continue;
                }
            };
            let Some(ReceivedEvent { contact, id, event_type }) = event else { break };
            let of_contact = self.seen.entry(contact.clone()).or_default();
            of_contact.push(id.clone());
            let number = of_contact.len();
            let document =
                json!({ "contact": contact, "number": number, "type": event_type, "id": id });
            let text = format!(
                "received  {}  contact={}  number {number}  id={}",
                output.paint(TextStyle::Good, escape(&event_type)),
                escape(&contact),
                escape(&id)
            );
            output.print_result(&document, &text)?;
        }
        while let Some(ended) = self.receivers.join_next().await {
            ended.context("receive from Service Bus")??;
        }
        Ok(())
    }

    /// Compares the received events with the appended events, and prints the result.
    ///
    /// # Errors
    /// When a contact's events arrived with a duplicate, a gap or in the wrong order, or when the
    /// feed can't be read.
    pub(super) async fn verify(&mut self, output: Output) -> Result<()> {
        let appended = self.appended.as_mut().expect("the feed is watched");
        appended.read_new().await.source_context("read the feed")?;
        let mut received = 0;
        for (contact, ids) in &self.seen {
            let all = appended.ids.get(contact).map(Vec::as_slice).unwrap_or_default();
            if !is_run(all, ids) {
                bail!(
                    "the events of contact {} arrived in the order {ids:?}, but were appended in \
                     the order {all:?}",
                    escape(contact)
                );
            }
            received += ids.len();
        }
        let contacts = self.seen.len();
        let document =
            json!({ "received": received, "contacts": contacts, "exactlyOnceInOrder": true });
        let text = format!(
            "Received {received} events of {contacts} contacts from Service Bus: each exactly \
             once, and in order for each contact."
        );
        Ok(output.print_result(&document, &text)?)
    }
}

/// Returns whether `all` contains `part` without gaps.
fn is_run(all: &[String], part: &[String]) -> bool {
    let from = part.first().and_then(|first| all.iter().position(|id| id == first));
    from.is_some_and(|from| all[from..].starts_with(part))
}

/// Receives from one session after another, until the demo shuts down.
async fn receive(
    number: usize,
    emulator: &Emulator,
    path: &str,
    wait_ms: u32,
    arrivals: &mpsc::Sender<ReceivedEvent>,
    done: &CancellationToken,
) -> Result<()> {
    let mut connection =
        connect(number, emulator.address()).await.context("connect to Service Bus")?;
    let mut until = None;
    for attempt in 0_u64.. {
        if done.is_cancelled() {
            let until = *until.get_or_insert_with(|| Instant::now() + DRAIN_TIMEOUT);
            // Stop when no message is left or the drain times out. A receiver that still holds a
            // session finishes that session itself.
            if emulator.entity(path).messages().is_empty() || Instant::now() >= until {
                break;
            }
        }
        // After a refused link, the client library can reuse the link's handle too early, and the
        // broker then ends the whole AMQP session. So no two links share an AMQP session.
        let mut session = Session::begin(&mut connection).await.context("begin an AMQP session")?;
        let Some(mut receiver) =
            accept_next_session(&mut session, path, wait_ms, format!("{number}-{attempt}")).await?
        else {
            // The broker may have ended it already.
            session.end().await.ok();
            continue;
        };
        let deadline = Instant::now() + MAX_SESSION_TIME;
        while Instant::now() < deadline {
            let Ok(delivery) = timeout(IDLE_TIMEOUT, receiver.recv::<Body<Value>>()).await else {
                break;
            };
            let delivery = delivery.context("receive a message")?;
            if arrivals.send(parse_delivery(&delivery)).await.is_err() {
                // The printing task is gone. A message that is not completed stays in the queue.
                return Ok(());
            }
            receiver.accept(&delivery).await.context("complete a message")?;
        }
        receiver.close().await.context("release a session")?;
        session.end().await.context("end an AMQP session")?;
    }
    connection.close().await.context("disconnect from Service Bus")
}

async fn connect(number: usize, address: SocketAddr) -> Result<ConnectionHandle<()>> {
    let Config { shared_access_key_name, shared_access_key, .. } = Config::default();
    let stream = TcpStream::connect(address).await?;
    let connection = Connection::builder()
        .container_id(format!("postrider-demo-{number}"))
        .hostname("127.0.0.1")
        .sasl_profile(SaslProfile::Plain {
            username: shared_access_key_name,
            password: shared_access_key,
        })
        .open_with_stream(stream)
        .await?;
    Ok(connection)
}

/// Accepts any session that has messages and no receiver. Returns `None` if there is no such
/// session within `wait_ms`.
async fn accept_next_session(
    session: &mut SessionHandle<()>,
    path: &str,
    wait_ms: u32,
    name: String,
) -> Result<Option<Receiver>> {
    let mut source = Source::builder().address(path).build();
    let any = (Symbol::from("com.microsoft:session-filter"), Value::Null);
    source.filter = Some(OrderedMap::from_iter([any]));
    let mut properties = Fields::default();
    properties.insert(Symbol::from("com.microsoft:timeout"), Value::Uint(wait_ms));
    let attached = Receiver::builder()
        .name(name)
        .source(source)
        .properties(properties)
        .sender_settle_mode(SenderSettleMode::Unsettled)
        .receiver_settle_mode(ReceiverSettleMode::Second)
        .credit_mode(CreditMode::Auto(CREDIT))
        .attach(session)
        .await;
    match attached {
        Ok(receiver) => Ok(Some(receiver)),
        // The broker detaches the link when no session is available. The client library reports a
        // failure of this link alone as `IllegalState`, and the next link may still succeed.
        Err(ReceiverAttachError::RemoteClosedWithError(_) | ReceiverAttachError::IllegalState) => {
            sleep(Duration::from_millis(10)).await;
            Ok(None)
        }
        Err(error) => Err(error).context("ask for a session"),
    }
}

fn parse_delivery(delivery: &Delivery<Body<Value>>) -> ReceivedEvent {
    let properties = delivery.message().properties.clone().unwrap_or_default();
    let id = match properties.message_id {
        Some(MessageId::String(id)) => id,
        _ => String::new(),
    };
    ReceivedEvent {
        contact: properties.group_id.unwrap_or_default(),
        id,
        event_type: properties.subject.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 8)]
    async fn receivers_outlast_many_refused_requests_for_a_session() {
        let queue = Entity { requires_session: true, ..Entity::default() };
        let emulator = Emulator::start(Config::default().with_queue(QUEUE, queue)).await.unwrap();
        let emulator = Arc::new(emulator);
        let (arrivals, _printer) = mpsc::channel(1);
        let done = CancellationToken::new();
        let receivers = JoinSet::from_iter((0..64).map(|number| {
            let emulator = Arc::clone(&emulator);
            let arrivals = arrivals.clone();
            let done = done.clone();
            async move { receive(number, &emulator, QUEUE, 1, &arrivals, &done).await }
        }));
        sleep(Duration::from_secs(1)).await;
        done.cancel();
        receivers.join_all().await.into_iter().collect::<Result<()>>().unwrap();
    }

    #[test]
    fn a_run_has_no_gap_no_repetition_and_no_other_order() {
        let all = ["1", "2", "3", "4"].map(str::to_owned);
        let is = |part: &[&str]| {
            is_run(&all, &part.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>())
        };
        assert!(is(&["1", "2", "3", "4"]) && is(&["1", "2"]) && is(&["2", "3"]));
        for wrong in [&["1", "3"][..], &["2", "1"], &["1", "1"], &["1", "2", "2"], &["5"], &[]] {
            assert!(!is(wrong), "{wrong:?}");
        }
    }
}
