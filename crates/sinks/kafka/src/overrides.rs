//! Checks the librdkafka settings that the user adds, and refuses the unsafe ones.
//!
//! Invariant: `check` refuses every setting that could lose or reorder events, or report an
//! unconfirmed event as confirmed.

use std::collections::BTreeMap;

use postrider_core::{Error, Result, Secret};
use rdkafka::ClientConfig;

/// The client's first retry backoff in milliseconds, give or take a fifth. Later ones are longer.
pub(crate) const RETRY_BACKOFF_MS: u64 = 200;

/// The name of the sink's setting that holds the overrides, for errors.
const KEY: &str = "librdkafka";
/// The most requests in flight on one connection that an idempotent producer keeps in order.
const MAX_IN_FLIGHT: i64 = 5;

/// The safe values of a setting, and the reason for them.
struct Rule {
    names: &'static [&'static str],
    is_safe: fn(&str) -> bool,
    why: &'static str,
    remedy: Option<&'static str>,
}

const RULES: &[Rule] = &[
    Rule {
        names: &["enable.idempotence"],
        is_safe: |value| value.eq_ignore_ascii_case("true"),
        why: "without idempotence, the client's retries can duplicate and reorder events",
        remedy: None,
    },
    Rule {
        names: &["acks", "request.required.acks"],
        is_safe: |value| value == "all" || value == "-1",
        why: "an event counts as confirmed only when every in-sync replica has it",
        remedy: None,
    },
    Rule {
        names: &["max.in.flight.requests.per.connection", "max.in.flight"],
        is_safe: |value| parse_number(value).is_some_and(|n| (1..=MAX_IN_FLIGHT).contains(&n)),
        why: "a broker keeps at most five requests of a producer in order",
        remedy: Some("use 1 to 5"),
    },
    Rule {
        names: &["retries", "message.send.max.retries"],
        is_safe: |value| parse_number(value).is_some_and(|n| n >= 1),
        why: "without retries, events fail at each leader change",
        remedy: None,
    },
    Rule {
        names: &["retry.backoff.ms", "retry.backoff.max.ms"],
        is_safe: |value| parse_number(value).is_some_and(|n| n >= RETRY_BACKOFF_MS.cast_signed()),
        why: "a relay that lost its lease could retry after the next relay has sent later events",
        remedy: Some("use at least 200 (ms)"),
    },
    Rule {
        names: &["queuing.strategy"],
        is_safe: |value| value.eq_ignore_ascii_case("fifo"),
        why: "later events would overtake earlier ones",
        remedy: None,
    },
    Rule {
        names: &["delivery.report.only.error"],
        is_safe: |value| value.eq_ignore_ascii_case("false"),
        why: "the sink would never receive confirmations",
        remedy: None,
    },
    Rule {
        names: &["partitioner"],
        is_safe: |value| value != "random",
        why: "events of one key would go to different partitions and lose their order",
        remedy: None,
    },
    Rule {
        names: &["enable.ssl.certificate.verification"],
        is_safe: |value| value.eq_ignore_ascii_case("true"),
        why: "anybody could impersonate the brokers",
        remedy: Some("set ca_file instead"),
    },
    Rule {
        names: &["ssl.endpoint.identification.algorithm"],
        is_safe: |value| value == "https",
        why: "anybody with a certificate could impersonate the brokers",
        remedy: Some("set ca_file instead"),
    },
];

/// Library settings that the sink sets itself, each with the sink's setting that controls it.
const OWN: &[(&str, &str)] = &[
    ("bootstrap.servers", "brokers"),
    ("metadata.broker.list", "brokers"),
    ("security.protocol", "tls and sasl"),
    ("sasl.mechanism", "sasl or auth"),
    ("sasl.mechanisms", "sasl or auth"),
    ("sasl.username", "user"),
    ("sasl.password", "password"),
    ("ssl.ca.location", "ca_file"),
    ("ssl.certificate.location", "client_certificate_file"),
    ("ssl.key.location", "client_key_file"),
    ("message.timeout.ms", "timeout"),
    ("delivery.timeout.ms", "timeout"),
    ("request.timeout.ms", "timeout"),
    ("socket.timeout.ms", "timeout"),
    ("socket.connection.setup.timeout.ms", "connect_timeout"),
    ("allow.auto.create.topics", "create_topics"),
    ("transactional.id", "transactions"),
    ("transaction.timeout.ms", "timeout"),
];

/// The reason for refusing a setting that names a library to load.
const FOREIGN_CODE: &str = "it would load external code into the relay";

/// Prefixes of forbidden settings, each with the reason.
const FOREIGN: &[(&str, &str)] = &[
    ("test.mock.", "events would go to a mock broker"),
    ("plugin.library.paths", FOREIGN_CODE),
    ("ssl.engine.", FOREIGN_CODE),
    ("ssl.providers", FOREIGN_CODE),
    ("enable.gapless.guarantee", "one oversized event would stop the whole producer"),
];

/// Refuses unknown and unsafe settings.
///
/// # Errors
/// `Permanent`, with the setting's name and the reason; never with a value.
pub(crate) fn check(overrides: &BTreeMap<String, Secret>, timeout_ms: u64) -> Result<()> {
    for (name, value) in overrides {
        check_one(name, value.expose(), timeout_ms)?;
    }
    let mut config = ClientConfig::new();
    apply(overrides, &mut config);
    config.create_native_config().map(|_| ()).map_err(|error| match error {
        // The library's text is left out, because it may repeat a secret value.
        rdkafka::error::KafkaError::ClientConfig(_, _, name, _) => {
            override_error(&name, "is not a librdkafka setting, or its value is invalid")
        }
        _ => Error::for_setting(KEY, "a name or a value contains a NUL character"),
    })
}

fn check_one(name: &str, value: &str, timeout_ms: u64) -> Result<()> {
    // The library also takes a topic's settings with this prefix.
    let plain = name.strip_prefix("topic.").unwrap_or(name);
    if let Some(rule) = RULES.iter().find(|rule| rule.names.contains(&plain))
        && !(rule.is_safe)(value)
    {
        let error = override_error(name, &format!("has an unsafe value: {}", rule.why));
        return Err(error.with_remedy(rule.remedy.unwrap_or_default()));
    }
    if let Some((_, own)) = OWN.iter().find(|(foreign, _)| *foreign == plain) {
        let remedy = format!("set {own} on the sink instead");
        return Err(override_error(name, "cannot be overridden").with_remedy(remedy));
    }
    if let Some((_, why)) = FOREIGN.iter().find(|(begin, _)| name.starts_with(begin)) {
        return Err(override_error(name, &format!("is not allowed: {why}")));
    }
    let lingers = matches!(name, "linger.ms" | "queue.buffering.max.ms");
    if lingers && value.parse::<f64>().is_ok_and(|linger| linger * 2.0 > timeout_ms as f64) {
        return Err(override_error(
            name,
            "is longer than half of the sink's timeout, so events would time out",
        ));
    }
    Ok(())
}

/// Applies the overrides on top of the sink's own settings.
pub(crate) fn apply(overrides: &BTreeMap<String, Secret>, config: &mut ClientConfig) {
    for (name, value) in overrides {
        config.set(name, value.expose());
    }
}

fn parse_number(text: &str) -> Option<i64> {
    text.trim().parse().ok()
}

fn override_error(name: &str, why: &str) -> Error {
    Error::for_setting(KEY, format!("{name} {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(name: &str, value: &str) -> Option<String> {
        let table = BTreeMap::from([(name.to_owned(), Secret::new(value))]);
        check(&table, 10_000).err().map(|error| error.chain())
    }

    #[test]
    fn what_is_unsafe_is_refused_with_the_reason() {
        for (name, value, reason) in [
            ("enable.idempotence", "false", "duplicate and reorder"),
            ("acks", "1", "in-sync replica"),
            ("acks", "0", "in-sync replica"),
            ("request.required.acks", "1", "in-sync replica"),
            ("max.in.flight", "6", "five requests"),
            ("max.in.flight.requests.per.connection", "1000000", "five requests"),
            ("retries", "0", "leader change"),
            ("message.send.max.retries", "0", "leader change"),
            ("retry.backoff.ms", "199", "lost its lease"),
            ("retry.backoff.max.ms", "50", "lost its lease"),
            ("queuing.strategy", "lifo", "overtake"),
            ("delivery.report.only.error", "true", "receive confirmations"),
            ("partitioner", "random", "different partitions"),
            ("topic.partitioner", "random", "different partitions"),
            ("topic.message.timeout.ms", "500", "timeout"),
            ("enable.ssl.certificate.verification", "false", "ca_file"),
            ("ssl.endpoint.identification.algorithm", "none", "ca_file"),
            ("bootstrap.servers", "a:9092", "brokers"),
            ("sasl.password", "hunter2", "set password on the sink"),
            ("message.timeout.ms", "0", "timeout"),
            ("delivery.timeout.ms", "0", "timeout"),
            ("allow.auto.create.topics", "true", "create_topics"),
            ("test.mock.num.brokers", "3", "mock broker"),
            ("transactional.id", "a", "set transactions on the sink"),
            ("plugin.library.paths", "/tmp/x.so", "external code"),
            ("ssl.engine.location", "/tmp/x.so", "external code"),
            ("ssl.engine.id", "x", "external code"),
            ("ssl.providers", "default,legacy", "external code"),
            ("enable.gapless.guarantee", "true", "whole producer"),
            ("linger.ms", "9000", "half of the sink's timeout"),
            ("linger", "5", "not a librdkafka setting"),
            ("batch.size", "many", "not a librdkafka setting, or its value is invalid"),
        ] {
            let error = refusal(name, value).unwrap_or_else(|| panic!("{name} = {value}"));
            assert!(error.starts_with(&format!("librdkafka: {name} ")), "{error}");
            assert!(error.contains(reason) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn what_is_safe_is_taken() {
        for (name, value) in [
            ("enable.idempotence", "true"),
            ("acks", "all"),
            ("acks", "-1"),
            ("max.in.flight", "1"),
            ("retries", "10"),
            ("retry.backoff.ms", "500"),
            ("partitioner", "consistent_random"),
            ("compression.type", "zstd"),
            ("compression.type", "lz4"),
            ("compression.type", "gzip"),
            ("linger.ms", "20"),
            ("batch.size", "100000"),
            ("client.id", "orders"),
            ("ssl.key.password", "hunter2"),
        ] {
            assert_eq!(refusal(name, value), None, "{name} = {value}");
        }
    }
}
