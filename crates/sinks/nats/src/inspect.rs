//! Inspects JetStream and its streams for the start check and the doctor.

use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Error, Notice, Result, RetryPolicy};
use serde::de::IgnoredAny;

use crate::codes;
use crate::config::is_stream_name;
use crate::connect::Connection;
use crate::durability::{Durability, fetch_interest, name_stream};
use crate::error::{RequestError, add_cause, no_jetstream_error};
use crate::jetstream::{StreamConfig, StreamInfo};

/// Fetches the configured stream, or the stream of a constant subject. If the subject varies by
/// event, it only checks that JetStream answers and returns `None`.
///
/// # Errors
/// Transient, with the remedy. [`note_denial`] turns a missing right into a note.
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
            found.map_err(|cause| search_error(missing(), cause))?.ok_or_else(missing)?
        }
        (None, None) => return check_jetstream(connection).await.map(|()| None),
    };
    let info = connection.describe_stream(&name).await.map_err(|cause| {
        let error = Error::transient(format!("stream: {name} cannot be inspected{hint}"));
        let error = error.with_remedy("does it exist?").with_code(codes::SINK_DESTINATION);
        info_error(error, &name, cause)
    })?;
    Ok(Some(info))
}

/// Turns the error for a request that the login may not make into a note, because the sink then
/// sends without that check.
pub(crate) fn note_denial(result: Result<Vec<Notice>>) -> Result<Vec<Notice>> {
    match result {
        Err(error) if error.code() == Some(codes::NATS_UNCHECKED) => Ok(vec![error.to_notice()]),
        result => result,
    }
}

fn denial_error(action: &str, remedy: &str) -> Error {
    let text = format!("this login may not {action}, so events are sent unchecked");
    Error::transient(text).with_remedy(remedy).with_code(codes::NATS_UNCHECKED)
}

/// Returns the error for a failed search for streams: `usual`, unless the login may not search.
fn search_error(usual: Error, cause: RequestError) -> Error {
    let RequestError::Denied(_) = cause else { return add_cause(usual, cause) };
    denial_error("find the stream", "set `stream`, or allow publishing to $JS.API.STREAM.NAMES")
}

/// Like [`search_error`], for the inspection of a stream.
fn info_error(usual: Error, name: &str, cause: RequestError) -> Error {
    let RequestError::Denied(_) = cause else { return add_cause(usual, cause) };
    let remedy = format!("allow publishing to $JS.API.STREAM.INFO.{name}");
    denial_error(&format!("inspect the stream {name}"), &remedy)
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
        Err(cause) => Err(search_error(no_jetstream_error(connection.domain.as_deref()), cause)),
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

/// Returns the findings about a stream for events whose subjects match `filter`.
pub(crate) async fn examine_stream(
    connection: &Connection,
    info: &StreamInfo,
    filter: &str,
) -> Result<Vec<Notice>> {
    let mut stream = Durability::new(info);
    if !is_stream_name(&stream.name) {
        return Err(Error::transient("inspect a stream").with_source(RequestError::Malformed));
    }
    let mut denial = None;
    match fetch_interest(connection, &stream.name, info).await {
        Ok(interest) => stream.interest = interest,
        Err(RequestError::Denied(_)) => {
            let remedy = format!("allow publishing to $JS.API.CONSUMER.LIST.{}", stream.name);
            denial = Some(denial_error("list the stream's consumers", &remedy).to_notice());
        }
        Err(cause) => {
            return Err(Error::transient("list the stream's consumers").with_source(cause));
        }
    }
    Ok(stream.advise(filter).into_iter().chain(denial).collect())
}

/// Returns the streams that take subjects of `filter`. See [`note_denial`] for a missing right.
pub(crate) async fn search_streams(connection: &Connection, filter: &str) -> Result<Vec<String>> {
    let names = connection.list_streams(filter).await;
    names.map_err(|cause| search_error(Error::transient("list streams"), cause))
}

/// Like [`examine_stream`], but finds nothing if the stream is missing, and returns a note if the
/// login may not ask.
pub(crate) async fn examine_if_visible(
    connection: &Connection,
    name: &str,
    filter: &str,
) -> Result<Vec<Notice>> {
    match connection.describe_stream(name).await {
        Ok(info) => examine_stream(connection, &info, filter).await,
        Err(cause) if cause.is_absence() => Ok(Vec::new()),
        Err(cause) => {
            let usual = Error::transient(format!("inspect the stream {name}"));
            note_denial(Err(info_error(usual, name, cause)))
        }
    }
}

/// Returns a warning if a stream forgets an event's id before the relay's last retry.
pub(crate) fn advise_on_window(config: &StreamConfig, retry_time: Duration) -> Option<Notice> {
    let window = Duration::from_nanos(config.duplicate_window_ns);
    if window >= retry_time {
        return None;
    }
    let notice = codes::NATS_DUPLICATE_WINDOW.notice(format!(
        "duplicate_window is {} s, but retries of an event can take {} s, so an event may be \
         stored twice",
        window.as_secs(),
        retry_time.as_secs()
    ));
    let remedy = "make the window longer than the retries and the longest outage";
    Some(name_stream(notice.with_remedy(remedy), &config.name))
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

#[cfg(test)]
mod tests {
    use async_nats::jetstream::stream::Config;

    use super::*;

    /// Converts through the JSON of NATS's own client, which checks our names of the fields.
    fn convert(config: &Config) -> StreamConfig {
        let json = serde_json::to_value(config).expect("it can be encoded");
        serde_json::from_value(json).expect("it can be decoded")
    }

    #[test]
    fn what_may_be_doubled_is_reported() {
        let advise = |seconds| {
            let duplicate_window = Duration::from_secs(seconds);
            let config = Config { duplicate_window, ..Config::default() };
            advise_on_window(&convert(&config), Duration::from_secs(170))
        };
        assert_eq!(advise(600), None);
        let found = advise(120).expect("too short");
        assert!(found.contains("120 s") && found.contains("170 s"), "{found}");
        assert!(check_acks_enabled(&convert(&Config::default())).is_ok());
        let silent = convert(&Config { no_ack: true, ..Config::default() });
        assert!(check_acks_enabled(&silent).expect_err("refused").chain().contains("no_ack"));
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
