//! The sink, which groups events into batches by destination and size.
//!
//! Invariant: a `publish` call sends at most one event of a key, because each message of a batch
//! can fail separately, and a later event would then overtake it.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use postrider_core::safety::refuse_unsafe;
use postrider_core::{
    Capabilities, Chain, Code, Error, Level, Notice, Outcome, Publish, Record, Result, Sink,
};
use postrider_settings::{Settings, SinkContext, SinkSettings};
use postrider_transport::Reloading;
use postrider_transport::outcomes::{Settled, sort_outcomes};
use tokio::sync::Semaphore;
use tracing::instrument::WithSubscriber;

use crate::codes;
use crate::config::{AwsConfig, SnsConfig, SqsConfig};
use crate::encode::{Entry, EntryEncoder, build_composer};
use crate::error::{Cause, Failure};
use crate::login::Login;
use crate::safety::Looks;
use crate::target::Target;

/// AWS's limit on the messages in one batch.
const MAX_BATCH_ENTRIES: usize = 10;
/// The batch size that SNS and older queues accept. A larger message is sent alone.
const MAX_BATCH_BYTES: usize = 256 << 10;
const MAX_SQS_MESSAGE_BYTES: usize = 1 << 20;
/// Room for the attributes of a usual event.
const ATTRIBUTE_BYTES: usize = 512;
/// The deduplication interval of FIFO queues and topics. It can't be configured.
const DEDUP_WINDOW: Duration = Duration::from_secs(300);

/// Sends events to Amazon SQS or SNS. Its connections run on a thread of its own.
///
/// # Ordering
/// A FIFO queue or topic keeps each key's order. A standard one does not, so the sink waits unless
/// `accept` has `aws.fifo`.
/// # Cancellation
/// After a dropped `publish`, the events are sent again with the same deduplication ids.
pub struct AwsSink {
    pub(crate) target: Target,
    pub(crate) login: Arc<Reloading<Login>>,
    pub(crate) encoder: EntryEncoder,
    max_message_bytes: usize,
    pub(crate) config: AwsConfig,
    pub(crate) looks: Looks,
    /// Each request needs one permit. Closing the sink closes the semaphore.
    permits: Semaphore,
}

/// The messages of one request, each with its record's index.
struct Batch {
    to: String,
    entries: Vec<(usize, Entry)>,
    bytes: usize,
}

impl AwsSink {
    /// Creates a sink for SQS, without connecting or looking for credentials.
    ///
    /// # Errors
    /// `Permanent` for impossible settings. `Transient` if the thread cannot start.
    pub fn for_queue(config: &SqsConfig) -> Result<Self> {
        config.check_ranges()?;
        Self::new(Target::parse_queue(config)?, &config.aws, MAX_SQS_MESSAGE_BYTES)
    }

    /// Creates a sink for SNS, without connecting or looking for credentials.
    ///
    /// # Errors
    /// As [`for_queue`](Self::for_queue).
    pub fn for_topic(config: &SnsConfig) -> Result<Self> {
        config.check_ranges()?;
        Self::new(Target::parse_topic(config)?, &config.aws, config.max_message_size)
    }

    fn new(target: Target, config: &AwsConfig, max_message_bytes: usize) -> Result<Self> {
        Ok(Self {
            encoder: EntryEncoder {
                composer: build_composer(config)?,
                // Existing consumers cannot unpack attributes, so the templated ones come first.
                first_attributes: Vec::from_iter(
                    config.first_attributes.iter().chain(config.message.headers.keys()).cloned(),
                ),
                is_fifo: target.is_fifo(),
                is_fair: config.fair_queue,
                id_suffix: String::new(),
            },
            login: Arc::new(Reloading::new((config.clone(), target.clone()), &config.tls)?),
            target,
            max_message_bytes,
            config: config.clone(),
            looks: Looks::default(),
            permits: Semaphore::new(config.concurrency),
        })
    }

    /// Encodes a record, and puts it into the first batch that has room.
    fn add_to_batch(&self, batches: &mut Vec<Batch>, index: usize, record: &Record) -> Result<()> {
        let to = self.target.render_address(&record.event)?;
        let entry = self.encoder.encode(record)?;
        let bytes = entry.count_bytes();
        let needed = bytes.max(record.event.payload().len() + ATTRIBUTE_BYTES);
        let limit = self.max_message_bytes;
        if needed > limit {
            let text = format!(
                "the encoded message needs {needed} bytes with its attributes, but the limit is \
                 {limit}"
            );
            return Err(Error::permanent(text).with_code(codes::AWS_SIZE));
        }
        let open = batches.iter_mut().find(|batch| {
            let has_room = batch.bytes + bytes <= MAX_BATCH_BYTES.min(limit);
            has_room && batch.entries.len() < MAX_BATCH_ENTRIES && batch.to == to
        });
        match open {
            Some(batch) => {
                batch.entries.push((index, entry));
                batch.bytes += bytes;
            }
            None => batches.push(Batch { to, entries: vec![(index, entry)], bytes }),
        }
        Ok(())
    }

    /// Runs one request of `login`'s client, within the `concurrency` limit and with valid
    /// credentials.
    pub(crate) async fn run_request<T>(
        &self,
        login: &Login,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let closed = |_| Failure::Unanswered(Error::transient("the sink is closed"));
        let _permit = self.permits.acquire().await.map_err(closed)?;
        // Turn off the SDK's logging, because its log lines hold whole requests.
        let request = request.with_subscriber(tracing::Dispatch::none());
        let Some(chain) = &login.chain else { return request.await };
        let token =
            chain.token_within(self.config.connect_timeout).await.map_err(Failure::Unanswered)?;
        request.await.inspect_err(|failure| {
            if failure.cause() == Cause::Credentials {
                chain.reject(&token);
            }
        })
    }

    async fn send(&self, to: &str, entries: &[(usize, Entry)]) -> Result<Vec<Settled>, Failure> {
        let login = self.login.get_recent();
        let mut results = self.run_request(&login, login.client.send(to, entries)).await?;
        let settle = |(index, _): &(usize, Entry)| {
            let result = results.remove(&index.to_string());
            match result.unwrap_or_else(|| Err(Failure::from_incomplete_answer())) {
                Ok(()) => (*index, Outcome::Confirmed),
                Err(failure) => (*index, Outcome::Failed(self.convert(failure, to))),
            }
        };
        Ok(entries.iter().map(settle).collect())
    }

    /// Sends a batch. For some faults of one message, AWS refuses the whole request and does not
    /// name the message. Each message is then sent alone, so that only the faulty one fails.
    async fn deliver(&self, Batch { to, entries, .. }: &Batch) -> Vec<Settled> {
        let fail =
            |entries: &[(usize, Entry)], failure| fail_all(entries, &self.convert(failure, to));
        if let Err(error) = self.require_safe(to).await {
            return fail_all(entries, &error);
        }
        let failure = match self.send(to, entries).await {
            Ok(settled) => return settled,
            Err(failure) => failure,
        };
        let may_be_one = matches!(failure.cause(), Cause::Size | Cause::Content | Cause::Request);
        if !may_be_one || entries.len() == 1 {
            return fail(entries, failure);
        }
        let results = join_all(entries.chunks(1).map(|one| self.send(to, one))).await;
        let each = results.into_iter().zip(entries.chunks(1));
        each.flat_map(|(result, one)| result.unwrap_or_else(|failure| fail(one, failure))).collect()
    }

    pub(crate) fn convert(&self, failure: Failure, to: &str) -> Error {
        // Each queue and topic has its own quota, so throttling affects the whole sink only if the
        // destination is constant.
        let is_shared = failure.cause() == Cause::Throttling && !self.target.is_varying();
        failure.into_error(self.target.service, to, self.config.unroutable).over_quota(is_shared)
    }
}

fn fail_all(entries: &[(usize, Entry)], error: &Error) -> Vec<Settled> {
    entries.iter().map(|(index, _)| (*index, Outcome::Failed(error.clone()))).collect()
}

#[async_trait]
impl Sink for AwsSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_event_bytes: Some(self.max_message_bytes - ATTRIBUTE_BYTES),
            max_batch_records: MAX_BATCH_ENTRIES,
            max_batch_bytes: MAX_BATCH_BYTES,
            max_in_flight: self.config.concurrency,
            chain: Chain::One,
            dedup_window: self.target.is_fifo().then_some(DEDUP_WINDOW),
        }
    }

    fn size_code(&self) -> Option<&'static Code> {
        Some(codes::AWS_SIZE)
    }

    async fn publish(&self, call: Publish<'_>) -> Vec<Outcome> {
        let mut settled = Vec::with_capacity(call.records().len());
        let mut batches = Vec::new();
        let mut keys = HashSet::new();
        for (index, record) in call.records().iter().enumerate() {
            if !keys.insert(record.event.key()) {
                settled.push((index, Outcome::HeldBack));
            } else if let Err(error) = self.add_to_batch(&mut batches, index, record) {
                settled.push((index, Outcome::Failed(error)));
            }
        }
        let delivered = join_all(batches.iter().map(|batch| self.deliver(batch))).await;
        settled.extend(delivered.into_iter().flatten());
        sort_outcomes(settled)
    }

    async fn check(&self) -> Result<()> {
        for notice in refuse_unsafe(self.examine().await?, &self.config.accept)? {
            if notice.code.is_some_and(|code| code.level != Level::Note) {
                tracing::warn!(event = "aws_weak_setting", code = notice.code_id(), "{notice}");
            }
        }
        Ok(())
    }

    async fn examine(&self) -> Result<Vec<Notice>> {
        let to = self.target.format_checked_address()?;
        let is_varying = self.target.is_varying();
        let found = match self.examine_subscriptions(&to).await {
            // No event goes to the name that stands in for a varying one.
            Ok(found) => found.filter(|_| !is_varying),
            Err(failure) => match failure.cause() {
                Cause::Missing | Cause::Rights if is_varying => None,
                // A role that may send but not read attributes is enough, so this is only a note.
                Cause::Rights => {
                    let name = &self.target.written_name;
                    Some(self.advise(codes::AWS_READ_RIGHT, name, "hides its attributes"))
                }
                _ => return Err(self.convert(failure, &to)),
            },
        };
        Ok(self.examine_order().into_iter().chain(found).collect())
    }

    async fn close(&self) -> Result<()> {
        self.permits.close();
        Ok(())
    }
}

impl fmt::Debug for AwsSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AwsSink({} in {})", self.target.service.name, self.target.region)
    }
}

impl SinkSettings for SqsConfig {
    fn build(self, _: SinkContext) -> Result<Arc<dyn Sink>> {
        Ok(Arc::new(AwsSink::for_queue(&self)?))
    }
}

impl SinkSettings for SnsConfig {
    fn build(self, _: SinkContext) -> Result<Arc<dyn Sink>> {
        Ok(Arc::new(AwsSink::for_topic(&self)?))
    }
}
