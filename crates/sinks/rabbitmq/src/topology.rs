//! Checks that the configured exchange and queue exist, and creates them if `declare` is set.
//!
//! Invariant: without `declare` nothing is created, and what exists is never changed. A queue that
//! the sink creates drops no message that a receiver has not acknowledged or rejected.

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, ExchangeKind};
use postrider_core::{Error, Notice, Result};
use postrider_encoding::Template;

use crate::codes;
use crate::config::{ExchangeType, QueueType, RabbitMqConfig};
use crate::connect::Connection;
use crate::drops::find_drops;
use crate::encode::to_short_string;
use crate::error::{
    find_current_value, find_difference, is_precondition, is_refusal, topology_error,
};

/// How often a declared quorum queue delivers a message again before it drops it: in effect, for
/// ever. RabbitMQ 4 has a default of 20. Its value for no limit, -1, would not do: RabbitMQ 3 reads
/// that as 0, and a queue without a limit puts a returned message behind the later ones of its key.
const DELIVERY_LIMIT: i64 = 1_000_000_000_000_000;
/// A queue type has at most 15 arguments that the broker compares.
const MAX_ARGUMENTS: usize = 16;
/// The time without a receiver after which the broker deletes a queue. Zero is invalid.
const EXPIRES: &str = "x-expires";
/// The argument that the broker compares last. With an invalid value, no queue can be created.
const LAST_ARGUMENT: &str = "x-queue-leader-locator";

/// The exchange and the queue that must exist.
pub(crate) struct Topology {
    /// `None` for the default exchange, and for a name with placeholders.
    exchange: Option<ShortString>,
    exchange_kind: ExchangeKind,
    queue: Option<ShortString>,
    queue_type: QueueType,
    binding_key: ShortString,
    pub(crate) declare: bool,
    /// Whether `declare` is set for a name with placeholders, which only an event can fill in.
    pub(crate) declares_on_demand: bool,
}

/// The exchange or the queue, by its name.
#[derive(Clone, Copy)]
enum Part<'a> {
    Exchange(&'a ShortString),
    Queue(&'a ShortString),
}

impl Part<'_> {
    fn describe(self) -> String {
        match self {
            Self::Exchange(name) => format!("exchange: {:?}", name.as_str()),
            Self::Queue(name) => format!("queue: {:?}", name.as_str()),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Asks whether the exchange or queue exists, whatever its arguments are.
    Passive,
    /// Creates the exchange or queue, and fails if it exists with other arguments.
    Active,
    /// Like `Active`, but with no argument other than the queue's type.
    TypeOnly,
    /// Always fails, because of an invalid argument, and so creates no queue. If the queue exists
    /// and is not durable, or has auto-delete, the broker reports that instead.
    Invalid,
}

impl Topology {
    /// Reads the topology from the settings. `exchange` is `None` for the default exchange.
    ///
    /// # Errors
    /// `Permanent` if `declare` would have to bind a queue to an exchange with placeholders.
    pub(crate) fn new(config: &RabbitMqConfig, exchange: Option<&Template>) -> Result<Self> {
        let constant = exchange.and_then(Template::constant);
        let declares_on_demand = config.declare && exchange.is_some() && constant.is_none();
        if declares_on_demand && config.queue.is_some() {
            let text = "declare: cannot bind a queue to an exchange whose name has placeholders";
            let error = Error::permanent(text).with_remedy("remove `queue`, and bind it yourself");
            return Err(error.with_key("declare"));
        }
        let exchange = constant.map(|name| to_short_string("exchange", name)).transpose();
        let queue = config.queue.as_deref();
        Ok(Self {
            exchange: exchange.map_err(|error| error.with_key("exchange"))?,
            exchange_kind: match config.exchange_type {
                ExchangeType::Topic => ExchangeKind::Topic,
                ExchangeType::Direct => ExchangeKind::Direct,
                ExchangeType::Fanout => ExchangeKind::Fanout,
                ExchangeType::Headers => ExchangeKind::Headers,
            },
            queue: queue.map(|name| to_short_string("queue", name)).transpose()?,
            queue_type: config.queue_type,
            binding_key: to_short_string("binding key", &config.binding_key)?,
            declare: config.declare,
            declares_on_demand,
        })
    }

    /// Checks that the exchange and the queue exist; with `declare`, creates what is missing.
    /// Returns a notice for each of the two that the user may not inspect.
    ///
    /// # Errors
    /// `Transient`, naming the key.
    pub(crate) async fn ensure(&self, connection: &Connection) -> Result<Vec<Notice>> {
        let mut notices = Vec::new();
        for part in self.list_parts() {
            let name = part.describe();
            let failed = |failure| topology_error(&failure, &name);
            match self.declare_part(connection, part, Mode::Passive).await.map_err(failed) {
                Err(error) if self.declare && error.code() == Some(codes::SINK_DESTINATION) => {
                    self.declare_part(connection, part, Mode::Active).await.map_err(failed)?;
                }
                // From RabbitMQ 4.2.6 on, a passive declaration needs a permission that publishing
                // does not.
                Err(error) if !self.declare && error.code() == Some(codes::SINK_RIGHTS) => {
                    let problem =
                        format!("{name} was not checked, because the user may not look at it");
                    let remedy =
                        "grant any permission on it (configure on RabbitMQ 4.2.6 and 4.3.0)";
                    notices.push(codes::RABBITMQ_UNCHECKED.notice(problem).with_remedy(remedy));
                }
                found => found?,
            }
        }
        if let (true, Some(exchange), Some(queue)) = (self.declare, &self.exchange, &self.queue) {
            let what =
                "declare: the binding (it needs read on the exchange and write on the queue)";
            let bound = self.bind_queue(connection, exchange, queue).await;
            bound.map_err(|failure| topology_error(&failure, what))?;
        }
        Ok(notices)
    }

    /// Creates an exchange that an event has found missing.
    pub(crate) async fn create_exchange(
        &self,
        connection: &Connection,
        name: &ShortString,
    ) -> Result<()> {
        let part = Part::Exchange(name);
        let created = self.declare_part(connection, part, Mode::Active).await;
        created.map_err(|failure| topology_error(&failure, &part.describe()))
    }

    /// Returns how the queue can lose events, or `None` if it is missing. Finds nothing if the user
    /// lacks the configure permission on it.
    ///
    /// # Errors
    /// `Transient` if the broker gives no answer.
    pub(crate) async fn examine_queue(
        &self,
        connection: &Connection,
    ) -> Result<Option<Vec<Notice>>> {
        let Some(name) = &self.queue else { return Ok(Some(Vec::new())) };
        let part = Part::Queue(name);
        let Err(failure) = self.declare_part(connection, part, Mode::Invalid).await else {
            return Ok(Some(Vec::new()));
        };
        let report = |risk: &str| {
            let problem = format!("the queue {:?} {risk}", name.as_str());
            codes::RABBITMQ_TEMPORARY_QUEUE.notice(problem)
        };
        Ok(Some(match find_difference(&failure) {
            Some("durable") => vec![report("is not durable, so a restart of RabbitMQ deletes it")],
            Some("auto_delete") => {
                vec![report("has auto-delete, so it ends with its last receiver")]
            }
            Some(_) => {
                let arguments = self.learn_arguments(connection, name).await.unwrap_or_default();
                // No policy can lift this limit, because the broker takes the lower value.
                let expiry = arguments.inner().get(EXPIRES).and_then(AMQPValue::as_long_long_int);
                let expiry = expiry.map(|ms| {
                    report(&format!("has {EXPIRES}, so it ends after {ms} ms without a receiver"))
                });
                let drops = find_drops(name.as_str(), &arguments, connection.major_version);
                expiry.into_iter().chain(drops).collect()
            }
            // The broker judges the arguments themselves only if it would create the queue.
            None if is_precondition(&failure) => return Ok(None),
            None if is_refusal(&failure) => Vec::new(),
            None => return Err(topology_error(&failure, &part.describe())),
        }))
    }

    /// Learns the arguments of an existing, durable queue. Each refusal of a declaration names the
    /// first argument that differs, so the next declaration has that one right. Returns `None` if
    /// the broker does not tell them all.
    async fn learn_arguments(
        &self,
        connection: &Connection,
        name: &ShortString,
    ) -> Option<FieldTable> {
        let mut arguments = self.build_queue_arguments(Mode::Active).inner().clone();
        // Older brokers do not know the last argument. This one keeps them from creating the queue.
        arguments.insert(EXPIRES.into(), AMQPValue::LongInt(0));
        arguments.insert(LAST_ARGUMENT.into(), AMQPValue::LongString("invalid".into()));
        // A retired connection keeps its last channels for the events in flight.
        for _ in (0..MAX_ARGUMENTS).take_while(|_| connection.is_up()) {
            let channel = connection.open_channel().await.ok()?;
            let options = QueueDeclareOptions { durable: true, ..Default::default() };
            let declared = channel.queue_declare(name.clone(), options, arguments.clone().into());
            let Err(failure) = declared.await else {
                return close_channel(channel).await.ok().map(|()| arguments.into());
            };
            let argument = find_difference(&failure).filter(|name| name.starts_with("x-"))?;
            match find_current_value(&failure)? {
                _ if argument == LAST_ARGUMENT => return Some(arguments.into()),
                AMQPValue::Void => _ = arguments.remove(argument)?,
                value => _ = arguments.insert(argument.into(), value),
            }
        }
        None
    }

    /// Reports an exchange that is not durable, and an exchange or queue that is not of the type in
    /// the settings. The broker names only the first difference, so a wrong queue type may go
    /// unnoticed if the queue has arguments that the sink would not declare.
    pub(crate) async fn compare_types(&self, connection: &Connection) -> Result<()> {
        for part in self.list_parts() {
            let (modes, names): (&[Mode], &[&str]) = match part {
                Part::Exchange(_) => (&[Mode::Active], &["type", "durable"]),
                Part::Queue(_) => (&[Mode::Active, Mode::TypeOnly], &["x-queue-type"]),
            };
            for mode in modes {
                let Err(failure) = self.declare_part(connection, part, *mode).await else { break };
                if find_difference(&failure).is_some_and(|name| names.contains(&name)) {
                    let part = part.describe();
                    let text = format!("{part} differs from the settings, and is used as it is");
                    return Err(Error::transient(text).with_source(failure.to_string()));
                }
            }
        }
        Ok(())
    }

    fn build_queue_arguments(&self, mode: Mode) -> FieldTable {
        let mut arguments = FieldTable::default();
        let mut add = |name: &str, value| {
            arguments.insert(name.into(), value);
        };
        let is_quorum = self.queue_type == QueueType::Quorum;
        if is_quorum {
            add("x-queue-type", AMQPValue::LongString("quorum".into()));
        }
        match mode {
            Mode::Passive | Mode::TypeOnly => {}
            Mode::Invalid => add(EXPIRES, AMQPValue::LongInt(0)),
            Mode::Active => {
                // If a policy limits the queue's length, the default is to drop its oldest events.
                add("x-overflow", AMQPValue::LongString("reject-publish".into()));
                if is_quorum {
                    add("x-delivery-limit", AMQPValue::LongLongInt(DELIVERY_LIMIT));
                }
            }
        }
        arguments
    }

    fn list_parts(&self) -> Vec<Part<'_>> {
        self.exchange.iter().map(Part::Exchange).chain(self.queue.iter().map(Part::Queue)).collect()
    }

    /// Declares the exchange or queue on a channel of its own, because a refusal closes the
    /// channel.
    async fn declare_part(
        &self,
        connection: &Connection,
        part: Part<'_>,
        mode: Mode,
    ) -> lapin::Result<()> {
        let channel = connection.open_channel().await?;
        let passive = mode == Mode::Passive;
        match part {
            Part::Exchange(name) => {
                let options =
                    ExchangeDeclareOptions { passive, durable: true, ..Default::default() };
                let kind = self.exchange_kind.clone();
                let none = FieldTable::default();
                channel.exchange_declare(name.clone(), kind, options, none).await?;
            }
            Part::Queue(name) => {
                let options = QueueDeclareOptions { passive, durable: true, ..Default::default() };
                let arguments = self.build_queue_arguments(mode);
                channel.queue_declare(name.clone(), options, arguments).await?;
            }
        }
        close_channel(channel).await
    }

    async fn bind_queue(
        &self,
        connection: &Connection,
        exchange: &ShortString,
        queue: &ShortString,
    ) -> lapin::Result<()> {
        let channel = connection.open_channel().await?;
        let key = self.binding_key.clone();
        let options = QueueBindOptions::default();
        let none = FieldTable::default();
        channel.queue_bind(queue.clone(), exchange.clone(), key, options, none).await?;
        close_channel(channel).await
    }
}

/// Closes a channel and waits for the broker's reply, so that the broker's channel limit does not
/// count both this channel and the next.
async fn close_channel(channel: Channel) -> lapin::Result<()> {
    channel.close(200, "OK".into()).await
}
