//! Matches the sinks of a file with those that the database knows, without I/O.
//!
//! Invariant: a former name is matched with at most one new name.

use std::fmt;

use postrider_core::{ConsumerName, SinkMark};

/// How a sink differs from what the database records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// It has checkpoints, and the recorded settings.
    Unchanged,
    /// It has checkpoints, but no relay has recorded its settings.
    Kept,
    /// It has checkpoints, and this differs: `destination`, `filter`, `group` or `settings`.
    Changed(&'static str),
    /// It has no checkpoint.
    New,
    /// It has no checkpoint, and takes the place of the sink with this name.
    Renamed(ConsumerName),
    /// It has checkpoints, and is not in the file.
    Gone,
}

impl Change {
    /// Returns the word for programs.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Unchanged => "unchanged",
            Self::Kept => "kept",
            Self::Changed(_) => "changed",
            Self::New => "new",
            Self::Renamed(_) => "renamed",
            Self::Gone => "gone",
        }
    }

    /// Returns the name that a renamed sink has in the database.
    pub fn former_name(&self) -> Option<&ConsumerName> {
        if let Self::Renamed(name) = self { Some(name) } else { None }
    }

    /// Returns whether the file is known to differ from the record.
    pub(crate) fn is_difference(&self) -> bool {
        !matches!(self, Self::Unchanged | Self::Kept)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Changed(what) => write!(f, "changed in its {what}"),
            Self::Renamed(former) => write!(f, "renamed from {former}"),
            _ => f.write_str(self.as_str()),
        }
    }
}

/// Returns the change of each sink in `file`, and then the sinks that are gone. `known` are the
/// consumers with checkpoints, and `strays` those of them that nothing will deliver to. `before`
/// has the recorded sinks.
pub(super) fn find_changes(
    file: &[SinkMark],
    known: &[&ConsumerName],
    strays: &[&ConsumerName],
    before: Option<&[SinkMark]>,
) -> Vec<(ConsumerName, Change)> {
    let find_before = |name: &ConsumerName| before?.iter().find(|mark| mark.name == *name);
    let mut gone = strays.to_vec();
    // A consumer that the last relay did not have is no news. It may be a program's subscription.
    gone.retain(|name| before.is_none() || find_before(name).is_some());
    let mut new = Vec::from_iter(file.iter().filter(|sink| !known.contains(&&sink.name)));
    let is_only_pair = new.len() == 1 && gone.len() == 1;
    let rate = |sink: &SinkMark, former: &ConsumerName| match find_before(former) {
        Some(mark) if sink.destination.is_some() => (mark.destination == sink.destination)
            .then_some(if mark.filter == sink.filter { 3 } else { 2 }),
        // Without a record, only the names tell. A sink without a name is named for its kind.
        _ => (former.as_str() == sink.kind || is_only_pair).then_some(1),
    };
    let mut renames = Vec::new();
    for likeness in [3, 2, 1] {
        new.retain(|sink| {
            let at = gone.iter().position(|former| rate(sink, former) == Some(likeness));
            renames.extend(at.map(|at| (&sink.name, gone.remove(at))));
            at.is_none()
        });
    }
    let describe = |sink: &SinkMark| {
        if let Some((_, former)) = renames.iter().find(|(name, _)| **name == sink.name) {
            return Change::Renamed((*former).clone());
        }
        if !known.contains(&&sink.name) {
            return Change::New;
        }
        find_before(&sink.name).map_or(Change::Kept, |mark| compare(mark, sink))
    };
    let gone = gone.into_iter().map(|name| (name.clone(), Change::Gone));
    file.iter().map(|sink| (sink.name.clone(), describe(sink))).chain(gone).collect()
}

fn compare(before: &SinkMark, now: &SinkMark) -> Change {
    let differences = [
        ("destination", before.destination != now.destination),
        ("filter", before.filter != now.filter),
        ("group", before.group != now.group),
        ("settings", before.settings != now.settings),
    ];
    match differences.into_iter().find(|(_, differs)| *differs) {
        _ if now.destination.is_none() => Change::Kept,
        Some((what, _)) => Change::Changed(what),
        None => Change::Unchanged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes sinks as `name=destination`, and describes the changes.
    fn plan(file: &str, known: &str, before: Option<&str>) -> String {
        let parse = |text: &str| {
            Vec::from_iter(text.split(' ').map(|sink| {
                let (name, destination) = sink.split_once('=').unwrap();
                SinkMark {
                    name: name.parse().unwrap(),
                    group: "default".parse().unwrap(),
                    kind: "webhook".to_owned(),
                    destination: Some(destination.to_owned()),
                    receiver: String::new(),
                    filter: String::new(),
                    settings: String::new(),
                }
            }))
        };
        let (file, before) = (parse(file), before.map(parse));
        let names: Vec<ConsumerName> = known.split(' ').map(|it| it.parse().unwrap()).collect();
        let known = Vec::from_iter(&names);
        let mut strays = known.clone();
        strays.retain(|name| file.iter().all(|sink| sink.name != **name));
        let changes = find_changes(&file, &known, &strays, before.as_deref());
        Vec::from_iter(changes.iter().map(|(name, change)| format!("{name} {change}"))).join(", ")
    }

    #[test]
    fn the_destination_tells_which_new_name_belongs_to_the_old_sink() {
        let found = plan("a=2 b=1", "webhook", Some("webhook=1"));
        assert_eq!(found, "a new, b renamed from webhook");
        assert_eq!(plan("a=2", "webhook", Some("webhook=1")), "a new, webhook gone");
    }

    #[test]
    fn without_a_record_the_names_tell() {
        assert_eq!(plan("a=1 b=2", "webhook", None), "a renamed from webhook, b new");
        assert_eq!(plan("a=1 c=2", "b c", None), "a renamed from b, c kept");
        assert_eq!(plan("a=1 b=2", "old", None), "a new, b new, old gone");
    }

    #[test]
    fn a_consumer_that_was_no_sink_before_is_not_gone() {
        assert_eq!(plan("a=1", "a reader", Some("a=1")), "a unchanged");
    }
}
