//! Checks that the configured exchange and queue exist, and creates them if `declare` is set.
//!
//! Invariant: without `declare` nothing is created, and what exists is never changed.

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, ExchangeKind};
use postrider_core::{Error, Notice, Result};
use postrider_encoding::Template;

use crate::codes;
use crate::config::{ExchangeType, QueueType, RabbitMqConfig};
use crate::connect::Connection;
use crate::encode::to_short_string;
use crate::error::{is_other_type, topology_error};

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

    /// Reports an exchange or queue that is not durable, or not of the type in the settings. The
    /// broker names only the first difference, so a wrong queue type may go unnoticed if another
    /// argument differs too.
    pub(crate) async fn compare_types(&self, connection: &Connection) -> Result<()> {
        for part in self.list_parts() {
            if let Err(failure) = self.declare_part(connection, part, Mode::Active).await
                && is_other_type(&failure)
            {
                let text =
                    format!("{} differs from the settings, and is used as it is", part.describe());
                return Err(Error::transient(text).with_source(failure.to_string()));
            }
        }
        Ok(())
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
        let mut arguments = FieldTable::default();
        match part {
            Part::Exchange(name) => {
                let options =
                    ExchangeDeclareOptions { passive, durable: true, ..Default::default() };
                let kind = self.exchange_kind.clone();
                channel.exchange_declare(name.clone(), kind, options, arguments).await?;
            }
            Part::Queue(name) => {
                let options = QueueDeclareOptions { passive, durable: true, ..Default::default() };
                if self.queue_type == QueueType::Quorum {
                    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
                }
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
