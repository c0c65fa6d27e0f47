//! The stream of NATS JetStream that the relay fills, and the task that reads it in its order.
//!
//! Invariant: the stream forgets ids before a killed relay's lease ends, so every replay is seen.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use async_nats::jetstream::{self, consumer, stream};
use futures_util::StreamExt;
use postrider_servers::nats::{Nats, Version};
use tokio::task::JoinSet;

use super::history::History;
use super::plan::PATIENCE;
use super::replica::{Event, Replica};

/// The table whose truncates show how far the relay is.
pub(super) const FENCE: &str = "public.fence";
const STREAM: &str = "CHANGES";
/// The least that NATS accepts.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(100);
/// A reader asks for 500 messages at once, and the large transaction's have 128 KiB each.
const SETTINGS: &str = "max_pending: 256MB\nwrite_deadline: \"120s\"";
/// The stream is in memory, so what was read is removed after so many bytes.
const PURGE_BYTES: usize = 64 << 20;

/// What the reader has made of the stream so far.
#[derive(Default)]
pub(super) struct ReceivedState {
    pub replica: Replica,
    pub history: History,
    /// Truncates of the fence.
    pub fences: u64,
    /// All other messages.
    pub events: u64,
}

/// Shares [`ReceivedState`] between the reader, the writers and the schedule.
#[derive(Clone, Default)]
pub(super) struct SharedState(Arc<Mutex<ReceivedState>>);

impl SharedState {
    pub(super) fn lock(&self) -> MutexGuard<'_, ReceivedState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Stream {
    server: Nats,
    stream: stream::Stream,
    pub received: SharedState,
}

impl Stream {
    /// Starts the server, and the reader among `tasks`. The replica gets duplicates if asked.
    pub(super) async fn start(
        applies_duplicates: bool,
        tasks: &mut JoinSet<Result<()>>,
    ) -> Result<Self> {
        let server = Nats::start(Version::Old, SETTINGS).context("start NATS")?;
        let client = async_nats::connect(server.url()).await.context("connect to NATS")?;
        let config = stream::Config {
            name: STREAM.to_owned(),
            subjects: vec!["public.>".to_owned()],
            storage: stream::StorageType::Memory,
            duplicate_window: DUPLICATE_WINDOW,
            ..stream::Config::default()
        };
        let mut context = jetstream::new(client);
        context.set_timeout(PATIENCE);
        let stream = context.create_stream(config).await.context("make the stream")?;
        let received = SharedState::default();
        tasks.spawn(read(stream.clone(), received.clone(), applies_duplicates));
        Ok(Self { server, stream, received })
    }

    /// Returns the settings of a sink. A time-out would repeat events, so it is long.
    pub(super) fn format_settings(&self) -> String {
        let url = self.server.url();
        format!(
            "kind = 'nats'\nservers = ['{url}']\nstream = '{STREAM}'\ntimeout = '2m'\n\
             publish_timeout = '3m'\naccept = ['nats.storage']\n"
        )
    }

    /// Returns how many messages the stream has stored.
    pub(super) async fn count(&self) -> Result<u64> {
        Ok(self.stream.get_info().await.context("look at the stream")?.state.last_sequence)
    }
}

async fn read(stream: stream::Stream, shared: SharedState, applies_duplicates: bool) -> Result<()> {
    let consumer = stream.create_consumer(consumer::pull::OrderedConfig::default()).await?;
    let mut messages = consumer.messages().await.context("read the stream")?;
    let mut sequence = 0;
    let mut bytes = 0;
    while let Some(message) = messages.next().await {
        // The client resumes after an error, and the sequence shows that nothing was skipped.
        let Ok(message) = message else { continue };
        let info = message.info().map_err(|error| anyhow!(error))?;
        sequence += 1;
        ensure!(info.stream_sequence == sequence, "the reader skipped message {sequence}");
        let at_micros = info.published.unix_timestamp_nanos() / 1_000;
        take(&mut shared.lock(), &message, at_micros, applies_duplicates)
            .with_context(|| format!("read {:.500}", String::from_utf8_lossy(&message.payload)))?;
        bytes += message.payload.len();
        if bytes > PURGE_BYTES {
            stream.purge().sequence(sequence).await.context("purge the stream")?;
            bytes = 0;
        }
    }
    Ok(())
}

fn take(
    received: &mut ReceivedState,
    message: &async_nats::Message,
    at_micros: i128,
    applies_duplicates: bool,
) -> Result<()> {
    let event: Event = serde_json::from_slice(&message.payload)?;
    if event.table == FENCE && event.op == "truncate" {
        received.fences += 1;
        return Ok(());
    }
    received.events += 1;
    let id = message.headers.as_ref().and_then(|headers| headers.get("Nats-Msg-Id"));
    let id = id.context("a message has no id")?.as_str().parse()?;
    if received.history.record(id, at_micros, &event)? || applies_duplicates {
        received.replica.apply(event)?;
    }
    Ok(())
}
