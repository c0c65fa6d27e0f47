//! The brokers, as all sides see them.
//!
//! Invariant: a stream of NATS is kept in files, and a topic has four partitions; each is there
//! before anybody sends, and each message counts by the id of its event.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use async_trait::async_trait;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinSet;

/// Longest wait for a broker's answer.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// Bytes of a written id.
const ID_BYTES: usize = 36;

/// Takes an event's id, and when a subscriber got it.
pub(super) type Arrivals = UnboundedSender<(String, Instant)>;

/// A broker, or a webhook's receiver.
#[async_trait]
pub(crate) trait Destination: Send + Sync {
    /// Returns `KIND://HOST:PORT/NAME`.
    fn url(&self, name: &str) -> String;

    /// Returns the certificate authority that a sender must trust.
    fn ca_file(&self) -> Option<PathBuf> {
        None
    }

    /// Makes an empty stream or topic.
    async fn make(&self, name: &str) -> Result<()>;

    /// Counts the messages in the destination.
    async fn count_messages(&self, name: &str) -> Result<u64>;

    /// Returns a number that grows with each message, and is cheap to ask for.
    async fn measure_progress(&self, name: &str) -> Result<u64> {
        self.count_messages(name).await
    }

    /// Returns how long that number must stand still at the end, if it can exceed the messages.
    fn settling_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Reads the event ids of these messages.
    async fn read_ids(&self, name: &str, messages: u64) -> Result<Vec<String>>;

    /// Subscribes, until `arrivals` is closed and the task is shut down.
    async fn listen(&self, name: &str, arrivals: Arrivals) -> Result<JoinSet<Result<()>>>;

    async fn remove(&self, name: &str) -> Result<()>;
}

/// Splits a place's URL into kind, address and name.
pub(crate) fn split_url(url: &str) -> Result<(&str, &str, &str)> {
    let parts = url.split_once("://").and_then(|(kind, rest)| {
        let (address, name) = rest.split_once('/')?;
        Some((kind, address, name))
    });
    parts.with_context(|| format!("{url} does not have the form KIND://HOST:PORT/NAME"))
}

/// Returns an event's id. Postrider and Debezium send it in a header, mq-bridge in the row.
pub(super) fn extract_id(header: Option<&str>, payload: &[u8]) -> Result<String> {
    if let Some(header) = header.filter(|text| text.len() == ID_BYTES) {
        return Ok(header.to_owned());
    }
    let text = str::from_utf8(payload).context("a message is no text")?;
    let after = text.find("\"id\"").map(|at| &text[at + 4..]);
    let begun = after.map(|rest| rest.trim_start_matches([':', ' ', '"']));
    let id = begun.and_then(|rest| rest.get(..ID_BYTES));
    Ok(id.with_context(|| format!("a message has no id: {text}"))?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_found_on_either_side() {
        let one = "0196f7a2-1c1e-7abc-8def-0123456789ab";
        assert_eq!(extract_id(Some(one), b"{}").expect("a header"), one);
        for text in [format!("{{\"id\":\"{one}\"}}"), format!("{{\"n\": 1, \"id\": \"{one}\"}}")] {
            assert_eq!(extract_id(None, text.as_bytes()).expect("a row"), one);
        }
        assert!(extract_id(None, b"{\"id\":\"7\"}").is_err());
    }
}
