//! The server that a token is for.

use postrider_core::{Error, ErrorKind};

use crate::config::TlsConfig;

/// The server that a token is for.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Audience {
    /// PostgreSQL or MySQL, which take the same tokens. An AWS token is valid for only one host,
    /// port and user.
    Postgres {
        /// The server's host.
        host: String,
        /// The server's port.
        port: u16,
        /// The role that logs in.
        user: String,
    },
    /// Redis.
    Redis {
        /// The host of the configured address.
        host: String,
        /// The user that logs in, or an empty text.
        user: String,
    },
    /// Kafka.
    Kafka {
        /// The host of the first broker.
        host: String,
    },
    /// Azure Service Bus. The token service is reached with these settings, and without a proxy.
    ServiceBus(TlsConfig),
    /// Azure Cosmos DB.
    Cosmos,
    /// Azure SQL.
    SqlServer,
    /// An API of AWS. The token has three lines: the access key's id, its secret, and the session
    /// token.
    AwsApi,
    /// Any other service that takes a bearer token over HTTP.
    Http,
    /// Kafka's schema registry, whose setting `registry_ca_file` also applies to the token service.
    SchemaRegistry,
}

impl Audience {
    /// Gives the error of a failed token fetch the `ErrorKind` that the adapter's callers need. For
    /// a sink it is never `Permanent`, because the relay would then park an event that is not at
    /// fault.
    pub(super) fn convert_error(&self, error: &Error) -> Error {
        let kind = match (self, error.kind()) {
            (Self::Postgres { .. } | Self::Cosmos | Self::SqlServer, ErrorKind::Permanent)
            | (Self::ServiceBus(_), ErrorKind::Throttled { .. }) => error.kind(),
            _ => ErrorKind::Transient,
        };
        Error::new(kind, format!("get a token: {}", error.chain())).with_code(error.code())
    }
}
