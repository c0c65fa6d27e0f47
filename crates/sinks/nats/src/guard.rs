//! Chooses how a stream keeps a key's order while several of its events are in flight.
//!
//! What lives here: which streams can do that, and how many events go together. What does not:
//! sending (`chains.rs`).
//! Invariant: a stream that cannot be inspected gets one event of a key at a time, and so does one
//! on a version of NATS that is not known to honour the guard.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::config::NatsConfig;
use crate::connect::Link;
use crate::error::RequestError;
use crate::jetstream::StreamInfo;

/// How long a stream's settings count as current.
const SETTINGS_HOLD: Duration = Duration::from_secs(5);
/// The longest that events wait for those settings.
const INSPECT_WITHIN: Duration = Duration::from_secs(2);
/// When to ask again after silence, which delays events, or a denial, which the server logs.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);
/// The API level of NATS 2.12, whose mirrors and sources all drop `Nats-Expected-*` headers.
const LEVEL_2_12: u32 = 2;
/// The fewest events that can go together.
pub(crate) const MIN_RUN_EVENTS: usize = 2;
/// The most: a whole call. By default the server allows atomic batches of 1,000.
const MAX_RUN_EVENTS: usize = 512;

/// What keeps a stream from storing an event after it has refused the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    /// Each message names the id that the stream must have stored last.
    ///
    /// Not for replicated streams: since NATS 2.10 they note a message's id before that check, and
    /// then refuse its retries for the whole duplicate window.
    PreviousId,
    /// The stream stores all messages or none.
    ///
    /// Only for replicated streams: any other skips a message that exceeds the account's storage
    /// during the commit, and still confirms the batch.
    AtomicBatch,
}

impl Guard {
    /// Returns the versions of NATS that are known to honour it.
    fn list_safe_versions(self) -> &'static [Range<[u32; 3]>] {
        match self {
            // The versions in between note an event's id before they check the account's storage.
            // An event that they refuse then lets its successor pass (nats-server#7658).
            Self::PreviousId => &[
                [2, 9, 0]..[2, 10, 0],
                [2, 11, 12]..[2, 12, 0],
                [2, 12, 4]..[2, 13, 0],
                [2, 14, 0]..[2, 16, 0],
            ],
            // Earlier versions can skip a refused message, and confirm the whole batch
            // (nats-server#7607 and #8022).
            Self::AtomicBatch => &[[2, 12, 8]..[2, 13, 0], [2, 14, 0]..[2, 16, 0]],
        }
    }

    /// A version that is not three numbers, such as a release candidate, is not safe.
    fn is_safe_on(self, version: &str) -> bool {
        let numbers: Option<Vec<u32>> = version.split('.').map(|part| part.parse().ok()).collect();
        let Some(&[major, minor, patch]) = numbers.as_deref() else { return false };
        self.list_safe_versions().iter().any(|safe| safe.contains(&[major, minor, patch]))
    }
}

/// What the sink knows about sending a key's events together to its stream.
pub(crate) struct Pipelining {
    stream: String,
    /// The last choice, and until when it holds.
    choice: Mutex<Option<(Option<Guard>, Instant)>>,
    run_events: AtomicUsize,
}

impl Pipelining {
    /// Returns `None` without `stream`. A guard's headers are stored, and another stream refuses a
    /// copy that has them. With `stream` that is so anyway, because of `Nats-Expected-Stream`.
    pub(crate) fn new(config: &NatsConfig) -> Option<Self> {
        let stream = config.stream.clone().filter(|_| config.pipelining)?;
        Some(Self { stream, choice: Mutex::new(None), run_events: MAX_RUN_EVENTS.into() })
    }

    pub(crate) async fn find_guard(&self, link: &Link) -> Option<Guard> {
        let mut choice = self.choice.lock().await;
        if let Some((guard, until)) = *choice
            && Instant::now() < until
        {
            return guard;
        }
        let answer = timeout(INSPECT_WITHIN, link.describe_stream(&self.stream)).await;
        let (guard, holds) = match answer.unwrap_or(Err(RequestError::TimedOut)) {
            Ok(info) => {
                let domains = [link.domain.as_deref(), link.servers_domain.as_deref()];
                let guard = choose_guard(&info, domains);
                let is_safe = |guard: &Guard| is_honoured(*guard, &info, &link.servers_version);
                (guard.filter(is_safe), SETTINGS_HOLD)
            }
            Err(RequestError::Lost) => return None,
            Err(RequestError::Denied(_) | RequestError::TimedOut) => (None, ASK_AGAIN_AFTER),
            Err(_) => (None, SETTINGS_HOLD),
        };
        *choice = Some((guard, Instant::now() + holds));
        guard
    }

    /// Forgets the choice, which may rest on the silence of a connection that is gone.
    pub(crate) fn forget_guard(&self) {
        if let Ok(mut choice) = self.choice.try_lock() {
            *choice = None;
        }
    }

    /// Returns how many events may go together now.
    pub(crate) fn run_events(&self) -> usize {
        self.run_events.load(Ordering::Relaxed)
    }

    /// Halves the runs after a broken one, and lengthens them slowly. So little is sent in vain
    /// beside another writer, whose messages break runs.
    pub(crate) fn record_run(&self, sent: usize, delivered: usize) {
        if delivered < sent {
            self.run_events.store((sent / 2).max(MIN_RUN_EVENTS), Ordering::Relaxed);
        } else {
            let longer = (sent + sent.div_ceil(4)).min(MAX_RUN_EVENTS);
            self.run_events.fetch_max(longer, Ordering::Relaxed);
        }
    }
}

fn choose_guard(info: &StreamInfo, [domain, servers_domain]: [Option<&str>; 2]) -> Option<Guard> {
    let StreamInfo { config, cluster, .. } = info;
    // The events may go to a stream of the same name in another domain.
    if domain.is_none() && servers_domain.is_some() {
        return None;
    }
    if config.num_replicas > 1 {
        return config.allow_atomic.then_some(Guard::AtomicBatch);
    }
    // A stream is replicated while it moves to another server.
    let is_moving = cluster.as_ref().is_some_and(|cluster| !cluster.replicas.is_empty());
    // An older mirror with replicas ignores the expected stream, but checks the expected id.
    let is_alone = domain.is_none() && cluster.as_ref().is_none_or(|one| one.name.is_none());
    let is_recent = config.metadata.api_level.parse().is_ok_and(|level: u32| level >= LEVEL_2_12);
    (!is_moving && (is_alone || is_recent)).then_some(Guard::PreviousId)
}

/// Returns whether the stream's leader and the connected server both honour a guard.
fn is_honoured(guard: Guard, info: &StreamInfo, connected_version: &str) -> bool {
    let leaders_version = match info.config.metadata.server_version.as_str() {
        // Before 2.11 a leader does not name its version. Such a stream gets a guard only outside
        // clusters and domains, where the connected server is its leader.
        "" => connected_version,
        version => version,
    };
    guard.is_safe_on(leaders_version) && guard.is_safe_on(connected_version)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stream_gets_only_a_guard_that_is_safe_for_it() {
        let alone = &json!({ "leader": "a" });
        let cluster = &json!({ "name": "c" });
        let peers = &json!({ "name": "c", "replicas": [{}] });
        let by_id = Some(Guard::PreviousId);
        for (replicas, atomic, level, cluster, domains, guard) in [
            (1, false, "", alone, [None, None], by_id),
            (1, true, "2", alone, [None, None], by_id),
            (1, false, "2", cluster, [None, None], by_id),
            (1, false, "2", alone, [Some("hub"), Some("leaf")], by_id),
            (3, true, "2", peers, [None, None], Some(Guard::AtomicBatch)),
            (3, false, "2", peers, [None, None], None),
            (1, false, "2", peers, [None, None], None),
            (1, false, "1", cluster, [None, None], None),
            (1, false, "1", alone, [Some("hub"), None], None),
            (1, false, "2", alone, [None, Some("leaf")], None),
        ] {
            let metadata = json!({ "_nats.level": level });
            let info = json!({
                "config": {"num_replicas": replicas, "allow_atomic": atomic, "metadata": metadata},
                "state": { "consumer_count": 0 },
                "cluster": cluster,
            });
            let parsed = serde_json::from_value(info.clone()).expect("well-formed");
            assert_eq!(choose_guard(&parsed, domains), guard, "{info} {domains:?}");
        }
    }

    #[test]
    fn a_guard_is_used_only_on_versions_that_are_known_to_honour_it() {
        for (leader, connected, by_id, as_batch) in [
            ("", "2.9.10", true, false),
            ("", "2.10.26", false, false),
            ("2.11.11", "2.11.11", false, false),
            ("2.11.12", "2.11.12", true, false),
            ("2.12.3", "2.12.3", false, false),
            ("2.12.4", "2.12.4", true, false),
            ("2.12.7", "2.12.7", true, false),
            ("2.12.8", "2.12.8", true, true),
            ("2.15.1", "2.14.0", true, true),
            ("2.12.2", "2.14.0", false, false),
            ("2.14.0", "2.12.2", false, false),
            ("2.14.0-RC.1", "2.14.0-RC.1", false, false),
            ("2.16.0", "2.16.0", false, false),
        ] {
            let config = json!({ "metadata": { "_nats.ver": leader } });
            let info = json!({ "config": config, "state": { "consumer_count": 0 } });
            let info = serde_json::from_value(info).expect("well-formed");
            let found = [Guard::PreviousId, Guard::AtomicBatch]
                .map(|guard| is_honoured(guard, &info, connected));
            assert_eq!(found, [by_id, as_batch], "{leader} behind {connected}");
        }
    }

    #[test]
    fn runs_shrink_while_they_break_and_grow_back() {
        let runs = Pipelining::new(&NatsConfig::new(Vec::new()).stream("S")).expect("a stream");
        (0..9).for_each(|_| runs.record_run(runs.run_events(), 1));
        assert_eq!(runs.run_events(), MIN_RUN_EVENTS);
        (0..25).for_each(|_| runs.record_run(runs.run_events(), runs.run_events()));
        assert_eq!(runs.run_events(), MAX_RUN_EVENTS);
    }
}
