//! Authenticates readers by their tokens, and limits each reader's rate, requests and memory.
//!
//! Invariant: every limit belongs to one reader, so that no reader can use up another's.
//!
//! # Metrics
//!
//! - `postrider_serve_open_requests{reader}`: requests that are open, including streams

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::{HeaderMap, header};
use postrider_core::ConsumerName;
use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::config::{ReaderConfig, ServeConfig};
use crate::filter::Scope;
use crate::problem::{ApiResult, BAD_TOKEN, NO_TOKEN, RATE_LIMIT, REQUEST_LIMIT, SLOW_READERS};

/// The reader name for requests without a token. It can't clash with a configured name, which has
/// no parentheses.
const ANONYMOUS: &str = "(anonymous)";
/// The most bytes of one reader's answers that wait to be sent (32 MiB).
pub(crate) const BUDGET_BYTES: usize = 32 << 20;
/// How long a request waits for room in its reader's memory budget.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(10);
/// The most reads of the database that one reader starts at a time.
const MAX_READS: usize = 8;
/// The burst that the rate limit allows: a reader may send this much time's worth of requests at
/// once.
const BURST: Duration = Duration::from_secs(1);

/// The client behind one token, or all clients without a token.
pub(crate) struct Reader {
    pub(crate) labels: Vec<metrics::Label>,
    pub(crate) scope: Scope,
    pub(crate) consumer: Option<ConsumerName>,
    /// The time between two requests at the maximum rate. Each request adds it to `used_until`.
    request_cost: Duration,
    /// The rate limiter's state (generic cell rate algorithm). A request is refused while this time
    /// is more than [`BURST`] ahead.
    used_until: Mutex<Instant>,
    /// Limits the reader's concurrent reads of the database.
    pub(crate) reads: Semaphore,
    requests: Arc<Semaphore>,
    budget: Arc<Semaphore>,
}

/// Counts as an open request of its reader until it is dropped.
pub(crate) struct OpenRequest {
    gauge: metrics::Gauge,
    _permit: OwnedSemaphorePermit,
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.gauge.decrement(1);
    }
}

impl Reader {
    fn new(serve: &ServeConfig, config: Option<&ReaderConfig>) -> Arc<Self> {
        let rate = config.and_then(|config| config.max_rate).unwrap_or(serve.max_rate);
        let requests = config.and_then(|config| config.max_requests).unwrap_or(serve.max_requests);
        Arc::new(Self {
            labels: serve.make_labels(config.map_or(ANONYMOUS, |config| &config.name)),
            scope: config.map(Scope::from_reader).unwrap_or_default(),
            consumer: config.and_then(ReaderConfig::consumer),
            request_cost: Duration::from_secs(1) / rate,
            used_until: Mutex::new(Instant::now()),
            reads: Semaphore::new(MAX_READS),
            requests: Arc::new(Semaphore::new(requests as usize)),
            budget: Arc::new(Semaphore::new(BUDGET_BYTES)),
        })
    }

    /// Counts a new request against the limits.
    pub(crate) fn admit(&self) -> ApiResult<OpenRequest> {
        let now = Instant::now();
        let mut used_until = self.used_until.lock().unwrap_or_else(PoisonError::into_inner);
        if *used_until > now + BURST {
            return Err(RATE_LIMIT);
        }
        *used_until = now.max(*used_until) + self.request_cost;
        let permit = Arc::clone(&self.requests).try_acquire_owned().map_err(|_| REQUEST_LIMIT)?;
        let gauge = metrics::gauge!("postrider_serve_open_requests", self.labels.clone());
        gauge.increment(1);
        Ok(OpenRequest { gauge, _permit: permit })
    }

    /// Reserves `bytes` of the reader's memory budget, waiting if needed. A response that is larger
    /// than the budget reserves all of it.
    pub(crate) async fn reserve(&self, bytes: usize) -> ApiResult<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes.min(BUDGET_BYTES)).unwrap_or(u32::MAX);
        let reserved = timeout(BUDGET_TIMEOUT, Arc::clone(&self.budget).acquire_many_owned(bytes));
        reserved.await.ok().and_then(Result::ok).ok_or(SLOW_READERS)
    }
}

/// All readers of a feed.
pub(crate) struct Readers {
    /// The readers by the hash of their bearer token, so that the time of a lookup reveals nothing
    /// about a token.
    by_token: HashMap<[u8; 32], Arc<Reader>>,
    anonymous: Option<Arc<Reader>>,
}

impl Readers {
    pub(crate) fn new(config: &ServeConfig) -> Self {
        let by_token = config.readers.iter().map(|reader| {
            (Sha256::digest(reader.token.expose()).into(), Reader::new(config, Some(reader)))
        });
        let anonymous = config.open.then(|| Reader::new(config, None));
        Self { by_token: by_token.collect(), anonymous }
    }

    /// Returns the reader of a request. A wrong token is refused even with `open = true`, which
    /// allows requests without a token.
    pub(crate) fn authenticate(&self, headers: &HeaderMap) -> ApiResult<Arc<Reader>> {
        if !headers.contains_key(header::AUTHORIZATION) {
            return self.anonymous.clone().ok_or(NO_TOKEN);
        }
        let token = postrider_http::read_bearer_token(headers).ok_or(NO_TOKEN)?;
        self.by_token.get(&<[u8; 32]>::from(Sha256::digest(token))).cloned().ok_or(BAD_TOKEN)
    }
}
