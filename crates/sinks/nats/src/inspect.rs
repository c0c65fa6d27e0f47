//! Inspects a stream's settings, and warns of those that can lose or repeat events.
//!
//! Invariant: nothing here holds events back, even if the stream cannot be inspected.

use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Error, Notice, Result, RetryPolicy};
use serde::de::IgnoredAny;

use crate::codes;
use crate::connect::Connection;
use crate::error::{RequestError, api_error, no_jetstream_error};
use crate::jetstream::{StreamConfig, StreamInfo};

/// Fetches the configured stream, or the stream of a constant subject. If the subject varies by
/// event, it only checks that JetStream answers and returns `None`.
///
/// # Errors
/// Transient, with the remedy.
pub(crate) async fn fetch_stream_info(
    connection: &Connection,
    name: Option<&str>,
    subject: Option<&str>,
) -> Result<Option<StreamInfo>> {
    let hint = describe_domain(connection);
    let name = match (name, subject) {
        (Some(name), _) => name.to_owned(),
        (None, Some(subject)) => {
            let missing = || {
                Error::transient(format!("subject: no stream matches {subject}"))
                    .with_remedy(format!("create a stream for this subject{hint}"))
                    .with_code(codes::SINK_DESTINATION)
            };
            let found = connection.find_stream(subject).await;
            found.map_err(|cause| api_error(missing(), cause))?.ok_or_else(missing)?
        }
        (None, None) => return check_jetstream(connection).await.map(|()| None),
    };
    let info = connection.describe_stream(&name).await.map_err(|cause| {
        let error = Error::transient(format!("stream: {name} cannot be inspected{hint}"));
        api_error(error.with_remedy("does it exist?").with_code(codes::SINK_DESTINATION), cause)
    })?;
    Ok(Some(info))
}

/// Returns a phrase for error messages that names the JetStream domain that was asked. It is empty
/// if there are no domains.
fn describe_domain(connection: &Connection) -> String {
    match (&connection.domain, &connection.server_domain) {
        (Some(domain), _) => format!(" in the JetStream domain {domain}"),
        (None, Some(own)) => format!(" in the JetStream domain {own} (set `domain` for another)"),
        (None, None) => String::new(),
    }
}

/// Returns the warning for `unroutable = "park"` if the server has a JetStream domain and `domain`
/// is not set. The sink then looks for a stream only in the server's domain, and parks events whose
/// stream is in another domain that is unreachable.
pub(crate) fn warn_of_domain(connection: &Connection) -> Option<Notice> {
    let (None, Some(own)) = (&connection.domain, &connection.server_domain) else { return None };
    Some(
        codes::NATS_DOMAIN
            .notice(format!(
                "NATS: unroutable = \"park\" asks only the JetStream domain {own}, so an outage of \
                 another domain parks events"
            ))
            .with_remedy("set `domain` to that of the streams"),
    )
}

/// Checks that JetStream answers.
async fn check_jetstream(connection: &Connection) -> Result<()> {
    // The content of the answer differs between versions. Any answer shows that JetStream is on.
    let answer = match connection.call_api("INFO", Bytes::new()).await {
        Err(RequestError::Denied(_)) => connection.call_api("STREAM.NAMES", Bytes::new()).await,
        answer => answer,
    };
    match answer {
        Ok(IgnoredAny) => Ok(()),
        Err(RequestError::Refused(error)) => {
            Err(Error::transient(format!("JetStream refuses: {error}"))
                .with_code(codes::NATS_JETSTREAM))
        }
        Err(cause) => Err(api_error(no_jetstream_error(connection.domain.as_deref()), cause)),
    }
}

/// Refuses a stream with `no_ack`, which confirms nothing.
///
/// # Errors
/// Transient, with the remedy.
pub(crate) fn check_acks_enabled(config: &StreamConfig) -> Result<()> {
    if !config.no_ack {
        return Ok(());
    }
    let text = "has no_ack set, so events are never confirmed and are sent again forever";
    let error = Error::transient(format!("stream: {} {text}", config.name));
    Err(error.with_remedy("turn no_ack off").with_code(codes::NATS_NO_ACK))
}

/// Returns warnings about stream settings that can lose or repeat events.
pub(crate) fn advise_on_stream(
    config: &StreamConfig,
    consumers: usize,
    retry_time: Duration,
) -> Vec<Notice> {
    let mut advice = Vec::new();
    if config.retention == "interest" && consumers == 0 {
        advice.push(
            codes::NATS_RETENTION
                .notice(
                    "the stream has interest retention and no consumer, so it discards events \
                     after confirming them",
                )
                .with_remedy("create the consumers first, or set retention = limits"),
        );
    }
    let limits = [
        ("max_msgs", config.max_msgs),
        ("max_bytes", config.max_bytes),
        ("max_msgs_per_subject", config.max_msgs_per_subject),
    ];
    let drops = |name: &str| {
        config.discard != "new" || name == "max_msgs_per_subject" && !config.discard_new_per_subject
    };
    if let Some((name, limit)) = limits.iter().find(|(name, limit)| *limit > 0 && drops(name)) {
        let remedy = match *name {
            "max_msgs_per_subject" => "set discard = new and discard_new_per_subject = true",
            _ => "set discard = new",
        };
        advice.push(
            codes::NATS_DISCARD
                .notice(format!(
                    "{name} is {limit}: above this limit the stream drops events that nobody has \
                     read"
                ))
                .with_remedy(remedy),
        );
    }
    if config.storage == "memory" {
        let problem = "the stream uses memory storage, so confirmed events are lost when the \
                       server stops";
        advice.push(codes::NATS_STORAGE.notice(problem).with_remedy("use file storage"));
    }
    if config.persist_mode == "async" {
        let problem = "persist_mode is async: events are confirmed before they are stored, so a \
                       server crash can lose the latest ones";
        advice.push(codes::NATS_STORAGE.notice(problem).with_remedy("use the default mode"));
    }
    let window = Duration::from_nanos(config.duplicate_window_ns);
    if window < retry_time {
        advice.push(
            codes::NATS_DUPLICATE_WINDOW
                .notice(format!(
                    "duplicate_window is {} s, but retries of an event can take {} s, so an event \
                     may be stored twice",
                    window.as_secs(),
                    retry_time.as_secs()
                ))
                .with_remedy("make the window longer than the retries and the longest outage"),
        );
    }
    advice
}

/// Returns the longest time from an event's first attempt to the end of its last, without outages.
pub(crate) fn max_retry_duration(retry: &RetryPolicy, attempt: Duration) -> Duration {
    // After this many doublings, every wait has reached `max_delay`.
    const GROWING: u32 = 31;
    let waits = retry.max_attempts.saturating_sub(1);
    let growing = (0..waits.min(GROWING))
        .map(|n| retry.base_delay.saturating_mul(1 << n).min(retry.max_delay))
        .fold(Duration::ZERO, Duration::saturating_add);
    growing
        .saturating_add(retry.max_delay.saturating_mul(waits.saturating_sub(GROWING)))
        .saturating_add(attempt.saturating_mul(retry.max_attempts))
}

/// Returns all warnings about a stream, each prefixed with the stream's name.
pub(crate) fn list_warnings(info: &StreamInfo, retry_time: Duration) -> Vec<Notice> {
    let mut advice = advise_on_stream(&info.config, info.state.consumer_count, retry_time);
    let is_clustered = info.cluster.as_ref().is_some_and(|cluster| cluster.name.is_some());
    if is_clustered && info.config.num_replicas == 1 {
        advice.push(
            codes::NATS_REPLICAS
                .notice("num_replicas is 1, so one server holds all events")
                .with_remedy("set num_replicas 3"),
        );
    }
    let prefix = format!("NATS: stream {}: ", info.config.name);
    advice.into_iter().map(|notice| notice.prefixed(&prefix)).collect()
}

#[cfg(test)]
mod tests {
    use async_nats::jetstream::stream::{
        Config, DiscardPolicy, PersistenceMode, RetentionPolicy, StorageType,
    };

    use super::*;

    /// Converts through the JSON of NATS's own client, which checks our names of the fields.
    fn convert(config: &Config) -> StreamConfig {
        let json = serde_json::to_value(config).expect("it can be encoded");
        serde_json::from_value(json).expect("it can be decoded")
    }

    fn good_config() -> Config {
        Config {
            name: "EVENTS".into(),
            discard: DiscardPolicy::New,
            duplicate_window: Duration::from_secs(600),
            ..Config::default()
        }
    }

    #[test]
    fn what_may_be_lost_or_doubled_is_reported() {
        let advise = |config: Config, consumers| {
            advise_on_stream(&convert(&config), consumers, Duration::from_secs(170))
        };
        assert!(advise(good_config(), 0).is_empty());
        assert!(advise(Config { max_messages: 9, max_bytes: 9, ..good_config() }, 0).is_empty());
        let old = Config { discard: DiscardPolicy::Old, ..good_config() };
        assert!(advise(old.clone(), 0).is_empty(), "without a limit nothing is dropped");
        let interest = Config { retention: RetentionPolicy::Interest, ..good_config() };
        assert!(advise(interest.clone(), 1).is_empty());
        let per_subject = Config { max_messages_per_subject: 5, ..good_config() };
        let refuses = Config { discard_new_per_subject: true, ..per_subject.clone() };
        assert!(advise(refuses, 0).is_empty());
        let async_mode = Some(PersistenceMode::Async);
        let short = Duration::from_secs(120);
        for (config, parts) in [
            (interest, ["no consumer", "set retention = limits"]),
            (Config { max_messages: 9, ..old.clone() }, ["max_msgs is 9", "set discard = new"]),
            (Config { max_bytes: 9, ..old }, ["max_bytes is 9", "set discard = new"]),
            (per_subject, ["max_msgs_per_subject is 5", "discard_new_per_subject"]),
            (Config { storage: StorageType::Memory, ..good_config() }, ["memory", "file storage"]),
            (Config { persist_mode: async_mode, ..good_config() }, ["async", "use the default"]),
            (Config { duplicate_window: short, ..good_config() }, ["120 s", "170 s"]),
        ] {
            let found = advise(config, 0);
            assert!(found.len() == 1, "{parts:?}: {found:?}");
            assert!(parts.iter().all(|part| found[0].contains(part)), "{found:?}");
        }
        assert!(check_acks_enabled(&convert(&good_config())).is_ok());
        let silent = check_acks_enabled(&convert(&Config { no_ack: true, ..good_config() }))
            .expect_err("refused");
        assert!(silent.chain().contains("no_ack"));
    }

    #[test]
    fn retries_take_as_long_as_their_waits_and_attempts() {
        let secs = Duration::from_secs;
        let retry = |base, max, attempts| {
            RetryPolicy::default()
                .base_delay(secs(base))
                .max_delay(secs(max))
                .max_attempts(attempts)
        };
        assert_eq!(max_retry_duration(&retry(1, 5, 5), secs(2)), secs(1 + 2 + 4 + 5 + 5 * 2));
        assert_eq!(max_retry_duration(&retry(1, 5, 1), secs(2)), secs(2));
        assert_eq!(max_retry_duration(&retry(5, 5, 100), secs(0)), secs(99 * 5));
        max_retry_duration(&retry(u64::MAX, u64::MAX, u32::MAX), secs(u64::MAX));
    }
}
