//! What the live relays run, and where that differs from what is wanted.
//!
//! Invariant: nothing here writes. A live relay without a record, such as a fleet's member or a
//! program's relay, is taken to run the recorded sinks of its group.

use std::collections::BTreeSet;
use std::time::Duration;

use postrider_core::{
    BoundSink, ConsumerName, GroupName, NamedRecord, Notice, RelayStore, Result, SinkMark,
    SinkNames, Timestamp, Wanted, codes,
};
use serde::{Deserialize, Serialize};

use crate::bulletin::list_running;
use crate::history_format::RelaySetup;

/// The kind of the relays' records. It is a stored format.
pub(crate) const KIND: &str = "relay";
/// A roll-out counts as finished when no relay has started or reloaded for this long. The Helm
/// chart starts one about every minute.
const ROLL_OUT_STEP: Duration = Duration::from_secs(120);

/// What a relay says about itself. The fields are a stored format.
#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    /// The relay's id.
    pub relay: String,
    /// Its version and fingerprint.
    pub setup: RelaySetup,
    pub(crate) group: GroupName,
    /// When it has started or reloaded, in milliseconds of its own clock.
    pub(crate) since_ms: u64,
    pub(crate) lease_ttl: Duration,
    pub(crate) sinks: Vec<BoundSink>,
    /// The sinks of a reload that waits for the other relays to agree.
    pub(crate) wish: Option<Vec<BoundSink>>,
    /// The version of what is wanted that the relay has carried out.
    pub(crate) obeyed: u64,
}

impl Record {
    pub(crate) fn new(relay: String, group: &GroupName) -> Self {
        let (setup, since_ms, lease_ttl, sinks, wish, obeyed) = Default::default();
        Self { relay, setup, group: group.clone(), since_ms, lease_ttl, sinks, wish, obeyed }
    }

    /// Returns how the relay runs the sink with this identity.
    pub(crate) fn find(&self, id: &ConsumerName) -> Option<&SinkMark> {
        self.sinks.iter().find(|sink| sink.id == *id).map(|sink| &sink.mark)
    }

    /// Returns how the relay would like to run that sink.
    pub(crate) fn find_wish(&self, id: &ConsumerName) -> Option<&SinkMark> {
        let sinks = self.wish.as_ref().unwrap_or(&self.sinks);
        sinks.iter().find(|sink| sink.id == *id).map(|sink| &sink.mark)
    }
}

/// The live relays of an outbox, as one group sees them.
#[derive(Default)]
pub struct Setups {
    /// The group's live relays that have a record.
    pub live: Vec<Record>,
    /// Those of other groups.
    pub(crate) others: Vec<Record>,
    /// The live relays without a record.
    pub(crate) silent: Vec<Record>,
    /// The records of relays that have crashed.
    pub(crate) dead: Vec<NamedRecord>,
    pub(crate) wanted: Wanted,
    names: SinkNames,
}

impl Setups {
    /// Reads the records of all live relays.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn read(store: &RelayStore, group: &GroupName) -> Result<Self> {
        Self::read_beside(store, group, store.read_wanted().await?).await
    }

    /// A relay writes its own record before it changes `wanted`. So whoever reads in this order
    /// sees the relay that has made each change.
    pub(crate) async fn read_beside(
        store: &RelayStore,
        group: &GroupName,
        wanted: Wanted,
    ) -> Result<Self> {
        let parse = |row: NamedRecord| Some((serde_json::from_str::<Record>(&row.text).ok()?, row));
        let records =
            Vec::from_iter(store.records.read_records(KIND).await?.into_iter().filter_map(parse));
        let marks = wanted.sinks.iter().filter_map(|sink| sink.mark.as_ref());
        let mut groups = BTreeSet::from_iter(marks.map(|mark| &mark.group).chain([group]));
        groups.extend(records.iter().map(|(record, _)| &record.group));
        let mut setups = Self { names: store.names.clone(), ..Self::default() };
        for of in groups {
            let mut running =
                BTreeSet::from_iter(list_running(store, of).await?.iter().map(ToString::to_string));
            for (record, row) in records.iter().filter(|(record, _)| record.group == *of) {
                // A relay that has just been admitted has not joined its group yet.
                match running.remove(&record.relay) || row.age < record.lease_ttl {
                    true if of == group => setups.live.push(record.clone()),
                    true => setups.others.push(record.clone()),
                    false => setups.dead.push(row.clone()),
                }
            }
            let in_use = wanted.sinks.iter().filter(|sink| !sink.is_retired);
            let sinks = in_use
                .filter_map(|it| Some(BoundSink { id: it.id.clone(), mark: it.mark.clone()? }));
            let sinks = Vec::from_iter(sinks.filter(|sink| sink.mark.group == *of));
            let assume = |relay| Record { sinks: sinks.clone(), ..Record::new(relay, of) };
            setups.silent.extend(running.into_iter().map(assume));
        }
        Ok(Self { wanted, ..setups })
    }

    /// Lists the live relays of all groups.
    pub(crate) fn list_all(&self) -> impl Iterator<Item = &Record> + Clone {
        self.live.iter().chain(&self.others).chain(&self.silent)
    }

    pub(crate) fn leave_out(&mut self, relay: &str) {
        for list in [&mut self.live, &mut self.others, &mut self.silent] {
            list.retain(|record| record.relay != relay);
        }
    }

    /// Returns a live relay of any group that has the sink of this name.
    pub(crate) fn find_runner(&self, name: &ConsumerName) -> Option<&Record> {
        let id = self.names.to_id(name);
        self.list_all().find(|record| record.find(&id).is_some())
    }

    /// Describes a relay that holds back a sink's events, because its file is another.
    pub fn find_conflict(&self) -> Option<Notice> {
        let mut pairs =
            self.wanted.sinks.iter().flat_map(|it| self.live.iter().map(move |one| (it, one)));
        let problem = pairs.find_map(|(sink, one)| {
            let (relay, name) = (&one.relay, &sink.name);
            let recorded = sink.mark.as_ref()?;
            if let Some(own) = one.find(&sink.id) {
                let what = own.find_split(recorded)?;
                return Some(format!(
                    "relay {relay} does not deliver sink {name}, because its file has another \
                     {what} than the sink's record"
                ));
            }
            let other = &self.live.iter().find(|other| other.find(&sink.id).is_some())?.relay;
            Some(format!(
                "relay {other} has sink {name} and relay {relay} has not, so that sink's events \
                 wait in the partitions of the latter"
            ))
        })?;
        Some(codes::RELAYS_DISAGREE.notice(problem).with_remedy(
            "give all relays one file, and run postrider config apply and postrider reload with it",
        ))
    }

    /// Returns a conflict that a roll-out no longer explains.
    pub(crate) fn find_lasting_conflict(&self, now: Timestamp) -> Option<Notice> {
        let newest = self.live.iter().map(|record| record.since_ms).max()?;
        self.find_conflict().filter(|_| now.since(Timestamp::from_millis(newest)) >= ROLL_OUT_STEP)
    }

    /// Describes a conflict that may still end with a roll-out.
    pub fn describe_fresh_conflict(&self, now: Timestamp) -> Option<Notice> {
        let conflict =
            self.find_conflict().filter(|_| self.find_lasting_conflict(now).is_none())?;
        Some(conflict.map_problem(|text| format!("{text}, unless a roll-out ends this")))
    }
}
