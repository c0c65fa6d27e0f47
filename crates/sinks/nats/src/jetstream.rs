//! The parts of JetStream's JSON answers that the sink reads, named as in NATS's API reference.
//!
//! Invariant: unknown fields and values are accepted, because newer servers add them.

use std::fmt;

use postrider_core::Evidence;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::error::STREAM_NOT_MATCH;

/// Why JetStream refused a request.
#[derive(Debug, Deserialize)]
pub(crate) struct ApiError {
    /// A status as in HTTP: from 500 on, the server is at fault.
    #[serde(rename = "code")]
    pub(crate) status: u64,
    /// The number in the server's list of errors.
    #[serde(default, rename = "err_code")]
    pub(crate) code: u64,
    description: Option<String>,
}

impl ApiError {
    /// Returns the error for an acknowledgement from the wrong stream: the one that the server
    /// would have sent for `Nats-Expected-Stream`.
    pub(crate) fn from_other_stream() -> Self {
        let description = Some("expected stream does not match".to_owned());
        Self { status: 400, code: STREAM_NOT_MATCH, description }
    }

    pub(crate) fn to_evidence(&self) -> Evidence {
        let status = if self.code == 0 { self.status } else { self.code };
        Evidence::new(status, self.description.as_deref().unwrap_or_default())
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let description = self.description.as_deref().unwrap_or("unknown");
        write!(f, "{description} (code {}, error code {})", self.status, self.code)
    }
}

/// The answer to `STREAM.INFO`.
#[derive(Deserialize)]
pub(crate) struct StreamInfo {
    pub(crate) config: StreamConfig,
    pub(crate) state: StreamState,
    pub(crate) cluster: Option<Cluster>,
}

#[derive(Deserialize)]
pub(crate) struct Cluster {
    /// The cluster's name. It is missing for a server that is in no cluster.
    pub(crate) name: Option<String>,
    /// The stream's servers other than its leader.
    #[serde(default)]
    pub(crate) replicas: Vec<Replica>,
    /// The leader's name; empty during an election.
    #[serde(default)]
    pub(crate) leader: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Replica {
    pub(crate) name: String,
}

#[derive(Deserialize)]
pub(crate) struct StreamState {
    pub(crate) consumer_count: usize,
}

/// A stream's settings. A limit of 0 or less is no limit.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    pub(crate) name: String,
    pub(crate) subjects: Vec<String>,
    /// Present if the stream publishes a copy of what it stores.
    pub(crate) republish: Option<IgnoredAny>,
    /// Present if the stream changes the subjects of what it stores.
    pub(crate) subject_transform: Option<IgnoredAny>,
    /// The retention policy: `limits`, `interest` or `workqueue`.
    pub(crate) retention: String,
    /// Where the stream keeps its messages: `file` or `memory`.
    pub(crate) storage: String,
    /// `default`, or `async` to acknowledge before storing. It is empty before NATS 2.12.
    pub(crate) persist_mode: String,
    /// Which messages a full stream drops: `old` or `new`.
    pub(crate) discard: String,
    pub(crate) discard_new_per_subject: bool,
    pub(crate) max_msgs: i64,
    pub(crate) max_msgs_per_subject: i64,
    pub(crate) max_bytes: i64,
    /// The largest message that the stream accepts, in bytes.
    pub(crate) max_msg_size: i32,
    #[serde(rename = "duplicate_window")]
    pub(crate) duplicate_window_ns: u64,
    pub(crate) no_ack: bool,
    pub(crate) num_replicas: u32,
    pub(crate) allow_atomic: bool,
    pub(crate) metadata: StreamMetadata,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamMetadata {
    /// The API level of the stream's leader; empty before NATS 2.11.
    #[serde(rename = "_nats.level")]
    pub(crate) api_level: String,
    /// The version of the stream's leader; empty before NATS 2.11.
    #[serde(rename = "_nats.ver")]
    pub(crate) server_version: String,
}

/// The answer to `CONSUMER.LIST`.
#[derive(Deserialize)]
pub(crate) struct ConsumerList {
    pub(crate) consumers: Option<Vec<ConsumerInfo>>,
    /// The consumers that did not answer in time.
    pub(crate) missing: Option<Vec<IgnoredAny>>,
}

#[derive(Deserialize)]
pub(crate) struct ConsumerInfo {
    pub(crate) config: ConsumerConfig,
}

/// A consumer's settings. Without a filter, it gets every message.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerConfig {
    pub(crate) durable_name: String,
    /// The nanoseconds without a receiver after which the server deletes the consumer, or 0.
    pub(crate) inactive_threshold: i64,
    pub(crate) filter_subject: String,
    pub(crate) filter_subjects: Vec<String>,
}
