//! The progress of relays and consumers, and the warnings about it.
//!
//! Invariant: nothing here writes to the database.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use postrider_adapter::OpenSource;
use postrider_adapter::text::format_duration;
use postrider_core::{
    ActiveControl, Clock, ConsumerName, ConsumerProgress, Control, DeadLetterFilter,
    DeadLetterState, GroupName, LaterCounts, LeaseInfo, Notice, RelayId, Timestamp, codes,
    pluralise,
};
use postrider_relay::{STALL_AFTER, SystemClock};

use crate::config::Config;
use crate::error::SourceContext;
use crate::partitions::{count_whole, read_rows};
use crate::pauses::describe_pause;
use crate::setups::Setups;

/// A consumer with pending events whose checkpoint has not moved for this long is stuck or dead.
const STALE_AFTER: Duration = Duration::from_secs(60);
/// A consumer whose checkpoint has not moved for this long is probably dead, and would keep its
/// pending events from being pruned for ever.
const DEAD_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// A reader of the feed may be this far behind, however short `retention` is. A stream lasts an
/// hour, and its reader acknowledges only when it connects again.
const READER_BEHIND_AFTER: Duration = Duration::from_secs(2 * 60 * 60);

const STALL_REMEDY: &str = codes::CONSUMER_STALLED.remedy;

/// A filter that has left out this many events, and passed none, is probably mistyped.
const MANY_FILTERED: u64 = 1_000;

/// One consumer's totals over all partitions.
#[derive(Default)]
pub struct Total {
    /// Events that the sink confirmed.
    pub published: u64,
    /// Events that the consumer's filter left out. Only the totals from a [`Progress`] have this
    /// count.
    pub filtered: u64,
    /// Dead letters that are kept.
    pub parked: u64,
    /// Dead letters that an operator deleted.
    pub dropped: u64,
    /// Events beyond the checkpoints.
    pub pending: u64,
    oldest: Option<Timestamp>,
    /// When a checkpoint last moved.
    pub moved: Timestamp,
}

impl Total {
    /// Returns the sum of all counts.
    pub fn appended(&self) -> u64 {
        self.published + self.filtered + self.parked + self.dropped + self.pending
    }

    /// Returns the age of the oldest pending event, or zero if that is unknown.
    pub fn lag(&self, now: Timestamp) -> Duration {
        self.oldest.map_or(Duration::ZERO, |oldest| now.since(oldest))
    }

    /// Returns the lag to show, or `None` if the pending events have no time, as in an adopted
    /// table without `created_at`.
    pub fn find_lag(&self, now: Timestamp) -> Option<Duration> {
        (self.pending == 0 || self.oldest.is_some()).then(|| self.lag(now))
    }
}

/// Sums each consumer's partitions.
pub fn sum_by_consumer(progress: &[ConsumerProgress]) -> BTreeMap<&ConsumerName, Total> {
    let mut totals: BTreeMap<&ConsumerName, Total> = BTreeMap::new();
    for one in progress {
        let total = totals.entry(&one.consumer).or_default();
        total.published += one.checkpoint.published;
        total.parked += one.parked;
        total.dropped += one.dropped;
        total.pending += one.pending;
        total.moved = total.moved.max(one.checkpoint.updated_at);
        total.oldest = total.oldest.into_iter().chain(one.oldest_pending_at).min();
    }
    totals
}

/// Describes a consumer that is not in the configuration. Its pending events are never pruned.
pub(crate) fn describe_stray(
    consumer: &ConsumerName,
    totals: &BTreeMap<&ConsumerName, Total>,
    config: &Config,
) -> Notice {
    let (code, harm) = config.source.adapter.describe_stray(totals[consumer].pending);
    let (name, file) = (consumer.as_str(), config.file.display());
    let selection = config.format_selection();
    let is_reader = config.is_reader(consumer);
    let (role, noun) = if is_reader { ("reader", "reader") } else { ("sink", "consumer") };
    let has_new_sink = config.sinks.iter().any(|sink| !totals.contains_key(&sink.options.name));
    let rename = if has_new_sink && config.source.adapter.has_outbox() && !is_reader {
        format!("if it has a new name, run postrider consumers rename {name:?} NEW{selection}; ")
    } else {
        String::new()
    };
    code.notice(format!("consumer {name:?} is not a {role} in {file}: {harm}")).with_remedy(
        format!(
            "{rename}if the {noun} is no longer used, remove it: postrider consumers remove \
         {name:?}{selection}"
        ),
    )
}

/// Describes each consumer whose filter has dropped many events and let none through. That may be
/// intended, so the notices are advice and not warnings.
pub fn describe_idle_filters(
    progress: &[ConsumerProgress],
    filtered: &BTreeMap<ConsumerName, u64>,
) -> Vec<Notice> {
    let totals = sum_by_consumer(progress);
    let idle = totals.iter().filter_map(|(name, total)| {
        let count = *filtered.get(*name)?;
        let has_passed = total.published + total.parked + total.dropped > 0;
        (count >= MANY_FILTERED && !has_passed).then(|| {
            codes::CONFIG_PATTERN
                .notice(format!(
                    "the filter of {:?} has left out all {count} events so far",
                    name.as_str()
                ))
                .with_remedy(format!("if that is not meant, {}", codes::CONFIG_PATTERN.remedy))
        })
    });
    idle.collect()
}

/// Counts the delayed events, which wait for their `not_before` time. An error becomes `None`: a
/// database role may lack the right, and must still get the other figures.
pub(crate) async fn count_later(opened: &OpenSource) -> Option<LaterCounts> {
    opened.source.later_events()?.count_later().await.ok()
}

/// Returns whether a dead letter waits for an operator. An unreadable one still does after a
/// requeue, because no relay can send it.
pub(crate) async fn is_any_parked(opened: &OpenSource) -> postrider_core::Result<bool> {
    for state in [DeadLetterState::Parked, DeadLetterState::Requeued] {
        let filter = DeadLetterFilter { state: Some(state), ..DeadLetterFilter::default() };
        // Read only one dead letter, because each comes with its payload.
        if let Some(first) = opened.store.dead_letters.list(&filter, None, 1).await?.first()
            && (state == DeadLetterState::Parked || first.entry.event().is_none())
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn describe_consumer(name: &ConsumerName, config: &Config) -> String {
    let kind = if config.find_sink(name).is_some() { "sink" } else { "consumer" };
    format!("{kind} {:?}", name.as_str())
}

/// A group's leases and all checkpoints, at one moment.
pub struct Progress {
    /// The relays' group.
    pub group: GroupName,
    /// When the progress was read.
    pub now: Timestamp,
    /// The group's leases.
    pub leases: Vec<LeaseInfo>,
    /// A row for each consumer and partition.
    pub consumers: Vec<ConsumerProgress>,
    /// The controls in force.
    pub controls: Vec<ActiveControl>,
    /// The group's live relays, including relays that hold no lease.
    pub relays: Vec<RelayId>,
    /// Whether a dead letter waits for an operator.
    pub any_parked: bool,
    /// How many events each consumer's filter has left out.
    pub filtered: BTreeMap<ConsumerName, u64>,
    /// The counts of the events that wait for their `not_before` time, if the source supports such
    /// events and can count them.
    pub later: Option<LaterCounts>,
}

impl Progress {
    /// Reads the group's progress from the source. Also returns the rows in which `pending` leaves
    /// out the events of successor partitions.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn read(
        opened: &OpenSource,
        group: GroupName,
    ) -> Result<(Self, Vec<ConsumerProgress>)> {
        let leases = opened.store.leases.leases(&group).await.source_context("read leases")?;
        let own = read_rows(opened).await.source_context("read checkpoints")?;
        let consumers = count_whole(opened, &own).await.source_context("read checkpoints")?;
        let filtered = opened.store.checkpoints.count_filtered().await;
        let filtered = filtered.source_context("read checkpoints")?;
        let later = count_later(opened).await;
        let any_parked = is_any_parked(opened).await.source_context("read dead letters")?;
        let controls = opened.store.read_controls().await.source_context("read controls")?;
        let relays = opened.store.leases.relays(&group).await.source_context("list relays")?;
        let now = SystemClock.now();
        let progress =
            Self { group, now, leases, consumers, controls, relays, any_parked, filtered, later };
        Ok((progress, own))
    }

    /// Returns whether a relay of the group holds a lease.
    pub fn has_relay(&self) -> bool {
        self.leases.iter().any(|lease| !lease.remaining.is_zero())
    }

    /// Returns whether any consumer but the feed's readers has a checkpoint.
    pub fn has_sink(&self, config: &Config) -> bool {
        self.consumers.iter().any(|row| !config.is_reader(&row.consumer))
    }

    /// Sums each consumer's partitions.
    pub fn sum_by_consumer(&self) -> BTreeMap<&ConsumerName, Total> {
        self.sum_rows(&self.consumers)
    }

    /// Sums each consumer's rows, and adds its filtered events.
    pub fn sum_rows<'a>(&self, rows: &'a [ConsumerProgress]) -> BTreeMap<&'a ConsumerName, Total> {
        let mut totals = sum_by_consumer(rows);
        for (name, total) in &mut totals {
            total.filtered = self.filtered.get(*name).copied().unwrap_or(0);
        }
        totals
    }

    /// Reads what the live relays run, if that can explain or cause a warning. An error gives no
    /// setups, because the caller's other reads report a failing database.
    pub async fn read_setups(&self, opened: &OpenSource, config: &Config) -> Setups {
        let has_strays = self.consumers.iter().any(|row| config.is_stray(&row.consumer));
        if self.relays.is_empty() && !has_strays {
            return Setups::default();
        }
        Setups::read(&opened.store, &self.group).await.unwrap_or_default()
    }

    /// Returns the warnings, one sentence each, with the remedy. The sinks in `failing` get no
    /// warning about a stall, because the caller reports the cause.
    pub fn find_warnings(
        &self,
        config: &Config,
        failing: &[ConsumerName],
        setups: &Setups,
    ) -> Vec<Notice> {
        let selection = config.format_selection();
        let controls = || self.controls.iter();
        let mut warnings =
            Vec::from_iter(controls().filter_map(|it| describe_pause(it, &selection)));
        warnings.extend(controls().filter_map(|it| self.describe_drain(it, &selection)));
        let (readers, totals): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.sum_by_consumer().into_iter().partition(|(name, _)| config.is_reader(name));
        let has_waiting = totals.iter().any(|(name, total)| self.is_waiting(name, total, config));
        let is_only_served = config.sinks.is_empty() && config.serve.is_some();
        let may_wait = has_waiting || totals.is_empty() || !config.source.adapter.has_outbox();
        if !self.has_relay() && !is_only_served && may_wait {
            warnings.push(
                codes::RELAYS_RUNNING
                    .notice(format!("no relay of group {:?} is running", self.group.as_str()))
                    .with_remedy("start postrider run"),
            );
        }
        warnings.extend(setups.find_lasting_conflict(self.now));
        for name in totals.keys() {
            let is_missing = !config.sinks.is_empty() && !config.has_consumer(name);
            if is_missing && setups.find_runner(name).is_none() {
                warnings.push(describe_stray(name, &totals, config));
            }
        }
        for (name, total) in totals.iter().filter(|(name, _)| !failing.contains(name)) {
            warnings.extend(self.find_stall(name, total, config));
        }
        for name in readers.keys() {
            let stray = config.is_stray(name).then(|| describe_stray(name, &readers, config));
            warnings.extend(stray.or_else(|| self.describe_late_reader(name, config)));
        }
        for sink in &config.sinks {
            if !totals.contains_key(&sink.options.name) {
                let name = sink.options.name.as_str();
                warnings.push(codes::CONSUMER_NEW.notice(format!(
                    "sink {name:?} has no checkpoint yet, because it has never run"
                )));
            }
        }
        if self.any_parked {
            let letters: u64 = totals.values().map(|total| total.parked).sum();
            warnings.push(describe_parked(letters, &selection));
        }
        warnings.extend(self.describe_overdue());
        warnings
    }

    /// Returns whether [`find_warnings`](Self::find_warnings) calls this consumer stalled, if no
    /// failure explains it.
    pub fn is_stalled(&self, name: &ConsumerName, total: &Total, config: &Config) -> bool {
        self.find_stall(name, total, config).is_some()
    }

    fn is_waiting(&self, name: &ConsumerName, total: &Total, config: &Config) -> bool {
        // A sleeping member normally has no relay and an old checkpoint. So its pending events
        // cause a warning only once they are older than `STALE_AFTER`.
        let is_overdue = total.oldest.is_none() || total.lag(self.now) > STALE_AFTER;
        let needs_relay = is_overdue && !self.is_paused_where_pending(name);
        total.pending > 0 && (needs_relay || config.member().is_none())
    }

    /// Describes a consumer that has stopped as a whole, or else its partitions that have.
    fn find_stall(&self, name: &ConsumerName, total: &Total, config: &Config) -> Option<Notice> {
        if self.is_paused_where_pending(name) {
            return None;
        }
        // An idle sink's checkpoint is old too, so a new event is no stall while a relay runs.
        // A relay's progress from memory has no leases.
        let is_new = total.oldest.is_some() && total.lag(self.now) <= STALL_AFTER;
        let is_taken_up = is_new && (self.has_relay() || self.leases.is_empty());
        let still = self.now.since(total.moved);
        if is_taken_up || still <= STALE_AFTER || !self.is_waiting(name, total, config) {
            return self.describe_stall(name, config);
        }
        let who = describe_consumer(name, config);
        let (name, selection) = (name.as_str(), config.format_selection());
        let dead = if still > DEAD_AFTER {
            format!(
                "; the events cannot be pruned; if the consumer is no longer used, run postrider \
                 consumers remove {name:?}{selection}"
            )
        } else {
            String::new()
        };
        let problem = format!(
            "the checkpoint of {who} has not advanced for {}, and {} {} pending",
            format_duration(still),
            pluralise(total.pending, "event"),
            if total.pending == 1 { "is" } else { "are" }
        );
        Some(codes::CONSUMER_STALLED.notice(problem).with_remedy(format!("{STALL_REMEDY}{dead}")))
    }

    /// Describes a reader of the feed that keeps retention from deleting events. A reader may poll
    /// as rarely as it likes until then.
    fn describe_late_reader(&self, name: &ConsumerName, config: &Config) -> Option<Notice> {
        let limit = config.relay.retention?.max(READER_BEHIND_AFTER);
        let is_old = |time: Timestamp| self.now.since(time) > limit;
        let is_late = |row: &ConsumerProgress| {
            row.pending > 0
                && is_old(row.checkpoint.updated_at)
                && row.oldest_pending_at.is_none_or(is_old)
        };
        self.consumers.iter().any(|row| row.consumer == *name && is_late(row)).then(|| {
            let (name, selection) = (name.as_str(), config.format_selection());
            let problem = format!(
                "reader {name:?} has left events unacknowledged for over {}, so they cannot be \
                 pruned",
                format_duration(limit)
            );
            codes::CONSUMER_STALLED.notice(problem).with_remedy(format!(
                "start the reader; if it reads, restart the feed's servers, which still wait for a \
                 filter or protocol that its token has used; if it is no longer used, run \
                 postrider consumers remove {name:?}{selection}"
            ))
        })
    }

    /// Describes each reader that a file without `[serve]` cannot judge. Another file may serve it,
    /// so the notices are advice and not warnings.
    pub fn describe_foreign_readers(&self, config: &Config) -> Vec<Notice> {
        let (file, selection) = (config.file.display(), config.format_selection());
        let names = self.sum_by_consumer().into_keys();
        let foreign = names.filter(|name| config.serve.is_none() && config.is_reader(name));
        let describe = |name: &str| {
            Notice::from(format!("retention waits for reader {name:?}, which is not in {file}"))
                .with_remedy(format!(
                    "if no other file has it, run postrider consumers remove {name:?}{selection}"
                ))
        };
        foreign.map(|name| describe(name.as_str())).collect()
    }

    fn describe_overdue(&self) -> Option<Notice> {
        let overdue = self.later?.overdue;
        (overdue > STALE_AFTER).then(|| {
            codes::LATER_OVERDUE
                .notice(format!(
                    "an event for later was due {} ago, and is not in the outbox yet",
                    format_duration(overdue)
                ))
                .with_remedy(codes::LATER_OVERDUE.remedy)
        })
    }

    fn describe_drain(&self, active: &ActiveControl, selection: &str) -> Option<Notice> {
        let Control::Drain { relay, .. } = &active.control else { return None };
        let origin = active.describe_origin();
        self.relays.contains(relay).then(|| {
            Notice::from(format!("relay {relay} was drained {origin}"))
                .with_remedy(format!("stop it, or run postrider resume --relay {relay}{selection}"))
        })
    }

    /// Returns whether pauses explain all pending events of the consumer.
    fn is_paused_where_pending(&self, name: &ConsumerName) -> bool {
        let mut own = self.consumers.iter().filter(|one| one.consumer == *name);
        own.all(|one| one.pending == 0 || self.is_paused(one))
    }

    pub(crate) fn is_paused(&self, row: &ConsumerProgress) -> bool {
        self.controls.iter().any(|active| active.control.is_pause_of(&row.consumer, &row.partition))
    }

    /// Names the consumer's stalled partitions, even if its other partitions advance.
    fn describe_stall(&self, name: &ConsumerName, config: &Config) -> Option<Notice> {
        // Under a rate limit, a partition may have to wait for one event of each busy partition,
        // and for as many events of a replay.
        let own = self.consumers.iter().filter(|one| one.consumer == *name);
        let busy = Vec::from_iter(own.filter(|one| one.pending > 0));
        let turns = Duration::from_secs(2 * busy.len() as u64);
        let rate = config.find_sink(name).and_then(|sink| sink.options.rate);
        let wait = rate.map_or(Duration::ZERO, |rate| turns / rate.per_second);
        let limit = STALL_AFTER + config.relay.checkpoint_every + wait;
        let is_old = |time: Timestamp| self.now.since(time) > limit;
        let stalled = busy.iter().filter(|one| {
            is_old(one.checkpoint.updated_at) && one.oldest_pending_at.is_some_and(is_old)
        });
        let stalled = Vec::from_iter(stalled.map(|one| one.partition.as_str()));
        let problem = format!(
            "{} is stuck: its checkpoint has not advanced for over {}, and events are pending in \
             partition {}",
            describe_consumer(name, config),
            format_duration(limit),
            stalled.join(", ")
        );
        (!stalled.is_empty())
            .then(|| codes::CONSUMER_STALLED.notice(problem).with_remedy(STALL_REMEDY))
    }
}

fn describe_parked(letters: u64, selection: &str) -> Notice {
    let text = match letters {
        1 => "there is 1 dead letter, and it needs an operator".to_owned(),
        _ => format!("there are {letters} dead letters, and the parked ones need an operator"),
    };
    codes::LETTERS_PARKED.notice(text).with_remedy(format!(
        "read the reasons with postrider dead-letters list --state parked{selection}, correct the \
         cause, and run postrider dead-letters requeue --state parked{selection}"
    ))
}
