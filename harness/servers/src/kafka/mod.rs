//! Apache Kafka in KRaft mode: one node or three, and the broker that tests share.
//!
//! Invariant: every listener is on 127.0.0.1, and a client without a login may do everything.

mod admin;
mod cluster;
mod install;
mod node;
#[cfg(feature = "proxy")]
pub mod protocol;
#[cfg(feature = "proxy")]
mod proxy;
mod settings;
mod shared;
mod wire;

pub use admin::{Admin, Operation, Partition, Resource};
pub use cluster::Kafka;
pub use install::{install, is_installed};
#[cfg(feature = "proxy")]
pub use proxy::KafkaProxy;
pub use settings::{
    Logins, NEWEST, Options, PLAIN_PASSWORD, PLAIN_USER, RELEASES, WITHOUT_TRANSACTIONS,
};
pub use shared::{SharedBroker, Tenant};
