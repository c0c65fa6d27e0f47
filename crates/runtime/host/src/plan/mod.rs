//! Says what a configuration will do, by comparing it with what the database records. `postrider
//! config plan`, a reload and a starting relay all report this. Not public API.
//!
//! Invariant: nothing is written, and no finding keeps a relay from starting.

mod count;
mod matching;

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{ActiveControl, ConsumerName, Notice, Result, codes};

use crate::config::{Config, SinkConfig, SinkMark};
use crate::control::{describe_pause, split_pause};
use crate::progress::{Total, describe_stray, sum_by_consumer};
use crate::reason::quote_word;
use crate::rename::{SLOT_HAS_NAME, is_half_renamed, is_rename_guard};
use crate::setups::Setups;
use crate::start::log_notice;
pub use count::Count;
use count::Counter;
pub use matching::Change;

/// How long a relay counts the events of a new sink. Delivery waits meanwhile.
const RELAY_COUNT_TIME: Duration = Duration::from_millis(500);

/// What will happen to one sink.
pub struct SinkPlan {
    /// The name in the file, or that of a sink that is gone.
    pub name: ConsumerName,
    /// How the file differs from the record.
    pub change: Change,
    /// The events in the outbox that the sink will get. `None` if they were not counted.
    pub send: Option<Count>,
    /// How many of those its destination has had under the former name, at most.
    pub again: u64,
    /// The events that wait for the former name, and that the new name starts behind.
    pub skipped: u64,
    /// The dead letters under this name, or under the former one.
    pub dead_letters: u64,
}

/// A consumer that retention waits for, although no relay delivers to it.
pub struct Holder {
    /// The consumer's name.
    pub name: ConsumerName,
    /// The events that it keeps from being deleted.
    pub pending: u64,
}

/// What a configuration will do.
#[derive(Default)]
pub struct Plan {
    /// The sinks of the file, and then those that are gone.
    pub sinks: Vec<SinkPlan>,
    /// The consumers that will hold back retention.
    pub holders: Vec<Holder>,
    /// What a person should decide about before the file is deployed.
    pub warnings: Vec<Notice>,
    /// What is so already, or harmless.
    pub advice: Vec<Notice>,
    pub(crate) setups: Setups,
}

impl Plan {
    /// Plans every sink, and counts its events for at most `count_time`.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn read(opened: &OpenSource, config: &Config, count_time: Duration) -> Result<Self> {
        let mut plan = Self::compare(opened, config, None, count_time, true).await?;
        plan.advice.extend(plan.setups.find_conflict());
        Ok(plan)
    }

    /// Plans quickly, and counts only for the sinks that have no checkpoint. `before` replaces the
    /// sinks that the database records.
    pub(crate) async fn read_changes(
        opened: &OpenSource,
        config: &Config,
        before: Option<Vec<SinkMark>>,
    ) -> Result<Self> {
        Self::compare(opened, config, before, RELAY_COUNT_TIME, false).await
    }

    async fn compare(
        opened: &OpenSource,
        config: &Config,
        before: Option<Vec<SinkMark>>,
        count_time: Duration,
        counts_all: bool,
    ) -> Result<Self> {
        let rows = opened.store.checkpoints.progress().await?;
        if rows.is_empty() && !counts_all {
            return Ok(Self::default());
        }
        let totals = sum_by_consumer(&rows);
        let mut strays = Vec::from_iter(totals.keys().copied());
        // A history that cannot be read has its own warning.
        let (_, controls) = opened.store.history.latest().await.unwrap_or_default();
        let is_renamed = |name: &ConsumerName| is_half_renamed(name, &controls, config);
        strays.retain(|name| !config.has_consumer(name) && !is_renamed(name));
        let setups = Setups::read(opened, &config.group, counts_all || !strays.is_empty()).await?;
        strays.retain(|name| setups.find_other_group(name).is_none());
        let before = before.or_else(|| setups.find_sinks());
        let known = Vec::from_iter(totals.keys().copied());
        let changes =
            matching::find_changes(&config.mark_sinks(), &known, &strays, before.as_deref());
        let mut plan = Self { setups, ..Self::default() };
        let counter = Counter { opened, totals: &totals, time: count_time };
        for (name, change) in changes.into_iter().filter(|(name, _)| !is_renamed(name)) {
            let sink = config.sinks.iter().find(|sink| sink.options.name == name);
            let is_counted = counts_all || !totals.contains_key(&name);
            let dead_letters = totals.get(change.former_name().unwrap_or(&name));
            let dead_letters = dead_letters.map_or(0, |total| total.parked);
            let mut one = SinkPlan { name, change, send: None, again: 0, skipped: 0, dead_letters };
            if let Some(sink) = sink.filter(|_| is_counted) {
                one.count(sink, &counter).await?;
            }
            plan.sinks.push(one);
        }
        plan.add_pauses(&controls, config, counts_all);
        plan.add_findings(&strays, &totals, config, opened.tables.is_none());
        Ok(plan)
    }

    /// Adds the pause that guards a former name in the file, and with `adds_all` the others too.
    fn add_pauses(&mut self, controls: &[ActiveControl], config: &Config, adds_all: bool) {
        for active in controls {
            if split_pause(&active.control).is_some_and(|(sink, ..)| config.has_consumer(sink)) {
                let pause = describe_pause(active, &config.format_selection());
                if is_rename_guard(active) {
                    self.warnings.extend(pause);
                } else if adds_all {
                    self.advice.extend(pause);
                }
            }
        }
    }

    fn add_findings(
        &mut self,
        strays: &[&ConsumerName],
        totals: &BTreeMap<&ConsumerName, Total>,
        config: &Config,
        can_rename: bool,
    ) {
        for sink in &self.sinks {
            self.warnings.extend(sink.describe_rename(config, can_rename));
            if let Some((relay, group)) = self.setups.find_other_group(&sink.name) {
                let code = codes::RELAYS_DISAGREE;
                self.warnings.push(code.notice(format!(
                    "sink {} would share its checkpoints with relay {relay} of group {group}; {}",
                    sink.name, code.remedy
                )));
            }
        }
        for &name in strays {
            let pending = totals[name].pending;
            self.holders.push(Holder { name: name.clone(), pending });
            let stray = describe_stray(name, pending, config);
            if self.sinks.iter().any(|sink| sink.name == *name) {
                self.warnings.push(stray);
            } else if self.sinks.iter().all(|sink| sink.change.former_name() != Some(name)) {
                self.advice.push(stray);
            }
        }
    }

    /// Returns a sentence for each sink that sends something else than before, and each warning.
    pub(crate) fn list_sentences(&self) -> Vec<String> {
        let new = self.sinks.iter().filter(|sink| sink.change == Change::New);
        new.map(SinkPlan::describe).chain(Notice::into_texts(self.warnings.clone())).collect()
    }

    pub(crate) fn log(&self) {
        for sink in self.sinks.iter().filter(|sink| sink.change.is_difference()) {
            tracing::info!(event = "sink_planned", sink = %sink.name, "{}", sink.describe());
        }
        self.warnings.iter().chain(&self.advice).for_each(log_notice);
    }
}

impl SinkPlan {
    async fn count(&mut self, sink: &SinkConfig, counter: &Counter<'_>) -> Result<()> {
        self.send = counter.count(&self.name, sink).await?;
        let Some((former, send)) = self.change.former_name().zip(self.send) else { return Ok(()) };
        let waiting = counter.count(former, sink).await?.map_or(0, |count| count.events);
        self.again = send.events.saturating_sub(waiting + self.dead_letters);
        self.skipped = waiting.saturating_sub(send.events);
        Ok(())
    }

    fn describe(&self) -> String {
        let send = self.send.map(|count| format!(", and will get {count} from the outbox"));
        format!("sink {} is {}{}", self.name, self.change, send.unwrap_or_default())
    }

    fn describe_rename(&self, config: &Config, can_rename: bool) -> Option<Notice> {
        let Self { name, again, skipped, dead_letters, .. } = self;
        let former = self.change.former_name()?;
        let mut text = format!("sink {name} looks like sink {former} under a new name, so it ");
        text += &match self.send {
            Some(_) if *skipped > 0 => format!("would leave out {skipped} pending events"),
            Some(Count { is_whole: true, .. }) => format!("would get {again} events again"),
            Some(_) => format!("would get at least {again} events again"),
            None => "would start anew".to_owned(),
        };
        if *dead_letters > 0 {
            text += &format!(", and its keys would pass {dead_letters} dead letters");
        }
        let [old, new] = [former, name].map(|name| quote_word(name.as_str()));
        let selection = config.format_selection();
        text += &if can_rename {
            format!(
                "; to keep its checkpoints, dead letters and pauses, first run postrider consumers \
                 rename {old} {new}{selection}"
            )
        } else {
            format!("; keep name = {:?}, because {SLOT_HAS_NAME}", former.as_str())
        };
        text += &format!(
            "; if it shall start anew, deploy the file, and then run postrider consumers remove \
             {old}{selection}"
        );
        Some(codes::SINK_RENAMED.notice(text))
    }
}
