//! Finds the replication slots that removed members have left on the fleet's servers.
//!
//! Invariant: a slot is reported only if its database records which member owns it, and the member
//! list has no member of that name, valid or not. The remedy is to drop the slot, which would lose
//! the events of a member that still needs it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_adapter::IdleSlot;
use postrider_adapter::fleet_codes::FLEET_SLOT;
use postrider_core::Notice;
use tokio::time::{sleep, timeout};

use super::board::Concern;
use super::context::Context;
use crate::config::Config;
use crate::owner;

/// The prefix of our slots' names, unless the setting `slot` chooses another name.
const DEFAULT_PREFIX: &str = "postrider_";
/// The pause between a running fleet's searches, and their timeout, so that a slot shows in 30 s.
const SEARCH_EVERY: Duration = Duration::from_secs(10);

struct Server {
    /// The first member on this server. Its login is used to query the server.
    first: Config,
    /// The databases of the current members on this server.
    databases: Vec<String>,
}

/// The servers that are searched, by their addresses.
#[derive(Default)]
pub struct SlotSearch(BTreeMap<String, Server>);

impl SlotSearch {
    /// Adds a current member's server, if the member uses replication slots.
    pub fn add_member(&mut self, member: Config) {
        let location = member.source.adapter.locate(&member.source.section);
        let Some(location) = location.filter(|_| has_slots(&member)) else { return };
        let server = self.0.entry(location.server);
        let server = server.or_insert_with(|| Server { first: member, databases: Vec::new() });
        server.databases.push(location.database);
    }

    /// Returns a notice for each Postrider replication slot that nobody reads, if its database
    /// belongs to a member that is not `listed`.
    pub async fn find_orphans(&self, listed: &[String], limit: Duration) -> Vec<Notice> {
        let all = join_all(self.0.values().map(|it| timeout(limit, it.describe_orphans(listed))));
        // A failure is ignored here, because the server's members report it.
        let mut notices = Vec::from_iter(all.await.into_iter().flatten().flatten().flatten());
        // Members may spell one server's address in two ways, which finds the same slot twice.
        notices.sort_by(|a, b| str::cmp(a, b));
        notices.dedup_by(|a, b| **a == **b);
        notices
    }
}

/// Keeps the orphaned slots among the fleet's problems. Never returns. It reserves no connection:
/// members with slots never sleep, so the share of the limits for checking sleepers is free.
pub(super) async fn watch_slots(context: Arc<Context>) {
    let mut previous = SlotSearch::default();
    loop {
        sleep(SEARCH_EVERY).await;
        let listed = Vec::from_iter(context.board().rows.keys().cloned());
        let specs: Option<Vec<_>> =
            context.board().rows.values().map(|row| row.spec.clone()).collect();
        // An invalid entry may be a member whose name is unreadable, and could own any slot.
        let Some(specs) = specs else { continue };
        let mut search = SlotSearch::default();
        for spec in specs.iter().filter(|spec| has_slots(spec.template())) {
            let Ok(member) = spec.configure() else { continue };
            search.add_member(member);
        }
        // A server whose last member has left is searched with that member's login.
        for (address, Server { first, .. }) in previous.0 {
            search.0.entry(address).or_insert(Server { first, databases: Vec::new() });
        }
        let found = search.find_orphans(&listed, SEARCH_EVERY).await;
        search.0.retain(|_, server| !found.is_empty() || !server.databases.is_empty());
        previous = search;
        context.board().set_problem(Concern::OrphanedSlot, found.into_iter().next());
    }
}

fn has_slots(config: &Config) -> bool {
    config.source.adapter.keys().iter().any(|key| key.name == "slot")
}

impl Server {
    async fn describe_orphans(&self, listed: &[String]) -> Option<Vec<Notice>> {
        let section = &self.first.source.section;
        let server = self.first.source.adapter.administration()?;
        let (group, partition) = owner::name_lease(&self.first);
        let mut notices = Vec::new();
        for IdleSlot { name, database, description } in
            server.list_idle_slots(section).await.ok()?
        {
            if self.databases.contains(&database) || !self.is_named_like_ours(&name) {
                continue;
            }
            let owners = server.list_holders(section, &database, (group, &partition)).await;
            let owners = owners.unwrap_or_default();
            let is_unlisted = |owner: &String| !listed.contains(owner) && owner != owner::NOBODY;
            if !owners.is_empty() && owners.iter().all(is_unlisted) {
                notices.push(FLEET_SLOT.notice(format!(
                    "the database {database} belongs to {}, which this list lacks, and nobody \
                     reads its replication slot {name}. If no other list has that member: the \
                     slot {description}",
                    owners.join(" and ")
                )));
            }
        }
        Some(notices)
    }

    /// Returns whether the slot is named like a Postrider slot. Other programs' slots are not
    /// reported.
    fn is_named_like_ours(&self, slot: &str) -> bool {
        let first_word = |name: &str| name.split('_').next().map(str::to_owned);
        let configured = self.first.source.section.find::<String>("slot");
        slot.starts_with(DEFAULT_PREFIX)
            || configured.is_some_and(|name| first_word(&name) == first_word(slot))
    }
}
