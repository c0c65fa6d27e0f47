//! What is wanted of an outbox's relays: the sinks that it has, and the controls in force.
//!
//! All of it is one named record, so each change is one write and is never half done.
//!
//! Invariant: checkpoints, dead letters and controls are stored under a sink's identity, which
//! never changes. No two sinks have the same identity or the same name.

mod journal;
mod names;
mod upgrade;

use serde::{Deserialize, Serialize};

use crate::limits::MAX_NAME_BYTES;
use crate::{ActiveControl, ConsumerName, Error, GroupName, Result, codes};
pub use names::SinkNames;

/// The kind and the name of the record. It is a stored format, which the stores' SQL names too.
pub const WANTED_KIND: &str = "wanted";

/// What a file says about a sink, without any secret. The fields are a stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkMark {
    /// The sink's name in that file.
    pub name: ConsumerName,
    /// The group of the file's relays.
    pub group: GroupName,
    /// The sink's `kind`.
    pub kind: String,
    /// A hash of where the events go. `None` if an `env:` or `file:` value was not looked up.
    pub destination: Option<String>,
    /// The same without a file's name. Relays must agree on it, but each needs a file of its own.
    pub receiver: String,
    /// A hash of the filter.
    pub filter: String,
    /// A hash of the settings, without the name, the start, secrets and paths.
    pub settings: String,
}

impl SinkMark {
    /// Names what keeps relays with these two marks from sharing a sink's partitions.
    pub fn find_split(&self, other: &Self) -> Option<&'static str> {
        let differences = [
            ("destination", self.receiver != other.receiver),
            ("filter", self.filter != other.filter),
            ("group", self.group != other.group),
        ];
        differences.into_iter().find(|(_, differs)| *differs).map(|(what, _)| what)
    }
}

/// A sink of a file, with its identity. The fields are a stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundSink {
    /// The identity of the sink's record.
    pub id: ConsumerName,
    /// What the file says.
    pub mark: SinkMark,
}

/// What the database knows about a sink. Its start is in its checkpoints. The fields are a stored
/// format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkRecord {
    /// The identity. It is the sink's first name, unless another sink has had that name before.
    pub id: ConsumerName,
    /// The name that files should give it.
    pub name: ConsumerName,
    /// Its earlier names, under which a file still finds it.
    pub former: Vec<ConsumerName>,
    /// Where its events must go. `None` until a relay has run it.
    pub mark: Option<SinkMark>,
    /// Whether it has left the file, so that a relay need not have it.
    pub is_retired: bool,
    /// The marks that an operator has replaced since a relay last ran `mark`. A relay that restarts
    /// with one of them must not undo the operator's change.
    pub replaced: Vec<SinkMark>,
}

impl SinkRecord {
    /// Returns the record of a sink about which nothing else is known.
    pub fn new(id: ConsumerName, name: ConsumerName) -> Self {
        Self { id, name, former: Vec::new(), mark: None, is_retired: false, replaced: Vec::new() }
    }

    /// Gives the sink a new name, and keeps the present one among the earlier names.
    pub fn rename(&mut self, name: &ConsumerName) {
        self.former.push(std::mem::replace(&mut self.name, name.clone()));
        self.former.retain(|former| former != name);
    }

    /// Returns whether `mark` has the recorded destination, filter and group.
    pub fn has_route(&self, mark: &SinkMark) -> bool {
        self.mark.as_ref().is_some_and(|own| own.find_split(mark).is_none())
    }

    /// Returns whether an operator has replaced the destination, filter and group of `mark`.
    pub fn has_replaced(&self, mark: &SinkMark) -> bool {
        self.replaced.iter().any(|old| old.find_split(mark).is_none())
    }

    /// Returns whether the sink has or had this name.
    pub fn is_called(&self, name: &ConsumerName) -> bool {
        self.name == *name || self.former.contains(name)
    }
}

/// The sinks and the controls of an outbox. The fields are a stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The version of the record, or 0 if there is none yet.
    #[serde(skip)]
    pub version: u64,
    /// What [`News::revision`](crate::News::revision) was when this was read.
    #[serde(skip)]
    pub revision: u64,
    /// Whether it has parts that were found in the history, and that the record lacks.
    #[serde(skip)]
    pub is_unsaved: bool,
    /// The number of the last history entry whose controls were taken over.
    imported: u64,
    /// The sinks.
    pub sinks: Vec<SinkRecord>,
    /// The controls in force, oldest first. They name sinks by their identities.
    pub controls: Vec<ActiveControl>,
}

impl Wanted {
    /// Parses the record's text.
    ///
    /// # Errors
    /// `Corrupt` if it can't be read.
    pub fn parse(text: &str) -> Result<Self> {
        serde_json::from_str(text).map_err(|_| {
            Error::corrupt("the record of the sinks and controls can't be read")
                .with_remedy(codes::CONTROLS_READ.remedy)
                .with_code(codes::CONTROLS_READ)
        })
    }

    /// Returns the sink with this identity.
    pub fn find(&self, id: &ConsumerName) -> Option<&SinkRecord> {
        self.sinks.iter().find(|sink| sink.id == *id)
    }

    /// Returns the sink with this identity, which gets a record under `name` if it has none.
    pub fn find_or_add(&mut self, id: &ConsumerName, name: &ConsumerName) -> &mut SinkRecord {
        let at = self.sinks.iter().position(|sink| sink.id == *id).unwrap_or_else(|| {
            self.free_name(name);
            self.sinks.push(SinkRecord::new(id.clone(), name.clone()));
            self.sinks.len() - 1
        });
        &mut self.sinks[at]
    }

    /// Makes every sink forget that it has had this name.
    pub fn free_name(&mut self, name: &ConsumerName) {
        self.sinks.iter_mut().for_each(|sink| sink.former.retain(|former| former != name));
    }

    /// Returns the identity that a new sink of this name gets.
    pub fn choose_id(&self, name: &ConsumerName) -> ConsumerName {
        choose_id(name, |id| self.find(id).is_some())
    }

    /// Returns the identity of each name in a file. A name belongs to the sink that has it, or else
    /// to the sink that had it, if the file has no other name for that sink.
    pub fn identify(&self, names: &[ConsumerName]) -> Vec<ConsumerName> {
        let mut ids: Vec<ConsumerName> = Vec::new();
        for name in names {
            let is_unclaimed = |it: &SinkRecord| !names.contains(&it.name) && !ids.contains(&it.id);
            let mut sinks = self.sinks.iter();
            let found = sinks.clone().find(|sink| sink.name == *name);
            let found = found.or_else(|| sinks.find(|it| it.is_called(name) && is_unclaimed(it)));
            let is_taken = |id: &ConsumerName| {
                self.find(id).is_some() || ids.contains(id) || (id != name && names.contains(id))
            };
            let id = found.map_or_else(|| choose_id(name, is_taken), |sink| sink.id.clone());
            ids.push(id);
        }
        ids
    }

    /// Pairs the sinks of a file with their [identities](Self::identify).
    pub fn bind(&self, marks: Vec<SinkMark>) -> Vec<BoundSink> {
        let ids = self.identify(&Vec::from_iter(marks.iter().map(|mark| mark.name.clone())));
        ids.into_iter().zip(marks).map(|(id, mark)| BoundSink { id, mark }).collect()
    }

    /// Gives the controls of the sink `from` to the sink `to`.
    pub fn move_controls(&mut self, from: &ConsumerName, to: &ConsumerName) {
        let sinks = self.controls.iter_mut().filter_map(|active| active.control.sink_mut());
        sinks.filter(|sink| *sink == from).for_each(|sink| *sink = to.clone());
    }
}

/// Returns the name, with a number after it if the name itself is taken.
fn choose_id(name: &ConsumerName, is_taken: impl Fn(&ConsumerName) -> bool) -> ConsumerName {
    let stem = &name.as_str()[..name.as_str().floor_char_boundary(MAX_NAME_BYTES - 12)];
    let numbered = (2_u32..).filter_map(|n| ConsumerName::new(format!("{stem}-{n}")).ok());
    let mut all = std::iter::once(name.clone()).chain(numbered);
    all.find(|id| !is_taken(id)).expect("few identities are taken")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identify(wanted: &Wanted, file: &str) -> String {
        let names = Vec::from_iter(file.split(' ').map(|name| name.parse().unwrap()));
        Vec::from_iter(wanted.identify(&names).iter().map(ToString::to_string)).join(" ")
    }

    #[test]
    fn each_name_of_a_sink_finds_it_and_no_two_names_share_it() {
        let [a, b, c] = ["a", "b", "c"].map(|name| ConsumerName::new(name).unwrap());
        let mut wanted = Wanted::default();
        wanted.find_or_add(&a, &a).rename(&b);
        wanted.find_or_add(&a, &a).rename(&c);
        for (file, ids) in [("a", "a"), ("b", "a"), ("c", "a"), ("a c", "a-2 a"), ("b a", "a a-2")]
        {
            assert_eq!(identify(&wanted, file), ids, "{file}");
        }
        assert_eq!(identify(&wanted, "a c a-2"), "a-3 a a-2");
    }
}
