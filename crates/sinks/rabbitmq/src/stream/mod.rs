//! Publishes events to RabbitMQ's streams over the stream protocol, and stores each event once.
//!
//! A publisher is declared under a *reference*, and gives each message a *publishing id*. For each
//! stream and reference, the server keeps the last publishing id. It drops a message whose id is
//! not higher, and still confirms it. The sink has one *producer* for each partition and stream,
//! which issues the ids and declares the publisher again on each new connection.
//!
//! Invariant: a publishing id that may have been sent belongs to one event for ever.
//! - While messages are unconfirmed, the producer sends only those, with the same ids and order.
//! - A confirmation counts only once the server's last publishing id is the one that was sent last.
//! - An event gets a second id only from a producer that has started anew, and has read the chunks
//!   at the end of the stream without finding the event's message id.
//!
//! A producer has three states:
//!
//! ```text
//! ┌─▶ Stopped
//! │      │  query the last publishing id, read the end of the stream, choose higher ids
//! │      ▼
//! ├── Fencing
//! │      │  publish one event: the server now drops what earlier producers send;
//! │      │  read the stream up to that event: all that they stored is now known
//! │      ▼
//! ├── Ready ◀──┐  publish a frame, await its confirmations, check the last publishing id;
//! │      └─────┘  on a new connection, first send the unconfirmed messages again
//! │
//! └── stop: the server has another last id, refuses a message, or the ids run out
//! ```
//!
//! `docs/design/brokers.md` explains why that stores each event once, and lists the exceptions.

mod build;
mod chunk;
mod config;
mod connect;
pub(crate) mod encode;
mod error;
mod flood;
mod message_id;
mod murmur;
mod producer;
mod publish;
mod publishing_ids;
mod read_buffer;
mod stored;
mod wire;

pub use config::RabbitMqStreamConfig;
pub use publish::RabbitMqStream;
