//! Chooses how a stream keeps a key's order while several of its events are in flight.
//!
//! Invariant: a key sends one event at a time if the stream cannot be inspected, or if any of its
//! servers is not known to honour the headers that keep the order (`Guard`).

use std::borrow::Cow;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::config::NatsConfig;
use crate::connect::Connection;
use crate::error::RequestError;
use crate::jetstream::StreamInfo;
use crate::replicas::Replicas;
use crate::sink::Nats;

/// How long a stream's settings are cached before the sink fetches them again.
pub(crate) const SETTINGS_TTL: Duration = Duration::from_secs(5);
/// The longest that events wait for an inspection of the stream, or of one of its servers.
pub(crate) const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait before inspecting again after a timeout, which delays events, or after a
/// denial, which the server logs.
pub(crate) const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);
/// The API level of NATS 2.12, whose mirrors and sources all drop `Nats-Expected-*` headers.
const LEVEL_2_12: u32 = 2;
/// The fewest events of one key that are sent together.
pub(crate) const MIN_RUN_EVENTS: usize = 2;
/// The most events of one key that are sent together: a whole `publish` call. By default the server
/// allows atomic batches of 1,000.
const MAX_RUN_EVENTS: usize = 512;

/// The headers that keep a stream from storing an event after it has refused the one before.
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
    /// Returns the versions of NATS that are known to keep the events' order with these headers.
    fn list_safe_versions(self) -> &'static [Range<[u32; 3]>] {
        match self {
            // The versions from 2.10 up to these ranges record an event's id before they check the
            // account's storage. So they store the next event although they refused the one before
            // it (nats-server#7658). In 2.9, mirrors and sources check the header too, and refuse
            // their copies.
            Self::PreviousId => {
                &[[2, 11, 12]..[2, 12, 0], [2, 12, 4]..[2, 13, 0], [2, 14, 0]..[2, 16, 0]]
            }
            // Earlier versions can skip a refused message, and confirm the whole batch
            // (nats-server#7607 and #8022).
            Self::AtomicBatch => &[[2, 12, 8]..[2, 13, 0], [2, 14, 0]..[2, 16, 0]],
        }
    }

    /// Returns whether this version of NATS keeps the events' order with these headers. A version
    /// that is not three numbers, such as a release candidate, is not safe.
    fn is_safe_on(self, version: &str) -> bool {
        let numbers: Option<Vec<u32>> = version.split('.').map(|part| part.parse().ok()).collect();
        let Some(&[major, minor, patch]) = numbers.as_deref() else { return false };
        self.list_safe_versions().iter().any(|safe| safe.contains(&[major, minor, patch]))
    }
}

/// The headers with which a stream keeps the order of a key's events that are in flight together.
/// The error is the reason, for the operator, why they must be sent one at a time instead.
pub(crate) type Choice = Result<Guard, Cow<'static, str>>;

/// What the sink knows about sending a key's events together to its stream.
pub(crate) struct Pipelining {
    stream: String,
    state: Mutex<State>,
    run_events: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// The last choice, and when it expires.
    choice: Option<(Choice, Instant)>,
    replicas: Replicas,
}

impl Pipelining {
    /// Returns `None` if `pipelining` is off or `stream` is not set: only a named stream is
    /// inspected.
    pub(crate) fn new(config: &NatsConfig) -> Option<Self> {
        let stream = if config.pipelining { config.stream.clone()? } else { return None };
        Some(Self { stream, state: Mutex::default(), run_events: MAX_RUN_EVENTS.into() })
    }

    pub(crate) async fn find_guard(&self, sink: &Nats, connection: &Connection) -> Choice {
        let State { choice, replicas } = &mut *self.state.lock().await;
        if let Some((choice, until)) = choice
            && Instant::now() < *until
            && (choice.is_err() || replicas.are_all_up())
        {
            return choice.clone();
        }
        let unknown = || Err("the stream cannot be inspected".into());
        let answer = timeout(INSPECT_TIMEOUT, connection.describe_stream(&self.stream)).await;
        let (found, ttl) = match answer.unwrap_or(Err(RequestError::TimedOut)) {
            Ok(info) => (choose_safe_guard(sink, connection, &info, replicas).await, SETTINGS_TTL),
            Err(RequestError::Lost) => return unknown(),
            Err(RequestError::Denied(_) | RequestError::TimedOut) => (unknown(), ASK_AGAIN_AFTER),
            Err(_) => (unknown(), SETTINGS_TTL),
        };
        *choice = Some((found.clone(), Instant::now() + ttl));
        found
    }

    /// Forgets whether and how a key's events can be sent together, so that the stream is inspected
    /// again. A timeout on the previous connection may have turned pipelining off.
    pub(crate) fn forget_guard(&self) {
        if let Ok(mut state) = self.state.try_lock() {
            *state = State::default();
        }
    }

    /// Returns the current limit for the number of a key's events that are sent together.
    pub(crate) fn run_events(&self) -> usize {
        self.run_events.load(Ordering::Relaxed)
    }

    /// Adjusts how many events of a key are sent together: half as many if the stream did not store
    /// all that were `sent`, and otherwise a quarter more. Another writer's message between them
    /// makes the stream refuse the rest, and with fewer events less must be sent again.
    pub(crate) fn record_run(&self, sent: usize, delivered: usize) {
        if delivered < sent {
            self.run_events.store((sent / 2).max(MIN_RUN_EVENTS), Ordering::Relaxed);
        } else {
            let longer = (sent + sent.div_ceil(4)).min(MAX_RUN_EVENTS);
            self.run_events.fetch_max(longer, Ordering::Relaxed);
        }
    }
}

/// Chooses the headers that keep a key's order in this stream, and checks that every server
/// involved has a version that honours them.
async fn choose_safe_guard(
    sink: &Nats,
    connection: &Connection,
    info: &StreamInfo,
    replicas: &mut Replicas,
) -> Choice {
    let guard =
        choose_guard(info, [connection.domain.as_deref(), connection.server_domain.as_deref()]);
    let (Ok(Guard::AtomicBatch), Some(cluster)) = (&guard, &info.cluster) else {
        *replicas = Replicas::default();
        // Before 2.11 a leader does not name its version. Events for such a stream are pipelined
        // only outside clusters and domains, where the connected server is its leader.
        let leader = Some(&info.config.metadata.server_version).filter(|it| !it.is_empty());
        return check_versions(guard?, leader.into_iter().chain([&connection.server_version]));
    };
    let versions = replicas.list_versions(sink, cluster).await.map_err(|name| {
        format!("the stream's server {name:?} cannot be reached to ask for its version")
    })?;
    check_versions(Guard::AtomicBatch, versions.iter().chain([&connection.server_version]))
}

fn check_versions<'a>(guard: Guard, mut versions: impl Iterator<Item = &'a String>) -> Choice {
    match versions.find(|version| !guard.is_safe_on(version)) {
        Some(version) => Err(format!("NATS {version} is not known to keep their order").into()),
        None => Ok(guard),
    }
}

fn choose_guard(info: &StreamInfo, [domain, server_domain]: [Option<&str>; 2]) -> Choice {
    let StreamInfo { config, cluster, .. } = info;
    // A stream is replicated while it moves to another server.
    let is_moving = cluster.as_ref().is_some_and(|cluster| !cluster.replicas.is_empty());
    // In a cluster or domain, a replicated mirror before NATS 2.12 would check the expected id too.
    let is_alone = domain.is_none() && cluster.as_ref().is_none_or(|one| one.name.is_none());
    let is_recent = config.metadata.api_level.parse().is_ok_and(|level: u32| level >= LEVEL_2_12);
    Err(Cow::Borrowed(match config.num_replicas {
        // The events may go to a stream of the same name in another domain.
        _ if domain.is_none() && server_domain.is_some() => "`domain` is not set",
        _ if config.republish.is_some() => "another stream would refuse the republished copies",
        2.. if config.allow_atomic => return Ok(Guard::AtomicBatch),
        2.. => "the stream has replicas, and allow_atomic is off",
        _ if is_moving => "the stream is moving to another server",
        _ if is_alone || is_recent => return Ok(Guard::PreviousId),
        _ => "a cluster or domain needs NATS 2.12.4",
    }))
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
            assert_eq!(choose_guard(&parsed, domains).ok(), guard, "{info} {domains:?}");
        }
    }

    #[test]
    fn a_guard_is_used_only_on_versions_that_are_known_to_honour_it() {
        for (leader, connected, by_id, as_batch) in [
            ("2.9.10", "2.9.10", false, false),
            ("2.10.26", "2.10.26", false, false),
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
            let versions = [leader, connected].map(str::to_owned);
            let found = [Guard::PreviousId, Guard::AtomicBatch]
                .map(|guard| check_versions(guard, versions.iter()).is_ok());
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
