//! Reads the list of a fleet's members, and tracks it from one read to the next.
//!
//! Invariant: a member runs only with the current values of its file or row. So an edit that makes
//! them invalid stops the member, because the edit may have been meant to withdraw the former
//! destination.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, bail};
use postrider_adapter::MemberRows;
use postrider_adapter::fleet_codes::{FLEET_LIST, FLEET_SAME_DATABASE};
use postrider_core::{Error, Notice, Result};
use postrider_settings::{Problem, Problems, suggest};
use tokio::sync::Mutex;

use super::entries::{Entries, read_folder, read_rows};
use super::member::{Member, summarize_problems};
use super::model::Config;
use super::template::FleetTemplate;
use crate::error::{NotReady, Usage};

/// A changed file is used only after it has stayed the same for this long, because editors save in
/// several steps.
const SETTLING_TIME: Duration = Duration::from_millis(200);
/// The timeout for reading the list, because a network file system can hang.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// The members of a fleet. The default is a list that was not read yet.
#[derive(Clone, Default)]
pub struct MemberList {
    /// The members that can run, by name. An unchanged member keeps its `Arc` across reads.
    pub members: BTreeMap<String, Arc<Member>>,
    /// Why each of the other listed members cannot run, by name.
    pub refused: BTreeMap<String, Notice>,
    /// For each invalid member, a hash that is equal for members with the same mistakes.
    pub mistakes: BTreeMap<String, u64>,
    /// The members that are refused because they share an outbox, each with that outbox's hash.
    /// Such a member may still run if the outbox's database names it as the owner (see the module
    /// `owner`).
    pub(crate) contested: BTreeMap<String, (Arc<Member>, u64)>,
    /// A hash of where each member's outbox is.
    pub(crate) outboxes: BTreeMap<String, u64>,
    /// The refused members whose file had values before. An empty file stays refused for them, or
    /// they would fall back to the template's values.
    emptied: BTreeSet<String>,
    /// The template that `members` were checked against.
    template: Weak<FleetTemplate>,
    /// Held during a read, so that a folder that hangs does not block one more thread at each
    /// attempt.
    reading: Arc<Mutex<()>>,
}

impl MemberList {
    /// Reads the folder or runs the query. Returns whether anything has changed.
    ///
    /// # Errors
    /// When the list can't be read as a whole. `self` is then unchanged, as it is when the call is
    /// cancelled.
    pub async fn refresh(&mut self, fleet: &Arc<FleetTemplate>) -> Result<bool> {
        let new = self.read(fleet, |old, fleet, entries| old.apply(fleet, entries)).await?;
        let has_changed = new.members != self.members
            || new.refused != self.refused
            || new.contested != self.contested
            || new.outboxes != self.outboxes;
        *self = new;
        Ok(has_changed)
    }

    /// Checks a reloaded template against the members, before it replaces the running one.
    ///
    /// # Errors
    /// When the template would stop most of the members, as a misspelt label does.
    pub(crate) async fn check_template(&self, fleet: &Arc<FleetTemplate>) -> anyhow::Result<()> {
        let mut new = self.clone();
        if new.refresh(fleet).await.is_err() {
            let fleet = Arc::clone(fleet);
            let known = self.members.iter().map(|(name, it)| (name.clone(), Ok(Member::clone(it))));
            let known: Entries = known.collect();
            new = tokio::task::spawn_blocking(move || new.apply(&fleet, known)).await?;
        }
        let lost = self.members.keys().filter(|name| !new.members.contains_key(*name));
        let causes = Vec::from_iter(lost.filter_map(|name| new.refused.get(name)));
        let all = self.members.len();
        if causes.len() * 2 > all {
            bail!("the file would stop {} of {all} members: {}", causes.len(), causes[0]);
        }
        Ok(())
    }

    /// Reads the members' files or rows, and passes the result to `then` on a thread that may
    /// block.
    async fn read<T: Send + 'static>(
        &self,
        fleet: &Arc<FleetTemplate>,
        then: impl FnOnce(&Self, &Arc<FleetTemplate>, Entries) -> T + Send + 'static,
    ) -> Result<T> {
        const WHAT: &str = "read the list of members";
        let read = async {
            let rows = match (&fleet.settings.query, &fleet.control) {
                (Some(sql), Some(Config { source, .. })) => {
                    Some(source.adapter.query_members(&source.section, sql).await?)
                }
                _ => None,
            };
            let guard = Arc::clone(&self.reading).lock_owned().await;
            let old = self.clone();
            let fleet = Arc::clone(fleet);
            let task = tokio::task::spawn_blocking(move || {
                let _guard = guard;
                old.read_entries(&fleet, rows).map(|entries| then(&old, &fleet, entries))
            });
            task.await.map_err(|cause| Error::transient(WHAT).with_source(cause))?
        };
        let result = tokio::time::timeout(READ_TIMEOUT, read).await;
        let result = result.unwrap_or_else(|late| Err(Error::transient(WHAT).with_source(late)));
        result.map_err(|error| {
            let code = error.code().unwrap_or(FLEET_LIST);
            error.with_code(code)
        })
    }

    fn read_entries(&self, fleet: &FleetTemplate, rows: Option<MemberRows>) -> Result<Entries> {
        let keys = fleet.list_member_keys();
        let folder = match (rows, &fleet.settings.folder) {
            (Some(rows), _) => return read_rows(&rows, &keys),
            (None, Some(folder)) => folder,
            (None, None) => return Err(Error::permanent("the list's reference was not looked up")),
        };
        let had_values = |name: &str| match self.members.get(name) {
            Some(old) => old.has_values(),
            None => self.emptied.contains(name),
        };
        let first = read_folder(folder, &keys, &had_values)?;
        let good = first.values().flatten();
        // The first read does not wait for files to settle, because a command reads only once. Nor
        // does a read that finds no change.
        if self.template.ptr_eq(&Weak::new()) || good.eq(self.members.values().map(Arc::as_ref)) {
            return Ok(first);
        }
        std::thread::sleep(SETTLING_TIME);
        Ok(self.keep_settled(&first, read_folder(folder, &keys, &had_values)?))
    }

    /// Returns `second`, but keeps the current state of each member that differs between the two
    /// reads.
    fn keep_settled(&self, first: &Entries, mut second: Entries) -> Entries {
        for name in BTreeSet::from_iter(first.keys().chain(second.keys()).cloned()) {
            let [one, other] =
                [first, &second].map(|all| all.get(&name).map(|it| it.as_ref().ok()));
            if one != other {
                second.remove(&name);
                second.extend(self.members.get(&name).map(|old| (name, Ok(Member::clone(old)))));
            }
        }
        second
    }

    fn apply(&self, fleet: &Arc<FleetTemplate>, entries: Entries) -> Self {
        let reading = Arc::clone(&self.reading);
        let mut new = Self { template: Arc::downgrade(fleet), reading, ..Self::default() };
        let is_same_template = self.template.ptr_eq(&new.template);
        for (name, entry) in entries {
            let old = self.members.get(&name);
            let known = self.outboxes.get(&name).copied();
            let check = |member: Arc<Member>| -> Result<_, Problems> {
                match old.filter(|old| **old == member) {
                    Some(old) if is_same_template => Ok((Arc::clone(old), known)),
                    same => {
                        let outbox = fleet.configure(&member)?.source.identify();
                        Ok((same.cloned().unwrap_or(member), outbox))
                    }
                }
            };
            match entry.map(Arc::new).and_then(check) {
                Ok((member, outbox)) => {
                    new.outboxes.extend(outbox.map(|outbox| (name.clone(), outbox)));
                    new.members.insert(name, member);
                }
                Err(problems) => {
                    if old.is_some_and(|old| old.has_values()) || self.emptied.contains(&name) {
                        new.emptied.insert(name.clone());
                    }
                    new.mistakes.insert(name.clone(), hash_mistakes(&problems));
                    new.refused.insert(name, summarize_problems(&problems));
                }
            }
        }
        if is_same_template {
            new.update_outboxes(fleet, &self.outboxes);
        }
        new.refuse_duplicates(&self.outboxes);
        new
    }

    /// Recomputes the members' outbox hashes where needed, because a rewritten secret can move a
    /// member to another database although its file or row is unchanged.
    ///
    /// Reading all secrets is slow. So they are all read only if some member's secret was found to
    /// name another database, or a member is about to start on an outbox that it did not have
    /// before.
    fn update_outboxes(&mut self, fleet: &FleetTemplate, before: &BTreeMap<String, u64>) {
        let list_claimed = |list: &Self| -> BTreeSet<u64> {
            let new = list.outboxes.iter().filter(|&(name, at)| before.get(name) != Some(at));
            new.map(|(_, at)| *at).collect()
        };
        let mut needs_all = fleet.has_moved_member.swap(false, Ordering::Relaxed);
        let claimed = list_claimed(self);
        if !claimed.is_empty() {
            self.identify_again(fleet, |outbox| claimed.contains(&outbox));
            let mut admitted = self.clone();
            admitted.refuse_duplicates(before);
            needs_all |= !list_claimed(&admitted).is_empty();
        }
        if needs_all {
            self.identify_again(fleet, |_| true);
        }
    }

    fn identify_again(&mut self, fleet: &FleetTemplate, is_wanted: impl Fn(u64) -> bool) {
        for (name, outbox) in &mut self.outboxes {
            if is_wanted(*outbox) {
                *outbox = fleet.identify(&self.members[name]).unwrap_or(*outbox);
            }
        }
    }

    /// Refuses the members that share an outbox, except a member that had this outbox `before`.
    /// Guessing between them could send one tenant's events to another tenant.
    fn refuse_duplicates(&mut self, before: &BTreeMap<String, u64>) {
        let mut groups: HashMap<u64, Vec<String>> = HashMap::new();
        for (name, outbox) in &self.outboxes {
            groups.entry(*outbox).or_default().push(name.clone());
        }
        for (outbox, names) in &groups {
            for name in names.iter().filter(|name| before.get(*name) != Some(outbox)) {
                let Some(other) = names.iter().find(|other| *other != name) else { continue };
                let text = describe_duplicate(name, other);
                let member = self.members.remove(name);
                self.contested.extend(member.map(|member| (name.clone(), (member, *outbox))));
                self.outboxes.remove(name);
                self.refused.insert(name.clone(), text);
            }
        }
    }
}

/// Hashes the problems without their file and their locations.
fn hash_mistakes(problems: &Problems) -> u64 {
    let mistakes = Vec::from_iter(problems.list().iter().map(|one| (&one.key, &*one.text)));
    BuildHasherDefault::<DefaultHasher>::default().hash_one(mistakes)
}

fn describe_duplicate(name: &str, other: &str) -> Notice {
    let problem = format!("{name} has the same outbox as the member {other}");
    FLEET_SAME_DATABASE
        .notice(problem)
        .with_remedy("give each its own database, or remove one of them")
}

impl FleetTemplate {
    fn identify(&self, member: &Member) -> Option<u64> {
        self.configure_without_sinks(member).ok()?.source.identify()
    }

    /// Reads the list, and returns the configuration of one member.
    ///
    /// # Errors
    /// When the list is unreadable or lacks the name, or the member is invalid or shares an outbox.
    pub async fn find_member(self: &Arc<Self>, name: &str) -> anyhow::Result<Config> {
        let entries = MemberList::default().read(self, |_, _, entries| entries).await;
        let mut entries = entries.context(NotReady("list the fleet's members".to_owned()))?;
        let Some(entry) = entries.remove(name) else {
            let hint = suggest(name, entries.keys().map(String::as_str));
            return Err(Usage(format!("the fleet has no member {name:?}{hint}")).into());
        };
        let member = entry?;
        let config = self.configure(&member)?;
        let Some(outbox) = config.source.identify() else { return Ok(config) };
        let fleet = Arc::clone(self);
        let search = tokio::task::spawn_blocking(move || {
            entries.into_values().flatten().find(|other| fleet.identify(other) == Some(outbox))
        });
        if let Some(other) = search.await? {
            let problem = Problem::of_file(describe_duplicate(name, other.name()));
            return Err(Problems::new(member.origin(), vec![problem]).into());
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_changes_between_two_readings_leaves_its_member_as_it_was() {
        let list = |all: &[(&str, &str)]| -> Entries {
            let parse = |name, zone| Member::parse_row(name, &[("zone", zone)], &[]);
            all.iter().map(|&(name, zone)| (name.to_owned(), parse(name, zone))).collect()
        };
        let old = list(&[("cut", "1"), ("renamed", "1"), ("gone", "1"), ("changed", "1")]);
        let members = old.into_iter().map(|(name, one)| (name, Arc::new(one.expect("valid"))));
        let old = MemberList { members: members.collect(), ..MemberList::default() };
        let first = list(&[("cut", "2"), ("changed", "2"), ("new", "2")]);
        let second = list(&[("cut", "23"), ("changed", "2"), ("new", "23"), ("renamed", "2")]);
        let expected = list(&[("cut", "1"), ("renamed", "1"), ("changed", "2")]);
        let settled = old.keep_settled(&first, second);
        assert!(settled.values().flatten().eq(expected.values().flatten()), "{settled:?}");
    }
}
