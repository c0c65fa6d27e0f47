//! Translates between the names that one process gives its sinks, and their identities.
//!
//! Invariant: a name in the process's file keeps its identity until it is pinned again, whatever
//! happens to the sink's record meanwhile.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::{BoundSink, Wanted, choose_id};
use crate::{ActiveControl, ConsumerName, Control, lock};

/// Begins the name of a consumer whose identity is the name of another sink.
const SHADOWED: &str = "stored:";

/// The names of an outbox's sinks. Clones share them. Until they are pinned, as in a program that
/// has no configuration file, each name is its own identity.
#[derive(Clone, Default)]
pub struct SinkNames(Arc<Mutex<Option<View>>>);

#[derive(Default)]
struct View {
    /// The file's sinks. During a reload, those of the new file come before those of the old.
    own: Vec<BoundSink>,
    /// The version of [`Wanted`] under which a relay was allowed to deliver them.
    admitted: Option<u64>,
    /// The recorded name of each identity.
    recorded: BTreeMap<ConsumerName, ConsumerName>,
}

impl View {
    fn to_id(&self, name: &ConsumerName) -> ConsumerName {
        let own = self.own.iter().find(|sink| sink.mark.name == *name).map(|sink| &sink.id);
        let found = own.or_else(|| Some(self.recorded.iter().find(|(_, it)| *it == name)?.0));
        let found = found.cloned().or_else(|| name.as_str().strip_prefix(SHADOWED)?.parse().ok());
        found.unwrap_or_else(|| choose_id(name, |id| self.recorded.contains_key(id)))
    }

    /// Returns no name that this process uses for another sink.
    fn list_names(&self, id: &ConsumerName) -> Vec<ConsumerName> {
        let own = self.own.iter().filter(|sink| sink.id == *id);
        let mut names = Vec::from_iter(own.map(|sink| sink.mark.name.clone()));
        names.dedup();
        let other = self.recorded.get(id).unwrap_or(id);
        if names.is_empty() && self.to_id(other) == *id {
            names.push(other.clone());
        } else if names.is_empty() {
            names.extend(ConsumerName::new(format!("{SHADOWED}{id}")));
        }
        names
    }

    /// Lists the file's sinks that have been given another destination, filter or group, in their
    /// records or by a reload that has yet to replace them.
    fn list_held(&self, wanted: &Wanted) -> Vec<ConsumerName> {
        // An older version says nothing, because the admission may have changed the records.
        let is_newer = self.admitted.is_some_and(|version| wanted.version >= version);
        let is_held = |sink: &&BoundSink| {
            let recorded = wanted.find(&sink.id).and_then(|record| record.mark.as_ref());
            let newest = self.own.iter().find(|it| it.id == sink.id).map(|it| &it.mark);
            let mut marks = recorded.filter(|_| is_newer).into_iter().chain(newest);
            marks.any(|mark| mark.find_split(&sink.mark).is_some())
        };
        self.own.iter().filter(is_held).map(|sink| sink.mark.name.clone()).collect()
    }
}

impl SinkNames {
    /// Fixes the identities of the file's names. A relay passes the version of [`Wanted`] that has
    /// `admitted` it, and from then on gets a [`Control::Hold`] for each sink that is changed.
    pub fn pin(&self, own: Vec<BoundSink>, admitted: Option<u64>) {
        let mut view = lock(&self.0);
        let view = view.get_or_insert_default();
        (view.own, view.admitted) = (own, admitted);
    }

    /// Takes the names of the sinks that the file lacks from their records.
    pub fn learn(&self, wanted: &Wanted) {
        if let Some(view) = &mut *lock(&self.0) {
            view.recorded =
                wanted.sinks.iter().map(|it| (it.id.clone(), it.name.clone())).collect();
        }
    }

    /// Returns the identity under which the database keeps the consumer of this name.
    pub fn to_id(&self, name: &ConsumerName) -> ConsumerName {
        lock(&self.0).as_ref().map_or_else(|| name.clone(), |view| view.to_id(name))
    }

    /// Returns the name of the consumer with this identity.
    pub fn to_name(&self, id: &ConsumerName) -> ConsumerName {
        let names = lock(&self.0).as_ref().map(|view| view.list_names(id));
        names.into_iter().flatten().next().unwrap_or_else(|| id.clone())
    }

    /// Returns the controls in force, with this process's names for the sinks.
    pub fn list_controls(&self, wanted: &Wanted) -> Vec<ActiveControl> {
        let view = lock(&self.0);
        let Some(view) = &*view else { return wanted.controls.clone() };
        let mut all = Vec::new();
        for active in &wanted.controls {
            let names = active.control.sink().map(|id| view.list_names(id));
            all.extend(names.is_none().then(|| active.clone()));
            all.extend(names.into_iter().flatten().map(|name| ActiveControl {
                control: active.control.with_sink(|_| name),
                ..active.clone()
            }));
        }
        all.extend(view.list_held(wanted).into_iter().map(|sink| ActiveControl {
            control: Control::Hold { sink },
            number: 0,
            actor: "another file".to_owned(),
            reason: String::new(),
        }));
        all
    }
}
