//! What relays have recorded in the history about their sinks, and where live relays conflict.
//!
//! Invariant: nothing here writes. A relay whose entry in the history has no sinks conflicts with
//! none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{ConsumerName, GroupName, Notice, RelayId, Result, Timestamp, codes};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use crate::config::{Config, SinkMark};
use crate::history_format::{RelaySetup, find_setup};

/// The history is searched in at most `PAGES` pages of `PAGE` entries.
const PAGES: usize = 20;
const PAGE: usize = 50;
/// A roll-out counts as finished when no relay has started or reloaded for this long. The Helm
/// chart starts one about every minute.
const ROLL_OUT_STEP: Duration = Duration::from_secs(120);

/// What a relay adds to the entry of its start or reload. The fields are a stored format.
#[derive(Serialize, Deserialize)]
struct Facts {
    group: GroupName,
    sinks: Vec<SinkMark>,
}

pub(crate) fn format_facts(config: &Config) -> Json {
    json!(Facts { group: config.group.clone(), sinks: config.mark_sinks() })
}

/// A relay's newest start or reload.
pub struct Record {
    /// The relay's id.
    pub relay: String,
    /// Its version and fingerprint.
    pub setup: RelaySetup,
    at: Timestamp,
    facts: Option<Facts>,
}

impl Record {
    fn list_sinks(&self) -> &[SinkMark] {
        self.facts.as_ref().map_or(&[], |facts| &facts.sinks)
    }

    fn has_sink(&self, name: &ConsumerName) -> bool {
        self.list_sinks().iter().any(|sink| sink.name == *name)
    }
}

/// The records that concern a group. Each list has the newest first.
#[derive(Default)]
pub struct Setups {
    /// The group's live relays, as far as the recent history has them.
    pub live: Vec<Record>,
    /// The group's newest relay that is not live.
    stopped: Option<Record>,
    /// The live relays of other groups.
    others: Vec<Record>,
}

impl Setups {
    /// Reads the records of a group. The search ends when it has all live relays, unless it must
    /// find the relays that run consumers of `other_groups`.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn read(opened: &OpenSource, group: &GroupName, other_groups: bool) -> Result<Self> {
        let store = &opened.store;
        let mut members = BTreeMap::from([(group.clone(), store.leases.relays(group).await?)]);
        let is_among = |relay: &str, all: &[RelayId]| all.iter().any(|it| it.as_str() == relay);
        let mut setups = Self::default();
        let mut seen = BTreeSet::new();
        let mut before = None;
        for _ in 0..PAGES {
            let entries = store.history.list(before, PAGE).await?;
            before = entries.last().map(|entry| entry.number);
            for entry in &entries {
                let Some(setup) = find_setup(entry).and_then(RelaySetup::parse) else { continue };
                let relay = entry.action.actor.clone();
                if !seen.insert(relay.clone()) {
                    continue;
                }
                let facts = Facts::deserialize(&entry.facts).ok();
                let of = facts.as_ref().map_or(group, |facts| &facts.group).clone();
                if !members.contains_key(&of) {
                    members.insert(of.clone(), store.leases.relays(&of).await?);
                }
                let is_live = is_among(&relay, &members[&of]);
                let record = Record { relay, setup, at: entry.at, facts };
                match (of == *group, is_live) {
                    (true, true) => setups.live.push(record),
                    (true, false) => drop(setups.stopped.get_or_insert(record)),
                    (false, true) => setups.others.push(record),
                    (false, false) => {}
                }
            }
            let has_all = setups.live.len() == members[group].len() && setups.newest().is_some();
            if entries.len() < PAGE || (has_all && !other_groups) {
                break;
            }
        }
        Ok(setups)
    }

    fn newest(&self) -> Option<&Record> {
        self.live.first().or(self.stopped.as_ref())
    }

    /// Returns the sinks that the group runs, or ran last. `None` if its relay has recorded none.
    pub(crate) fn find_sinks(&self) -> Option<Vec<SinkMark>> {
        Some(self.newest()?.facts.as_ref()?.sinks.clone())
    }

    pub(crate) fn has_other_groups(&self) -> bool {
        !self.others.is_empty()
    }

    /// Returns the live relay of another group that has a sink of this name.
    pub(crate) fn find_other_group(&self, name: &ConsumerName) -> Option<(&str, &GroupName)> {
        let record = self.others.iter().find(|record| record.has_sink(name))?;
        Some((&record.relay, &record.facts.as_ref()?.group))
    }

    /// Returns whether a live relay of any group has a sink of this name.
    pub(crate) fn is_run_elsewhere(&self, name: &ConsumerName) -> bool {
        self.live.iter().chain(&self.others).any(|record| record.has_sink(name))
    }

    /// Describes two live relays that split the events of a sink between different receivers.
    pub(crate) fn find_conflict(&self) -> Option<Notice> {
        let known = Vec::from_iter(self.live.iter().filter(|record| record.facts.is_some()));
        let (first, rest) = known.split_first()?;
        let in_group =
            rest.iter().find_map(|other| compare(first, other).or(compare(other, first)));
        let across_groups = || {
            first.list_sinks().iter().find_map(|SinkMark { name, .. }| {
                let (relay, group) = self.find_other_group(name)?;
                Some(report(format!(
                    "relay {} shares the checkpoints of sink {name} with relay {relay} of group \
                     {group}",
                    first.relay
                )))
            })
        };
        in_group.or_else(across_groups)
    }

    /// Returns whether two live relays split the events of a sink.
    pub fn has_conflict(&self) -> bool {
        self.find_conflict().is_some()
    }

    /// Returns a conflict that a roll-out no longer explains.
    pub(crate) fn find_lasting_conflict(&self, now: Timestamp) -> Option<Notice> {
        let conflict = self.find_conflict()?;
        (now.since(self.live[0].at) >= ROLL_OUT_STEP).then_some(conflict)
    }

    /// Describes a conflict that may still end with a roll-out.
    pub fn describe_fresh_conflict(&self, now: Timestamp) -> Option<Notice> {
        if self.find_lasting_conflict(now).is_some() {
            return None;
        }
        Some(
            self.find_conflict()?
                .map_problem(|text| format!("{text}, unless a roll-out ends this")),
        )
    }
}

fn report(problem: String) -> Notice {
    codes::RELAYS_DISAGREE.notice(problem).with_remedy(codes::RELAYS_DISAGREE.remedy)
}

/// Describes a sink of `one` that `other` lacks, or feeds in another way.
fn compare(one: &Record, other: &Record) -> Option<Notice> {
    let (first, second) = (&one.relay, &other.relay);
    one.list_sinks().iter().find_map(|sink| {
        let name = &sink.name;
        let Some(twin) = other.list_sinks().iter().find(|twin| twin.name == *name) else {
            // These events only wait, so a replay would repeat them among newer ones.
            let notice = report(format!(
                "relay {first} has sink {name} and relay {second} has not, so that sink gets no \
                 events from the partitions of the latter"
            ));
            return Some(notice.with_remedy(
                "a second service needs a group of its own in [relay]; otherwise give all relays \
                 one file, and run postrider reload",
            ));
        };
        let differs = [
            ("destinations, so each gets", twin.receiver != sink.receiver),
            ("filters, so each applies to", twin.filter != sink.filter),
        ];
        let (what, _) = differs.into_iter().find(|(_, differs)| *differs)?;
        Some(report(format!(
            "relays {first} and {second} give sink {name} different {what} only a part of the \
             events"
        )))
    })
}
