//! The protocols that a peer can speak.
//!
//! Invariant: an attack without a script does not apply: the protocol has no nested values.

use super::attack::Attack;
use super::script::Script;
use super::{brokers, databases, text};

/// What a peer pretends to speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// PostgreSQL.
    Postgres,
    /// SQL Server.
    Tds,
    /// MySQL and MariaDB.
    MySql,
    /// HTTP/1.1: webhooks, Cosmos DB and Entra ID.
    Http,
    /// AMQP 0-9-1: RabbitMQ's exchanges.
    Amqp091,
    /// AMQP 1.0: Service Bus.
    Amqp10,
    /// NATS.
    Nats,
    /// Redis.
    Resp,
    /// RabbitMQ's streams.
    RabbitStream,
    /// Kafka.
    Kafka,
}

impl Protocol {
    /// Returns the attacks that apply to this protocol.
    pub fn attacks(self) -> Vec<Attack> {
        Attack::ALL.into_iter().filter(|attack| !self.scripts(*attack).is_empty()).collect()
    }

    /// Returns one script for each variant of `attack`, or none if it does not apply.
    pub fn scripts(self, attack: Attack) -> Vec<Script> {
        match self {
            Self::Postgres => databases::build_postgres(attack),
            Self::Tds => databases::build_tds(attack),
            Self::MySql => databases::build_mysql(attack),
            Self::Http => text::build_http(attack),
            Self::Amqp091 => brokers::build_amqp091(attack),
            Self::Amqp10 => brokers::build_amqp10(attack),
            Self::Nats => text::build_nats(attack),
            Self::Resp => text::build_resp(attack),
            Self::RabbitStream => brokers::build_stream(attack),
            Self::Kafka => brokers::build_kafka(attack),
        }
    }
}
