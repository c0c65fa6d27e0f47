//! Inspects the streams that a sink sends to, and remembers the results.
//!
//! Invariant: nothing is remembered across connections. A request that the login may not make hides
//! a stream; a request that fails for another reason never makes a stream count as safe.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use postrider_core::safety::{is_refused, refuse_unsafe};
use postrider_core::{Error, Level, Notice, Result, lock};
use tokio::time::{Instant, timeout};

use crate::codes;
use crate::connect::Connection;
use crate::durability::{Durability, fetch_interest};
use crate::error::{RequestError, inspection_error};
use crate::guard::{ASK_AGAIN_AFTER, INSPECT_TIMEOUT, SETTINGS_TTL};

/// Up to this many streams are each inspected every `SETTINGS_TTL`. With more, each waits longer,
/// so that the rate of inspections stays the same.
const STREAMS_PER_TTL: usize = 10;
/// The most streams, hidden filters or logged findings that are remembered.
const MAX_ENTRIES: usize = 4_096;
/// The most subjects and consumers' filters of all streams together, in bytes.
const MAX_FILTER_BYTES: usize = 4 << 20;

/// The result of inspecting a stream.
#[derive(Clone)]
pub(crate) enum Finding {
    Stream(Arc<Durability>),
    /// The JetStream that the sink can ask has no such stream.
    Missing,
    Denied,
}

/// A stream's last inspection, and when it ended. The lock is held during an inspection.
type LastInspection = tokio::sync::Mutex<Option<(Result<Finding>, Instant)>>;

pub(crate) struct KnownStreams {
    accept: Vec<String>,
    state: Mutex<State>,
    /// The texts of the findings that were logged.
    logged: Mutex<HashSet<String>>,
}

#[derive(Default)]
struct State {
    /// When the connection was opened that all this was learned on.
    connected_at: Option<Instant>,
    inspections: HashMap<String, Arc<LastInspection>>,
    streams: HashMap<String, Arc<Durability>>,
    /// The requests and filters that lead to no stream, and until when that is assumed.
    hidden: HashMap<String, Instant>,
}

impl KnownStreams {
    pub(crate) fn new(accept: &[String]) -> Self {
        Self { accept: accept.to_vec(), state: Mutex::default(), logged: Mutex::default() }
    }

    fn lock(&self, connection: &Connection) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        let connected_at = Some(connection.opened_at);
        if state.connected_at != connected_at {
            *state = State { connected_at, ..State::default() };
        }
        state
    }

    pub(crate) fn forget(&self) {
        *lock(&self.state) = State::default();
    }

    /// Refuses the findings that are not accepted. Logs each other finding once.
    pub(crate) fn judge(&self, notices: Vec<Notice>) -> Result<()> {
        for notice in refuse_unsafe(notices, &self.accept)? {
            let mut logged = lock(&self.logged);
            if notice.code.is_some_and(|it| it.level != Level::Note || it == codes::NATS_UNCHECKED)
                && logged.len() < MAX_ENTRIES
                && logged.insert(notice.to_string())
            {
                tracing::warn!(event = "nats_weak_setting", code = notice.code_id(), "{notice}");
            }
        }
        Ok(())
    }

    /// Returns whether the stream has no finding that holds up all its events.
    pub(crate) fn is_safe(&self, stream: &Durability) -> bool {
        !stream.findings.iter().filter_map(|it| it.code).any(|code| is_refused(code, &self.accept))
    }

    /// Returns the stream that took this subject when it was last inspected.
    pub(crate) fn find_name(&self, connection: &Connection, subject: &str) -> Option<String> {
        let state = self.lock(connection);
        state.streams.iter().find(|(_, stream)| stream.takes(subject)).map(|(name, _)| name.clone())
    }

    pub(crate) fn is_hidden(&self, connection: &Connection, what: &str) -> bool {
        self.lock(connection).hidden.get(what).is_some_and(|until| Instant::now() < *until)
    }

    /// Spares the requests for `what` for some time.
    pub(crate) fn hide(&self, connection: &Connection, what: &str, time: Duration) {
        let hidden = &mut self.lock(connection).hidden;
        if hidden.len() >= MAX_ENTRIES {
            hidden.clear();
        }
        hidden.insert(what.to_owned(), Instant::now() + time);
    }

    /// Records that events for `what` were stored although JetStream named no stream for them. The
    /// stream is behind a leaf node, an import or a mapping, or was created just then.
    pub(crate) fn suspect_hidden(&self, connection: &Connection, what: &str) {
        if !self.is_hidden(connection, what) {
            self.hide(connection, what, Duration::ZERO);
        }
    }

    /// Records whether JetStream names a stream for `what`. Only a miss that follows stored events
    /// is remembered, because a stream that is simply missing must be inspected as soon as it
    /// exists.
    pub(crate) fn record_search(&self, connection: &Connection, what: &str, is_found: bool) {
        let was_suspected = self.lock(connection).hidden.remove(what).is_some();
        if was_suspected && !is_found {
            self.hide(connection, what, SETTINGS_TTL);
        }
    }

    /// Returns the last inspection of a stream, if it has ended since `asked_at`, or is recent and
    /// `is_enough`. Otherwise inspects the stream again.
    ///
    /// # Errors
    /// If the stream does not answer now, and has not answered on this connection before.
    pub(crate) async fn inspect(
        &self,
        connection: &Connection,
        name: &str,
        asked_at: Instant,
        is_enough: impl Fn(&Durability) -> bool,
    ) -> Result<Finding> {
        let (inspection, ttl) = self.lock(connection).find_or_add(name);
        let mut last = inspection.lock().await;
        let mut former = None;
        if let Some((result, at)) = &*last {
            let is_valid = match result {
                Ok(Finding::Stream(stream)) => {
                    former = Some(Finding::Stream(Arc::clone(stream)));
                    at.elapsed() < ttl && is_enough(stream)
                }
                Ok(Finding::Denied) => at.elapsed() < ASK_AGAIN_AFTER,
                Ok(Finding::Missing) | Err(_) => false,
            };
            if is_valid || *at > asked_at {
                return result.clone();
            }
        }
        let fetched = Box::pin(self.fetch(connection, name));
        let result = match former {
            // A busy API does not stop a stream that was safe a moment ago.
            Some(former) => Ok(timeout(INSPECT_TIMEOUT, fetched)
                .await
                .ok()
                .and_then(Result::ok)
                .unwrap_or(former)),
            None => fetched.await,
        };
        self.lock(connection).remember(name, result.as_ref().ok());
        *last = Some((result.clone(), Instant::now()));
        result
    }

    async fn fetch(&self, connection: &Connection, name: &str) -> Result<Finding> {
        let failed = |cause| -> Error {
            inspection_error(connection, format!("inspect the stream {name}"), cause)
        };
        let info = match connection.describe_stream(name).await {
            Ok(info) => info,
            Err(RequestError::Denied(_)) => return Ok(Finding::Denied),
            Err(error) if error.is_absence() => return Ok(Finding::Missing),
            Err(error) => return Err(failed(error)),
        };
        let mut stream = Durability::new(&info);
        let listing = format!("$CONSUMER.LIST.{name}");
        if is_refused(codes::NATS_RETENTION, &self.accept) && !self.is_hidden(connection, &listing)
        {
            match fetch_interest(connection, name, &info).await {
                Ok(interest) => stream.interest = interest,
                Err(RequestError::Denied(_)) => self.hide(connection, &listing, ASK_AGAIN_AFTER),
                Err(error) => return Err(failed(error)),
            }
        }
        // This logs what the user has accepted. The events report a refusal.
        let _ = self.judge(stream.findings.clone());
        Ok(Finding::Stream(Arc::new(stream)))
    }
}

impl State {
    /// Returns a stream's last inspection, and how long a good one lasts.
    fn find_or_add(&mut self, name: &str) -> (Arc<LastInspection>, Duration) {
        let rounds = u32::try_from(self.streams.len().div_ceil(STREAMS_PER_TTL)).unwrap_or(1);
        let ttl = SETTINGS_TTL * rounds.max(1);
        if let Some(inspection) = self.inspections.get(name) {
            return (Arc::clone(inspection), ttl);
        }
        let filters = self
            .streams
            .values()
            .flat_map(|stream| stream.subjects.iter().chain(stream.interest.iter().flatten()));
        let bytes: usize = filters.map(|filter| size_of::<String>() + filter.len()).sum();
        if self.inspections.len() >= MAX_ENTRIES || bytes > MAX_FILTER_BYTES {
            self.inspections.clear();
            self.streams.clear();
        }
        (Arc::clone(self.inspections.entry(name.to_owned()).or_default()), ttl)
    }

    fn remember(&mut self, name: &str, finding: Option<&Finding>) {
        match finding {
            Some(Finding::Stream(stream)) => self.streams.insert(name.into(), Arc::clone(stream)),
            _ => self.streams.remove(name),
        };
    }
}
