//! NATS JetStream: a stream that drops repetitions by their ids.
//!
//! Invariant: the stream's duplicate window is longer than any schedule.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use async_nats::jetstream::{self, stream};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;
use postrider_servers::fixtures::nats::{self as fixture, STREAM};
use postrider_servers::fixtures::{Message, block_on, block_on_within};
use postrider_servers::nats::{Nats, Version};

use super::kind::{SinkKind, Start};
use crate::broker::server::{AcceptMode, BrokerProfile, PATIENCE, Server};
use crate::schedule::SinkProfile;

/// `--sink nats`.
pub const KIND: SinkKind = SinkKind {
    profile: SinkProfile::new("nats"),
    about: "Messages in a stream of NATS JetStream",
    start: Start::Broker(|_, _| Ok(Box::new(Stream::start()?))),
};

const SUBJECTS: &str = "events.>";
/// What the stream takes while it is to take nothing that relays send.
const OTHER_SUBJECTS: &str = "elsewhere.>";
/// Longer than any schedule.
const FOR_EVER: Duration = Duration::from_secs(3_600);
/// The largest message that the stream takes while it refuses: about one event in a hundred is
/// larger.
const SMALL_BYTES: i32 = 40_000;
/// What an account that is nearly full still takes.
const ROOM_BYTES: i64 = 30_000;
/// What the proxy waits before each piece while the broker is slow.
const SLOW: Duration = Duration::from_millis(100);

/// A running server with its stream.
struct Stream {
    server: Nats,
}

impl Stream {
    fn start() -> Result<Self> {
        let server = Nats::start(Version::New, &format_account(-1)).context("start NATS")?;
        let stream = Self { server };
        let config = build_config(SUBJECTS, -1);
        stream
            .ask(async |context| context.create_stream(config).await.context("make the stream"))?;
        Ok(stream)
    }

    fn ask<T>(&self, work: impl AsyncFnOnce(jetstream::Context) -> Result<T>) -> Result<T> {
        block_on_within(PATIENCE, async { work(fixture::connect(&self.server.url()).await?).await })
    }
}

impl Server for Stream {
    fn address(&self) -> SocketAddr {
        self.server.address()
    }

    fn profile(&self) -> BrokerProfile {
        // Nothing is unconfirmed where repetitions are dropped.
        BrokerProfile { drops_repetitions: true, under_way: 0, slow: SLOW }
    }

    fn format_settings(&self, port: u16) -> String {
        format!(
            "kind = \"nats\"\nservers = [\"nats://127.0.0.1:{port}\"]\n\
             subject = \"events.{{topic}}\"\nstream = \"{STREAM}\"\n"
        )
    }

    fn fast_settings(&self) -> &'static str {
        "timeout = \"1500ms\"\nconnect_timeout = \"1500ms\"\n"
    }

    fn stop(&mut self) -> Result<()> {
        Ok(self.server.stop()?)
    }

    fn kill(&mut self) -> Result<()> {
        Ok(self.server.kill()?)
    }

    fn start_again(&mut self) -> Result<()> {
        Ok(self.server.start_again()?)
    }

    fn take(&mut self, what: AcceptMode) -> Result<()> {
        let config = match what {
            AcceptMode::All => build_config(SUBJECTS, -1),
            AcceptMode::Small => build_config(SUBJECTS, SMALL_BYTES),
            AcceptMode::Nothing => build_config(OTHER_SUBJECTS, -1),
        };
        self.ask(async |context| context.update_stream(config).await.context("change the stream"))?;
        Ok(())
    }

    /// Leaves room for some small events, so that they could pass a large one that is refused.
    fn limit(&mut self, is_limited: bool) -> Result<()> {
        let used = self.ask(async |context| Ok(context.query_account().await?.storage))?;
        let bytes = if is_limited { i64::try_from(used)? + ROOM_BYTES } else { -1 };
        self.server.configure(&format_account(bytes))?;
        Ok(self.server.reload()?)
    }

    fn count(&mut self) -> Result<u64> {
        self.ask(async |context| Ok(fixture::count_messages(&context, STREAM).await?))
    }

    /// Each message has a time limit of its own, so a long stream may take longer than `PATIENCE`.
    fn read_stored(&mut self) -> Result<Vec<Result<ReceivedMessage>>> {
        let context = self.ask(async |context| Ok(context))?;
        Ok(to_received(block_on(fixture::read_stream(&context, STREAM))?))
    }
}

/// Returns the settings of the only account, which may store so many bytes; -1 for any number.
fn format_account(bytes: i64) -> String {
    format!(
        "no_auth_user: a\naccounts {{ A {{ jetstream {{ max_file: {bytes} }}, \
         users: [{{ user: a, password: a }}] }} }}"
    )
}

/// The stream's settings, with the largest message that it takes; -1 for any.
fn build_config(subjects: &str, max_message_size: i32) -> stream::Config {
    stream::Config {
        subjects: vec![subjects.to_owned()],
        duplicate_window: FOR_EVER,
        max_message_size,
        ..fixture::catch_all_stream()
    }
}

/// Converts what any broker's fixture has read into what the oracle judges.
pub(super) fn to_received(
    stored: impl IntoIterator<Item = postrider_servers::Result<Message>>,
) -> Vec<Result<ReceivedMessage>> {
    let convert = |stored: postrider_servers::Result<Message>| {
        let Message { id, key, topic, event_type, content_type, headers, payload } = stored?;
        let id = EventId::from_uuid(id);
        Ok(ReceivedMessage { id, key, topic, event_type, content_type, headers, payload })
    };
    stored.into_iter().map(convert).collect()
}
