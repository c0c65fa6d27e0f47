//! Finds the sinks that would wait because their destination is unsafe, before a relay runs.
//! `init`, `doctor` and `config plan` all look with [`examine_destinations`].
//!
//! Invariant: nothing is sent or created, and only what a broker has shown is refused. A
//! destination that does not answer is left to the relay, which examines it before it sends.

mod topics;

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_adapter::OpenSource;
use postrider_core::safety::refuse_unsafe;
use postrider_core::{
    Code, Error, ErrorKind, Level, Notice, Result, Sink, Step, Topic, codes, lock,
};
use tokio::time::{Instant, timeout};

use crate::config::{AdapterSection, Config, SinkConfig};
pub use topics::{is_varying, read_topics};

/// What stands in place of the remedy of an accepted finding.
pub const ACCEPTED: &str = "the sink's `accept` takes this risk";
/// How long `init` and `config plan` wait for a broker. Kafka needs 8 s to show that it has no
/// transactions. An unreachable broker ends the wait earlier, at the sink's `connect_timeout`.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(12);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A broker that takes this long to prove unreachable is not asked for further routes or members.
const SLOW_FAILURE: Duration = Duration::from_secs(1);

/// Examines a sink, and the destinations of `topics`, for at most `limit`. Returns the findings,
/// accepted or not, and the error that left a part unexamined.
pub async fn examine_destinations(
    config: &SinkConfig,
    sink: &dyn Sink,
    topics: &[Topic],
    limit: Duration,
) -> (Vec<Notice>, Result<()>) {
    let AdapterSection { adapter, section, .. } = &config.chosen;
    let (of_sink, of_topics) = tokio::join!(
        timeout(limit, sink.examine()),
        timeout(limit, adapter.examine_topics(section, topics))
    );
    let late = || {
        let text = format!("no answer in time ({} s)", limit.as_secs());
        Err(Error::transient(text).with_code(codes::NET_CONNECT))
    };
    let mut notices = Vec::new();
    let mut result = Ok(());
    for part in [of_sink, of_topics] {
        match part.unwrap_or_else(|_| late()) {
            Ok(mut found) => {
                found.retain(|notice| !notices.contains(notice));
                notices.extend(found);
            }
            Err(error) => result = result.and(Err(error)),
        }
    }
    (notices, result)
}

/// What the rule for unsafe destinations says about the sinks of one route.
#[derive(Default)]
pub struct Verdict {
    /// For each sink that would wait, the relay's error.
    pub refusals: Vec<Notice>,
    /// The accepted findings, the likely risks, and what could not be examined.
    pub notes: Vec<Notice>,
}

/// Judges the sinks of one route, or of many in turn.
#[derive(Default)]
pub struct Inspector {
    /// The servers of each broker that has kept a route waiting in vain, with its error.
    silent: Mutex<Vec<(Vec<String>, Error)>>,
}

impl Inspector {
    /// Judges each sink, for the topics that are in the outbox and those in `named`.
    pub async fn judge(&self, opened: &OpenSource, config: &Config, named: &[Topic]) -> Verdict {
        let sinks = config.sinks.iter().filter(|sink| !sink.list_risks().is_empty());
        let all = join_all(sinks.map(|sink| async move {
            let (notices, result) = self.examine(opened, sink, named).await;
            (sink, notices, result)
        }));
        let mut verdict = Verdict::default();
        for (sink, mut notices, result) in all.await {
            let prefix = format!("sink {}: ", sink.options.name);
            let doubts = notices.iter().filter(|notice| notice.code.is_some_and(is_doubt));
            verdict.notes.extend(doubts.map(|notice| notice.clone().prefixed(&prefix)));
            notices.retain(|notice| notice.code.is_some_and(|code| code.step == Step::Safety));
            match refuse_unsafe(notices, &sink.list_accepted()) {
                Ok(accepted) => verdict.notes.extend(
                    accepted.into_iter().map(|one| one.with_remedy(ACCEPTED).prefixed(&prefix)),
                ),
                Err(error) => verdict.refusals.push(error.to_notice().prefixed(&prefix)),
            }
            let Err(error) = result else { continue };
            let why = error.to_notice();
            // The broker has answered, and lacks what the sink needs to be safe.
            if error.kind() == ErrorKind::Unsupported {
                verdict.refusals.push(why.prefixed(&prefix));
            } else if !is_created_by_relay(sink, &error) {
                let text = format!("{prefix}the destination was not checked: {}", why.problem());
                let remedy = "the relay checks it before it sends, and so does postrider doctor";
                verdict.notes.push(Notice::from(text).with_remedy(remedy));
            }
        }
        verdict
    }

    async fn examine(
        &self,
        opened: &OpenSource,
        config: &SinkConfig,
        named: &[Topic],
    ) -> (Vec<Notice>, Result<()>) {
        let AdapterSection { adapter, section, .. } = &config.chosen;
        if let Some(key) = section.unresolved.first() {
            let error = Error::permanent(format!("this command cannot read the value of {key}"));
            return (Vec::new(), Err(error));
        }
        let hosts = adapter.list_hosts(section);
        let known = lock(&self.silent).iter().find(|(one, _)| *one == hosts).cloned();
        let sink = match known.map_or_else(|| config.build_passive(), |(_, error)| Err(error)) {
            Ok(sink) => sink,
            Err(error) => return (Vec::new(), Err(error)),
        };
        let mut topics = read_topics(opened, config).await;
        topics.retain(|topic| !named.contains(topic));
        topics.extend_from_slice(named);
        let began = Instant::now();
        let found = examine_destinations(config, &*sink, &topics, EXAMINE_TIMEOUT).await;
        if let Err(error) = &found.1
            && [Some(codes::NET_CONNECT), Some(codes::NET_NAME)].contains(&error.code())
            && began.elapsed() >= SLOW_FAILURE
        {
            lock(&self.silent).push((hosts, error.clone()));
        }
        // Nothing was published, so a failure to close loses nothing.
        let _ = timeout(CLOSE_TIMEOUT, sink.close()).await;
        found
    }
}

/// Returns whether a finding leaves the destination's safety in doubt, although the sink sends: a
/// warning about this particular set-up, or a check that the login may not make.
fn is_doubt(code: &Code) -> bool {
    code.step == Step::Optional && (code.level == Level::Warning || code.id.ends_with(".unchecked"))
}

/// Returns whether the error is about a missing destination that the relay will create.
fn is_created_by_relay(config: &SinkConfig, error: &Error) -> bool {
    let AdapterSection { adapter, section, .. } = &config.chosen;
    error.code() == Some(codes::SINK_DESTINATION)
        && adapter.creating_key().is_some_and(|key| section.find(key) == Some(true))
}
