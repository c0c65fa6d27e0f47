//! The only place that names the stores and sinks: a table with one row for each kind.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! Invariant: a kind that is not in this build keeps its row, so an error can name its feature.

mod absent;

use postrider_adapter::{AddressForm, Kind, Kinds, SinkProfile};

/// Builds rows of the form `"kind" if "feature" => Adapter`.
macro_rules! rows {
    ($($name:literal if $feature:literal => $adapter:path,)*) => {
        &[$(Kind {
            name: $name,
            feature: name_public_feature($feature),
            #[cfg(feature = $feature)]
            adapter: Some(&$adapter),
            #[cfg(not(feature = $feature))]
            adapter: None,
        }),*]
    };
}

/// Returns the feature that a user turns on to get a feature of this crate.
///
/// The binary's `postgres` gives all three sources of PostgreSQL. The library's gives only the
/// feed, and the library has a further feature for each source that reads the log.
const fn name_public_feature(own: &'static str) -> &'static str {
    let has_only_some = cfg!(all(feature = "postgres-feed", not(feature = "postgres")));
    match own.as_bytes() {
        b"postgres-feed" => "postgres",
        b"postgres-changes" | b"postgres-wal" if !has_only_some => "postgres",
        _ => own,
    }
}

/// Postrider's own kinds. A kind has an adapter only if its cargo feature is on.
pub static KINDS: Kinds = Kinds {
    sources: rows! {
        "sqlite" if "sqlite" => postrider_store_sqlite::kind::SqliteKind,
        "postgres-feed" if "postgres-feed" => postrider_store_postgres::kind::FeedKind,
        "postgres-wal" if "postgres-wal" => postrider_source_postgres_wal::kind::WalKind,
        "postgres-changes" if "postgres-changes" =>
            postrider_source_postgres_changes::kind::ChangesKind,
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

/// Returns the profile of a kind of sink, if this build has its adapter.
pub fn find_sink_profile(name: &str) -> Option<SinkProfile> {
    Some(KINDS.sinks.iter().find(|kind| kind.name == name)?.adapter?.profile())
}

/// Returns a kind's `messaging.system` in traces.
pub fn name_messaging_system(kind: &str) -> &str {
    find_sink_profile(kind).map_or(kind, |profile| profile.messaging_system)
}

/// Returns each form of a sink's address with its kind, also for the kinds that this build lacks.
pub fn list_address_forms() -> Vec<(AddressForm, &'static str)> {
    let mut all = Vec::new();
    for Kind { name, .. } in KINDS.sinks {
        let declared = find_sink_profile(name).map(|profile| profile.address_forms);
        let forms = declared.unwrap_or_else(|| absent::list_forms(name));
        all.extend(forms.iter().map(|form| (*form, *name)));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sink_is_recognised_without_its_adapter() {
        for Kind { name, adapter, .. } in KINDS.sinks {
            let copy = absent::list_forms(name);
            assert!(!copy.is_empty(), "{name} has no row in absent.rs");
            let Some(adapter) = adapter else { continue };
            let profile = adapter.profile();
            assert_eq!(profile.address_forms, copy, "{name} differs from its row in absent.rs");
            let has_key = adapter.keys().iter().any(|key| key.name == profile.address_key);
            assert!(has_key, "{name} has no setting {}", profile.address_key);
            assert!(!profile.messaging_system.is_empty(), "{name} has no name for the traces");
        }
    }
}
