//! The only place that names the stores and sinks: a table with one row for each kind.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead. What earlier
//! releases offered here keeps working, but new hidden items may change in any release.
//!
//! Invariant: a kind that is not in this build keeps its row, so an error can name its feature.

use postrider_adapter::{Kind, Kinds};

/// Builds rows of the form `"kind" if "feature" => Adapter`.
macro_rules! rows {
    ($($name:literal if $feature:literal => $adapter:path,)*) => {
        &[$(Kind {
            name: $name,
            feature: $feature,
            #[cfg(feature = $feature)]
            adapter: Some(&$adapter),
            #[cfg(not(feature = $feature))]
            adapter: None,
        }),*]
    };
}

/// Postrider's own kinds. A kind has an adapter only if its cargo feature is on.
pub static KINDS: Kinds = Kinds {
    sources: rows! {
        "sqlite" if "sqlite" => postrider_store_sqlite::kind::SqliteKind,
        "postgres-feed" if "postgres" => postrider_store_postgres::kind::FeedKind,
        "postgres-wal" if "postgres" => postrider_source_postgres_wal::kind::WalKind,
        "postgres-changes" if "postgres" => postrider_source_postgres_changes::kind::ChangesKind,
        "sqlserver" if "sqlserver" => postrider_store_sqlserver::kind::SqlServerKind,
        "cosmos" if "cosmos" => postrider_store_cosmos::kind::CosmosKind,
        "mysql" if "mysql" => postrider_store_mysql::kind::MySqlKind,
    },
    sinks: rows! {
        "webhook" if "webhook" => postrider_sink_webhook::kind::WebhookKind,
        "servicebus" if "servicebus" => postrider_sink_servicebus::kind::ServiceBusKind,
        "kafka" if "kafka" => postrider_sink_kafka::kind::KafkaKind,
        "nats" if "nats" => postrider_sink_nats::kind::NatsKind,
        "rabbitmq" if "rabbitmq" => postrider_sink_rabbitmq::kind::ExchangeKind,
        "rabbitmq-stream" if "rabbitmq" => postrider_sink_rabbitmq::kind::StreamKind,
        "redis" if "redis" => postrider_sink_redis::kind::RedisKind,
        "sqs" if "sqs" => postrider_sink_aws::kind::SQS,
        "sns" if "sns" => postrider_sink_aws::kind::SNS,
        "jsonl" if "jsonl" => postrider_sink_jsonl::kind::JsonlKind,
    },
};

/// The kind of a source that is given only as a path, as with `--source PATH`.
pub const FILE_KIND: &str = "sqlite";
