//! The AMQP 0-9-1 sink: it sends a call's events in batches, and interprets the confirmations.
//!
//! Invariant: a key has at most one event in flight, so no event is queued before an earlier one
//! that failed. An event fails as refused or returned only when it was alone on its channel. In a
//! batch, every event whose outcome is unclear is sent again alone.

use std::fmt;
use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture, join_all, maybe_done};
use lapin::types::ShortString;
use lapin::{Confirmation, ErrorKind as Failure};
use postrider_core::safety::refuse_unsafe;
use postrider_core::{
    Capabilities, Chain, Error, EventId, Level, Notice, Outcome, Publish, Record, Result, Sink,
    by_key, lock,
};
use postrider_encoding::{Composer, Escape, Template};
use postrider_transport::outcomes::{Settled, fail_call};
use postrider_transport::{Reloading, SharedConnection};
use tokio::time::{Instant, timeout};

use crate::batching::Batching;
use crate::channel_limit::ChannelLimit;
use crate::codes;
use crate::config::{RabbitMqConfig, Unbound};
use crate::connect::Connection;
use crate::discards::Discards;
use crate::encode::{build_composer, build_properties, choose_attribute_prefix, to_short_string};
use crate::error::{
    batch_refused_error, blocked_error, connection_lost_error, is_missing, nack_error,
    no_channel_error, no_permit_error, publish_error, returned_error,
};
use crate::in_flight::{BatchConfirmations, OutgoingMessage, SendPermit};
use crate::login::Login;
use crate::topology::Topology;
use crate::wait::{AnswerGuard, check_usable, wait_while_connected};

/// The most events in one `publish` call: enough to hide a round trip at full rate.
const BATCH_RECORDS: usize = 512;
/// The most bytes in one `publish` call. The client library holds a second copy of its messages.
const BATCH_BYTES: usize = 4 << 20;
/// How many `publish` calls one partition may have in flight.
const IN_FLIGHT: usize = 4;
/// If a `publish` call has this many keys and the broker has answered no event yet, the sink sends
/// the largest event first. Once that is confirmed, the smaller events can share channels.
const PROBE_FROM: usize = 64;
const PROBE_WAIT: Duration = Duration::from_millis(250);

/// Publishes each event to an exchange and waits for the broker's confirmation.
///
/// Every message is persistent and `mandatory`: the broker returns a message that no queue takes,
/// and it does not count as sent. A confirmed message in a durable queue survives a restart.
///
/// # Ordering
/// The sink takes any number of a key's events in a call ([`Chain::InTurn`]), and sends each after
/// the confirmation of the one before.
/// # Cancellation
/// After a dropped `publish` or a timeout, it is unknown whether a queue has the event. The event
/// is sent again with the same message id, and RabbitMQ drops no duplicates. An abandoned event
/// counts towards `in_flight` until it is answered or the connection ends.
pub struct RabbitMq {
    pub(crate) config: RabbitMqConfig,
    pub(crate) login: Reloading<Login>,
    /// The template of the exchange's name, or `None` for the default exchange.
    exchange: Option<Template>,
    routing_key: Template,
    pub(crate) topology: Topology,
    pub(crate) composer: Composer,
    pub(crate) attribute_prefix: &'static str,
    pub(crate) connection: SharedConnection<Connection>,
    /// The index of the server at which the next attempt to connect starts.
    pub(crate) next_server: AtomicUsize,
    batching: Mutex<Batching>,
    pub(crate) channel_limit: Mutex<ChannelLimit>,
    discards: Discards,
}

/// What the events of one `publish` call share.
#[derive(Clone, Copy)]
struct Call<'a> {
    connection: &'a Connection,
    batch: Publish<'a>,
    /// The end of the call's sending time. No event is sent after it.
    until: Instant,
}

impl RabbitMq {
    /// Creates the sink without connecting.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) for impossible settings,
    /// naming the key.
    pub fn new(config: &RabbitMqConfig) -> Result<Self> {
        let template = |key: &'static str, text: &str| {
            Template::parse(text).map_err(|error| {
                Error::for_setting(key, error.problem())
                    .with_remedy(error.remedy().unwrap_or_default())
            })
        };
        let exchange = match config.exchange.as_str() {
            "" => None,
            text => Some(template("exchange", text)?),
        };
        config.check()?;
        Ok(Self {
            config: config.clone(),
            login: Reloading::new(config.to_access(), &config.tls)?,
            topology: Topology::new(config, exchange.as_ref())?,
            exchange,
            routing_key: template("routing_key", &config.routing_key)?,
            composer: build_composer(config)?,
            attribute_prefix: choose_attribute_prefix(config.cloudevents_underscore),
            connection: SharedConnection::new("RabbitMQ", Connection::is_up),
            next_server: AtomicUsize::new(0),
            batching: Mutex::default(),
            channel_limit: Mutex::default(),
            discards: Discards::default(),
        })
    }

    /// Sends one event of each key. `first` says that they are the call's first events.
    async fn send_round(
        &self,
        call: Call<'_>,
        mut indexes: Vec<usize>,
        first: bool,
    ) -> Vec<Settled> {
        let mut largest = None;
        if first && indexes.len() >= PROBE_FROM && lock(&self.batching).is_new() {
            indexes.sort_by_key(|index| call.batch.records()[*index].event.payload().len());
            largest = indexes.pop();
        }
        let probe = largest.as_ref().map(|index| self.send_alone(call, index, first));
        let mut probe = pin!(maybe_done(OptionFuture::from(probe)));
        // The largest event's queue may not answer, so the other events wait only briefly.
        let _ = timeout(PROBE_WAIT, probe.as_mut()).await;
        let batches = indexes.chunks(call.connection.in_flight.batch_events);
        let batches = join_all(batches.map(|indexes| self.send_batch(call, indexes, first)));
        let ((), batches) = tokio::join!(probe.as_mut(), batches);
        batches.into_iter().chain(probe.take_output().flatten()).flatten().collect()
    }

    /// Sends events of different keys, on a shared channel where possible.
    async fn send_batch(&self, call: Call<'_>, indexes: &[usize], first: bool) -> Vec<Settled> {
        let Call { connection, batch, until } = call;
        let records = batch.records();
        let fail_all = |error: Error| {
            let error = connection.explain(error);
            indexes.iter().map(|index| (*index, Outcome::Failed(error.clone()))).collect()
        };
        if let Err(error) = check_usable(connection) {
            return fail_all(error);
        }
        let events: Vec<_> = indexes.iter().map(|index| &records[*index]).collect();
        // The deadline limits this wait too, because the relay cancels a call that takes too long.
        let permits = match connection.in_flight.acquire_permits(&events, until).await {
            Some(permits) => permits,
            None if first => return fail_all(no_permit_error()),
            None => return indexes.iter().map(|index| (*index, Outcome::HeldBack)).collect(),
        };
        let settle = |index, result: Result<()>| match result {
            Ok(()) => (index, Outcome::Confirmed),
            Err(error) => (index, Outcome::Failed(connection.explain(error))),
        };
        let may_share = |message: &OutgoingMessage| {
            let exchange = message.exchange.as_str();
            let bytes = message.body.len();
            indexes.len() > 1 && lock(&self.batching).can_batch(exchange, bytes)
        };
        let mut shared = Vec::new();
        let mut messages = Vec::with_capacity(indexes.len());
        let mut settled = Vec::with_capacity(indexes.len());
        let mut alone = Vec::new();
        for (&index, permit) in indexes.iter().zip(permits) {
            match self.encode(connection, &records[index], permit) {
                Ok(message) if may_share(&message) => {
                    shared.push(index);
                    messages.push(message);
                }
                Ok(message) => alone
                    .push(self.send_on_own_channel(call, message).map(move |f| settle(index, f))),
                Err(error) => settled.push(settle(index, Err(error))),
            }
        }
        let ids: Vec<_> = shared.iter().map(|index| records[*index].event.id()).collect();
        let (results, alone) =
            tokio::join!(self.send_on_shared_channel(call, messages, &ids), join_all(alone));
        let mut again = Vec::new();
        for (index, result) in shared.iter().zip(results) {
            match result {
                Some(result) => settled.push(settle(*index, result)),
                None if Instant::now() < until => again.push(self.send_alone(call, index, first)),
                None => settled.push(settle(*index, Err(batch_refused_error()))),
            }
        }
        settled.extend(alone.into_iter().chain(join_all(again).await.into_iter().flatten()));
        settled
    }

    /// Sends an event as a batch of one.
    fn send_alone<'a>(
        &'a self,
        call: Call<'a>,
        index: &'a usize,
        first: bool,
    ) -> BoxFuture<'a, Vec<Settled>> {
        self.send_batch(call, std::slice::from_ref(index), first).boxed()
    }

    /// Sends one message on a channel of its own.
    async fn send_on_own_channel(&self, call: Call<'_>, message: OutgoingMessage) -> Result<()> {
        let Call { connection, .. } = call;
        let (exchange, routing_key) = (message.exchange.clone(), message.routing_key.clone());
        let bytes = message.body.len();
        match self.send(call, vec![message]).await?.each.pop().flatten() {
            Some(Ok(Confirmation::Ack(Some(_)))) if self.config.unbound == Unbound::Drop => {
                call.batch.count_discarded();
                self.discards.record(exchange.as_str(), routing_key.as_str());
            }
            Some(Err(failure)) if self.topology.declares_on_demand && is_missing(&failure) => {
                connection.in_flight.record_answer();
                let creating = self.topology.create_exchange(connection, &exchange);
                self.finish_in_time(connection, creating).await?;
                return Err(Error::transient(format!("the exchange {exchange} had to be created")));
            }
            answer => self.interpret_confirmation(connection, answer, exchange.as_str())?,
        }
        lock(&self.batching).record_confirmation(exchange.as_str(), bytes, Instant::now());
        Ok(())
    }

    /// Sends messages on one channel. Returns `None` for each event that must be sent again alone.
    async fn send_on_shared_channel(
        &self,
        call: Call<'_>,
        messages: Vec<OutgoingMessage>,
        ids: &[EventId],
    ) -> Vec<Option<Result<()>>> {
        if messages.is_empty() {
            return Vec::new();
        }
        let connection = call.connection;
        let answers = match self.send(call, messages).await {
            Ok(answers) => answers,
            Err(error) => return vec![Some(Err(error)); ids.len()],
        };
        let returned = answers.find_returned(ids);
        let interpret = |(answer, id)| match answer {
            None => Some(Err(self.timeout_error(connection))),
            Some(Ok(Confirmation::Ack(_))) if !returned.contains(id) => Some(Ok(())),
            Some(Ok(Confirmation::Nack(_))) if !returned.contains(id) => Some(Err(nack_error())),
            Some(_) if !connection.is_connected() => Some(Err(connection_lost_error())),
            Some(_) => None,
        };
        answers.each.into_iter().zip(ids).map(interpret).collect()
    }

    fn encode(
        &self,
        connection: &Connection,
        record: &Record,
        permit: SendPermit,
    ) -> Result<OutgoingMessage> {
        let (exchange, routing_key) = self.render_route(record)?;
        let composed = self.composer.compose(record)?;
        let message = &composed.message;
        if message.body.len() > self.config.max_message_size {
            return Err(Error::permanent(format!(
                "the event's message has {} bytes, but the limit is {} (max_message_size)",
                message.body.len(),
                self.config.max_message_size
            ))
            .with_code(codes::RABBITMQ_SIZE));
        }
        let properties =
            build_properties(record, &composed, self.attribute_prefix, connection.frame_max())?;
        Ok(OutgoingMessage {
            exchange,
            routing_key,
            properties,
            body: composed.message.body,
            permit,
        })
    }

    /// Sends messages on one channel, and returns the answers that come in time.
    async fn send(
        &self,
        Call { connection, until, .. }: Call<'_>,
        messages: Vec<OutgoingMessage>,
    ) -> Result<BatchConfirmations> {
        let permit =
            connection.in_flight.acquire_channel_permit(until).await.ok_or_else(no_permit_error)?;
        check_usable(connection)?;
        let deadline = Instant::now() + self.config.timeout;
        let channel = wait_while_connected(connection, deadline, connection.acquire_channel());
        let channel = match channel.await? {
            Some(Ok(channel)) => channel,
            Some(Err(failure)) => {
                // If this channel cannot be opened, no later one can on this connection.
                connection.cut();
                return Err(no_channel_error(&failure));
            }
            None => return Err(self.timeout_error(connection)),
        };
        let mut waiting = AnswerGuard { connection, is_answered: false };
        let mut sent = connection.in_flight.send(channel, permit, messages);
        let done = wait_while_connected(connection, deadline, &mut sent.done).await;
        waiting.is_answered = matches!(done, Ok(Some(_)));
        let mut answers = sent.take_answers();
        if !matches!(done, Ok(None)) {
            // The wait did not time out, so a missing answer ended with the connection.
            let lost = || Err(std::io::Error::from(std::io::ErrorKind::ConnectionAborted).into());
            answers.each.iter_mut().for_each(|answer| _ = answer.get_or_insert_with(lost));
        }
        let is_refusal = |answer: &lapin::Result<Confirmation>| match answer {
            Ok(Confirmation::Ack(returned) | Confirmation::Nack(returned)) => returned.is_some(),
            Ok(Confirmation::NotRequested) => false,
            Err(failure) => matches!(failure.kind(), Failure::ProtocolError(_)),
        };
        if answers.each.iter().flatten().any(is_refusal) {
            lock(&self.batching).record_refusal(Instant::now());
        }
        Ok(answers)
    }

    /// Interprets the broker's answer to an event that was alone on its channel.
    fn interpret_confirmation(
        &self,
        connection: &Connection,
        answer: Option<lapin::Result<Confirmation>>,
        exchange: &str,
    ) -> Result<()> {
        match answer.ok_or_else(|| self.timeout_error(connection))? {
            Ok(Confirmation::Ack(None)) => Ok(()),
            Ok(Confirmation::Ack(Some(message)) | Confirmation::Nack(Some(message))) => {
                Err(returned_error(&message, self.config.unroutable))
            }
            Ok(Confirmation::Nack(None)) => Err(nack_error()),
            Ok(Confirmation::NotRequested) => {
                Err(Error::transient("the channel is not in confirm mode"))
            }
            Err(failure) if connection.is_connected() => {
                connection.in_flight.record_answer();
                Err(publish_error(&failure, exchange, self.config.unroutable))
            }
            Err(failure) => Err(connection_lost_error().with_source(failure.to_string())),
        }
    }

    /// Returns the error for an event that got no answer in time.
    fn timeout_error(&self, connection: &Connection) -> Error {
        if let Some(reason) = connection.blocked_reason() {
            // The connection is kept. When the broker unblocks it, the events in flight arrive
            // before any newer ones, because the client library keeps their order.
            return blocked_error(&reason);
        }
        // Replace a connection on which the broker has answered nothing at all.
        if connection.in_flight.is_silent_for(self.config.timeout) {
            connection.cut();
        }
        // The error is throttled, because the silence may affect only one queue.
        Error::throttled(format!(
            "the event was not confirmed within {} ms; it may or may not be stored",
            self.config.timeout.as_millis()
        ))
    }

    /// Returns the exchange and the routing key of an event's message.
    pub(crate) fn render_route(&self, record: &Record) -> Result<(ShortString, ShortString)> {
        let event = &record.event;
        let exchange = match &self.exchange {
            Some(template) => template.render(event, Escape::None)?,
            None => String::new(),
        };
        // Any text is legal here: `*` and `#` are wildcards only in a binding.
        let routing_key = self.composer.render_subject(&self.routing_key, event, |_| true)?;
        // RabbitMQ treats this key as a direct reply. No queue would keep such a message, and a
        // malformed reply address can end the connection.
        if exchange.is_empty() && routing_key.starts_with("amq.rabbitmq.reply-to") {
            return Err(Error::permanent(format!(
                "the routing key {routing_key} is reserved for direct replies"
            ))
            .with_remedy("add a prefix to the sink's `routing_key`"));
        }
        Ok((to_short_string("exchange", &exchange)?, to_short_string("routing key", &routing_key)?))
    }
}

impl fmt::Debug for RabbitMq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RabbitMq({:?}, {:?})", self.exchange, self.routing_key)
    }
}

#[async_trait]
impl Sink for RabbitMq {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_event_bytes: Some(self.config.max_message_size),
            max_batch_records: BATCH_RECORDS,
            max_batch_bytes: BATCH_BYTES,
            max_in_flight: IN_FLIGHT,
            chain: Chain::InTurn,
            dedup_window: None,
        }
    }

    fn size_code(&self) -> Option<&'static postrider_core::Code> {
        Some(codes::RABBITMQ_SIZE)
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let records = batch.records();
        if records.is_empty() {
            return Vec::new();
        }
        let connection = match self.ensure_safe_connection().await {
            Ok(connection) => connection,
            Err(error) => return fail_call(records, &error),
        };
        let until = Instant::now() + batch.sending_time();
        let call = Call { connection: &connection, batch, until };
        let mut outcomes: Vec<_> = records.iter().map(|_| Outcome::HeldBack).collect();
        let mut chains = by_key(records);
        for turn in 0.. {
            let indexes = chains.iter().map(|chain| chain[turn]).collect();
            for (index, outcome) in self.send_round(call, indexes, turn == 0).await {
                outcomes[index] = outcome;
            }
            let is_confirmed = |index: usize| matches!(outcomes[index], Outcome::Confirmed);
            chains.retain(|chain| chain.len() > turn + 1 && is_confirmed(chain[turn]));
            if chains.is_empty() || Instant::now() >= until {
                break;
            }
        }
        outcomes
    }

    /// Connects, and checks the configured exchange and queue. Publishes nothing.
    async fn check(&self) -> Result<()> {
        let (notices, missing) = self.inspect().await?;
        let notices = refuse_unsafe(notices, &self.config.accept)?;
        missing.map_or(Ok(()), Err)?;
        for notice in notices {
            if notice.code.is_some_and(|code| code.level != Level::Note) {
                let code = notice.code_id();
                tracing::warn!(event = "rabbitmq_weak_setting", code, "{notice}");
            }
        }
        Ok(())
    }

    /// A missing part is one more finding if there are others, which an error would hide.
    async fn examine(&self) -> Result<Vec<Notice>> {
        match self.inspect().await? {
            (notices, Some(missing)) if notices.is_empty() => Err(missing),
            (mut notices, missing) => {
                notices.extend(missing.as_ref().map(Error::to_notice));
                Ok(notices)
            }
        }
    }

    /// Closes the connection. There is nothing to flush: each event was confirmed on its own.
    async fn close(&self) -> Result<()> {
        if let Some(connection) = self.connection.close().await {
            connection.close(self.config.timeout).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::Secret;

    #[test]
    fn a_long_exchange_and_plain_text_blame_their_settings() {
        let blamed = |server: &str, exchange: &str| {
            let config = RabbitMqConfig::new(vec![Secret::new(server)], exchange);
            RabbitMq::new(&config).expect_err("refused").key().map(str::to_owned)
        };
        assert_eq!(blamed("amqp://127.0.0.1", &"e".repeat(256)).as_deref(), Some("exchange"));
        assert_eq!(blamed("amqp://a.example", "e").as_deref(), Some("servers"));
    }

    #[test]
    fn templates_are_refused_by_their_key() {
        let servers = || vec![Secret::new("amqp://127.0.0.1")];
        let refused = |config: &RabbitMqConfig| RabbitMq::new(config).expect_err("refused").chain();
        let mut config = RabbitMqConfig::new(servers(), "{nope}");
        assert!(refused(&config).starts_with("exchange: "));
        config.exchange = "e-{topic}".into();
        config.declare = true;
        RabbitMq::new(&config).expect("an exchange is created when an event needs it");
        config.queue = Some("q".into());
        assert!(refused(&config).starts_with("declare: "));
        config.declare = false;
        config.routing_key = String::new();
        assert!(refused(&config).starts_with("routing_key: "));
        RabbitMq::new(&RabbitMqConfig::new(servers(), "")).expect("the default exchange");
    }
}
