//! The sinks and stores that have a peer.
//!
//! Invariant: limits and timeouts keep their defaults, so a case shows what users get.

use postrider_servers::hostile::{Attack, Protocol};

/// What the peer is to the relay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Sink,
    /// The database, or the service that issues its tokens.
    Store,
    /// The replication connection. SQL connections reach a real server.
    Replication,
}

pub(super) struct Target {
    pub name: &'static str,
    pub protocol: Protocol,
    pub role: Role,
    /// What `{mode}` stands for, without and with TLS.
    modes: [&'static str; 2],
    /// The keys of its table, with `{mode}` and `{port}`.
    settings: &'static str,
    /// How memory is bounded.
    pub bound: &'static str,
}

impl Target {
    pub(super) fn format_settings(&self, attack: Attack, port: u16) -> String {
        self.fill(self.settings, attack, port)
    }

    /// Returns the variables that lead a managed identity to the peer. Only `entra` reads them.
    pub(super) fn list_variables(&self, attack: Attack, port: u16) -> [(&'static str, String); 2] {
        let endpoint = self.fill("{mode}://127.0.0.1:{port}/", attack, port);
        [("IDENTITY_ENDPOINT", endpoint), ("IDENTITY_HEADER", "a".to_owned())]
    }

    fn fill(&self, template: &str, attack: Attack, port: u16) -> String {
        let mode = self.modes[usize::from(attack == Attack::WrongCertificate)];
        template.replace("{mode}", mode).replace("{port}", &port.to_string())
    }
}

const FILTER: &str = "a filter before the client library";
const DECODER: &str = "our own decoder";

pub(super) const TARGETS: [Target; 15] = [
    Target {
        name: "webhook",
        protocol: Protocol::Http,
        role: Role::Sink,
        modes: ["http", "https"],
        settings: "kind = 'webhook'
            url = '{mode}://127.0.0.1:{port}/'
            unsigned = true
            allow_private = true",
        bound: "the library limits the head; the sink limits the body",
    },
    Target {
        name: "servicebus",
        protocol: Protocol::Amqp10,
        role: Role::Sink,
        modes: ["true", "false"],
        settings: "kind = 'servicebus'
            entity = 'a'
            connection_string = 'Endpoint=sb://127.0.0.1:{port};SharedAccessKeyName=a;\
            SharedAccessKey=a;UseDevelopmentEmulator={mode}'",
        bound: FILTER,
    },
    Target {
        name: "sqs",
        protocol: Protocol::Http,
        role: Role::Sink,
        modes: ["http", "https"],
        settings: "kind = 'sqs'
            queue_url = '{mode}://127.0.0.1:{port}/1/a.fifo'
            region = 'eu-west-1'
            access_key_id = 'dummy'
            secret_access_key = 'dummy'",
        bound: "the library limits the head; the sink limits the body",
    },
    Target {
        name: "nats",
        protocol: Protocol::Nats,
        role: Role::Sink,
        modes: ["nats", "tls"],
        settings: "kind = 'nats'
            servers = ['{mode}://127.0.0.1:{port}']",
        bound: DECODER,
    },
    Target {
        name: "rabbitmq",
        protocol: Protocol::Amqp091,
        role: Role::Sink,
        modes: ["amqp", "amqps"],
        settings: "kind = 'rabbitmq'
            servers = ['{mode}://127.0.0.1:{port}']
            exchange = 'a'",
        bound: FILTER,
    },
    Target {
        name: "rabbitmq-stream",
        protocol: Protocol::RabbitStream,
        role: Role::Sink,
        modes: ["rabbitmq-stream", "rabbitmq-stream+tls"],
        settings: "kind = 'rabbitmq-stream'
            servers = ['{mode}://127.0.0.1:{port}']
            stream = 'a'
            producer = 'a{port}'",
        bound: DECODER,
    },
    Target {
        name: "redis",
        protocol: Protocol::Resp,
        role: Role::Sink,
        modes: ["redis", "rediss"],
        settings: "kind = 'redis'
            url = '{mode}://127.0.0.1:{port}'",
        bound: FILTER,
    },
    Target {
        name: "kafka",
        protocol: Protocol::Kafka,
        role: Role::Sink,
        modes: ["false", "true"],
        settings: "kind = 'kafka'
            brokers = '127.0.0.1:{port}'
            tls = {mode}",
        bound: "the library's setting receive.message.max.bytes",
    },
    Target {
        name: "postgres-feed",
        protocol: Protocol::Postgres,
        role: Role::Store,
        modes: ["disable", "verify-full"],
        settings: "kind = 'postgres-feed'
            url = 'postgres://postgres@127.0.0.1:{port}/postgres?sslmode={mode}'",
        bound: FILTER,
    },
    Target {
        name: "postgres-wal",
        protocol: Protocol::Postgres,
        role: Role::Replication,
        modes: ["disable", "verify-full"],
        settings: "kind = 'postgres-wal'
            url = 'postgres://postgres@127.0.0.1:{port}/postgres?sslmode={mode}'
            outbox = 'a{port}'",
        bound: DECODER,
    },
    Target {
        name: "postgres-changes",
        protocol: Protocol::Postgres,
        role: Role::Replication,
        modes: ["disable", "verify-full"],
        settings: "kind = 'postgres-changes'
            url = 'postgres://postgres@127.0.0.1:{port}/postgres?sslmode={mode}'
            outbox = 'c{port}'
            table = [{ name = 'public.*' }]",
        bound: DECODER,
    },
    Target {
        name: "sqlserver",
        protocol: Protocol::Tds,
        role: Role::Store,
        modes: ["DANGER_PLAINTEXT", "true"],
        settings: "kind = 'sqlserver'
            url = 'Server=127.0.0.1,{port};Database=a;User ID=a;Password=a;Encrypt={mode}'",
        bound: FILTER,
    },
    Target {
        name: "mysql",
        protocol: Protocol::MySql,
        role: Role::Store,
        modes: ["DISABLED", "VERIFY_IDENTITY"],
        settings: "kind = 'mysql'
            url = 'mysql://a:a@127.0.0.1:{port}/a?ssl-mode={mode}'",
        bound: FILTER,
    },
    Target {
        name: "cosmos",
        protocol: Protocol::Http,
        role: Role::Store,
        modes: ["http", "https"],
        settings: "kind = 'cosmos'
            url = '{mode}://127.0.0.1:{port}/'
            key = 'YQ=='
            database = 'a'
            container = 'a'",
        bound: "the first response only; the SDK reads later bodies without a limit",
    },
    Target {
        name: "entra",
        protocol: Protocol::Http,
        role: Role::Store,
        modes: ["http", "https"],
        settings: "kind = 'sqlserver'
            url = 'Server=127.0.0.1,1;Database=a'
            auth = 'entra'
            credential = 'managed-identity'",
        bound: "the library limits the head; our transport limits the body",
    },
];
