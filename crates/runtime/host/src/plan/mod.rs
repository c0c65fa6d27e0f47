//! Says what a configuration will do, by comparing it with what the database records. `postrider
//! config plan`, a reload and a starting relay all report this.
//!
//! Invariant: nothing is written.

mod count;
mod matching;

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{ActiveControl, ConsumerName, Notice, Result, SinkMark, codes, pluralise};

use crate::admission::{Comparison, advise_rename, list_recorded};
use crate::config::{Config, SinkConfig};
use crate::error::log_notice;
use crate::pauses::describe_pause;
use crate::progress::{Total, describe_stray, sum_by_consumer};
use crate::reason::quote_word;
use crate::setups::Setups;
use crate::starts::check_starts;
pub use count::Count;
use count::Counter;
pub use matching::Change;

/// How long a relay counts the events of a new sink. Delivery waits meanwhile.
const RELAY_COUNT_TIME: Duration = Duration::from_millis(500);

/// Who makes a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// A person, who can still keep the file from being deployed, and lets one count take so long.
    Before(Duration),
    /// A relay that applies the file now. It counts only for the sinks that have no checkpoint.
    Applying,
}

/// What will happen to one sink.
pub struct SinkPlan {
    /// The name in the file, or that of a sink that is gone.
    pub name: ConsumerName,
    /// How the file differs from the record.
    pub change: Change,
    /// The events in the outbox that the sink will get. `None` if they were not counted.
    pub send: Option<Count>,
    /// How many of those its destination has had already, at most.
    pub again: u64,
    /// The events that wait for the former name or source, and that the sink starts behind.
    pub skipped: u64,
    /// The dead letters under this name, or under the former one.
    pub dead_letters: u64,
}

/// What a configuration will do.
#[derive(Default)]
pub struct Plan {
    /// The sinks of the file, and then those that are gone.
    pub sinks: Vec<SinkPlan>,
    /// The consumers that retention will wait for although no relay delivers to them, each with the
    /// number of events that it keeps from being deleted.
    pub holders: BTreeMap<ConsumerName, u64>,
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
    /// When the database fails, or a new sink's start lies outside the kept events.
    pub async fn read(opened: &OpenSource, config: &Config, count_time: Duration) -> Result<Self> {
        check_starts(opened, &Vec::from_iter(&config.sinks)).await?;
        let wanted = opened.store.read_wanted().await?;
        let sinks = wanted.bind(config.mark_sinks());
        let before = list_recorded(&wanted, &config.group, &sinks);
        let mut plan = Self::compare(opened, config, before, Stage::Before(count_time)).await?;
        let comparison = Comparison { config, sinks: &sinks, setups: &plan.setups };
        if plan.warnings.iter().all(|notice| notice.code != Some(codes::SINK_RENAMED)) {
            plan.warnings.extend(comparison.find_rename(opened).await?);
        }
        plan.warnings.extend(comparison.find_split());
        plan.add_pauses(&opened.store.names.list_controls(&wanted), config);
        plan.advice.extend(plan.setups.find_conflict());
        Ok(plan)
    }

    /// Compares the file with the sinks that were recorded `before` its admission.
    pub(crate) async fn compare(
        opened: &OpenSource,
        config: &Config,
        before: Option<Vec<SinkMark>>,
        stage: Stage,
    ) -> Result<Self> {
        let (counts_all, count_time) = match stage {
            Stage::Before(time) => (true, time),
            Stage::Applying => (false, RELAY_COUNT_TIME),
        };
        let setups = Setups::read(&opened.store, &config.group).await?;
        let mut rows = opened.store.checkpoints.progress().await?;
        // A reader is no sink under a former name, and `status` reports one that was removed.
        rows.retain(|row| !config.is_reader(&row.consumer));
        if rows.is_empty() && !counts_all {
            return Ok(Self { setups, ..Self::default() });
        }
        let totals = sum_by_consumer(&rows);
        let mut strays = Vec::from_iter(totals.keys().copied());
        let is_of_others =
            |name| setups.find_runner(name).is_some_and(|it| it.group != config.group);
        strays.retain(|name| !config.has_consumer(name) && !is_of_others(*name));
        let known = Vec::from_iter(totals.keys().copied());
        let changes =
            matching::find_changes(&config.mark_sinks(), &known, &strays, before.as_deref());
        let mut plan = Self { setups, ..Self::default() };
        let counter = Counter { opened, totals: &totals, time: count_time };
        for (name, change) in changes {
            let is_counted = counts_all || !totals.contains_key(&name);
            let dead_letters = totals.get(change.former_name().unwrap_or(&name));
            let dead_letters = dead_letters.map_or(0, |total| total.parked);
            let mut one = SinkPlan { name, change, send: None, again: 0, skipped: 0, dead_letters };
            if is_counted && let Some(sink) = config.find_sink(&one.name) {
                one.count(sink, &counter).await?;
            }
            plan.sinks.push(one);
        }
        if stage != Stage::Applying {
            plan.add_repeats(&config.mark_sinks(), &before.unwrap_or_default());
        }
        let sinks = plan.setups.wanted.bind(config.mark_sinks());
        let comparison = Comparison { config, sinks: &sinks, setups: &plan.setups };
        plan.warnings.extend(comparison.list_replaced());
        plan.add_former_names(opened, config);
        plan.add_findings(&strays, &totals, config, stage);
        Ok(plan)
    }

    /// Finds the new sinks that repeat what a recorded sink has delivered: a copy of a sink, one
    /// whose consumer was removed, or any sink after a change of the source's kind.
    fn add_repeats(&mut self, file: &[SinkMark], before: &[SinkMark]) {
        for sink in self.sinks.iter_mut().filter(|sink| sink.change == Change::New) {
            let own = file.iter().find(|mark| mark.name == sink.name);
            let is_twin = |mark: &&SinkMark| {
                own.is_some_and(|own| {
                    own.destination == mark.destination && own.filter == mark.filter
                })
            };
            if let Some(twin) = before.iter().find(is_twin)
                && let Some(count) = sink.send.filter(|count| count.events > 0)
            {
                sink.again = count.events;
                let problem = format!(
                    "sink {} has no checkpoint in this source, and would send {count} to a \
                     destination that sink {} has had",
                    sink.name, twin.name
                );
                let notice = codes::CONSUMER_NEW.notice(problem);
                self.warnings.push(notice.with_remedy("if they have arrived already, set `from`"));
            }
        }
    }

    fn add_pauses(&mut self, controls: &[ActiveControl], config: &Config) {
        let own = controls
            .iter()
            .filter(|it| it.control.sink().is_some_and(|it| config.has_consumer(it)));
        self.advice
            .extend(own.filter_map(|active| describe_pause(active, &config.format_selection())));
    }

    fn add_former_names(&mut self, opened: &OpenSource, config: &Config) {
        for old in config.sinks.iter().map(|sink| &sink.options.name) {
            let record = self.setups.wanted.find(&opened.store.names.to_id(old));
            self.advice.extend(record.filter(|record| record.name != *old).map(|record| {
                Notice::from(format!("sink {old} was renamed to {}", record.name))
                    .with_remedy("give it its new name in the file")
            }));
        }
    }

    fn add_findings(
        &mut self,
        strays: &[&ConsumerName],
        totals: &BTreeMap<&ConsumerName, Total>,
        config: &Config,
        stage: Stage,
    ) {
        for sink in &self.sinks {
            self.warnings.extend(sink.describe_rename(config, stage));
            if sink.change == Change::New && sink.skipped > 0 {
                let (name, events) = (&sink.name, pluralise(sink.skipped, "event"));
                let problem =
                    format!("sink {name} never gets the {events} that it awaits in the feed");
                let remedy = "let the old file deliver them first, or set from = \"oldest\"";
                self.warnings.push(codes::CONSUMER_NEW.notice(problem).with_remedy(remedy));
            }
        }
        for &name in strays {
            self.holders.insert(name.clone(), totals[name].pending);
            let stray = describe_stray(name, totals, config);
            if self.sinks.iter().any(|sink| sink.name == *name) {
                self.warnings.push(stray);
            } else if stage == Stage::Applying
                || self.sinks.iter().all(|sink| sink.change.former_name() != Some(name))
            {
                self.advice.push(stray);
            }
        }
    }

    /// Returns a sentence for each sink that differs from its record.
    pub fn list_changes(&self) -> Vec<String> {
        self.sinks.iter().filter(|it| it.change.is_difference()).map(SinkPlan::describe).collect()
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
        if let (Change::New, Some(Count { events, is_whole: true })) = (&self.change, self.send) {
            self.skipped = counter.count_left_in_feed(&self.name).await?.saturating_sub(events);
        }
        let Some((former, send)) = self.change.former_name().zip(self.send) else { return Ok(()) };
        let waiting = counter.count(former, sink).await?.map_or(0, |count| count.events);
        self.again = send.events.saturating_sub(waiting + self.dead_letters);
        self.skipped = waiting.saturating_sub(send.events);
        Ok(())
    }

    fn describe(&self) -> String {
        let send = self.send.map(|count| format!(", and will get {count} from the outbox"));
        // Whoever reads this has not renamed the sink, so it starts anew.
        let former = self.change.former_name().map(|former| format!("new, in place of {former}"));
        let change = former.unwrap_or_else(|| self.change.to_string());
        format!("sink {} is {change}{}", self.name, send.unwrap_or_default())
    }

    fn describe_rename(&self, config: &Config, stage: Stage) -> Option<Notice> {
        let Self { name, dead_letters, .. } = self;
        let former = self.change.former_name()?;
        let will = if stage == Stage::Applying { "will" } else { "would" };
        let [again, skipped] = [self.again, self.skipped].map(|count| pluralise(count, "event"));
        let harm = match self.send {
            Some(_) if self.skipped > 0 => format!("never get the {skipped} that {former} awaits"),
            Some(Count { is_whole: true, .. }) => format!("get {again} again"),
            Some(_) => format!("get at least {again} again"),
            None => "start anew".to_owned(),
        };
        let mut text = format!("sink {name} looks like sink {former} under a new name, so it ");
        text += &format!("{will} {harm}");
        if *dead_letters > 0 {
            text += &format!(", and not wait for its {}", pluralise(*dead_letters, "dead letter"));
        }
        let mut remedy = advise_rename(config, former, name);
        if stage == Stage::Applying {
            let (name, selection) = (quote_word(name.as_str()), config.format_selection());
            remedy = format!(
                "stop the relays, and run postrider consumers remove {name}{selection}; {remedy}"
            );
        }
        Some(codes::SINK_RENAMED.notice(text).with_remedy(remedy))
    }
}
