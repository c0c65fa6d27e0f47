//! Finds the replication slots that members have left behind on the servers of the others.
//!
//! Invariant: a slot counts as left only if its database has an owner, and the list has no entry
//! of that name, valid or not. The remedy is to drop it, which would cost a member its events.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_adapter::IdleSlot;
use postrider_adapter::fleet_codes::FLEET_SLOT;
use postrider_core::Notice;
use postrider_host::config::Config;
use postrider_host::owner;

/// How the name of each slot begins, unless `slot` is set.
const DEFAULT_PREFIX: &str = "postrider_";

struct Server {
    /// The member whose login asks.
    first: Config,
    /// The databases of the listed members.
    databases: Vec<String>,
}

/// Describes each idle slot of Postrider's in a database whose owner `is_listed` does not know.
pub(super) async fn find_left_slots(
    members: impl Iterator<Item = Config>,
    is_listed: impl Fn(&str) -> bool,
    timeout: Duration,
) -> Vec<Notice> {
    let mut servers = BTreeMap::new();
    for member in members {
        let source = &member.source;
        if !source.adapter.keys().iter().any(|key| key.name == "slot") {
            continue;
        }
        let Some(location) = source.adapter.locate(&source.section) else { continue };
        let server = servers.entry(location.server);
        let server = server.or_insert_with(|| Server { first: member, databases: Vec::new() });
        server.databases.push(location.database);
    }
    let found = servers.values().map(async |server| {
        // A server that does not answer is reported for its members.
        tokio::time::timeout(timeout, server.describe_left_slots(&is_listed)).await.ok().flatten()
    });
    let mut notices = Vec::from_iter(join_all(found).await.into_iter().flatten().flatten());
    // Members may spell one server in two ways.
    notices.sort_by(|a, b| a.text.cmp(&b.text));
    notices.dedup_by(|a, b| a.text == b.text);
    notices
}

impl Server {
    async fn describe_left_slots(&self, is_listed: impl Fn(&str) -> bool) -> Option<Vec<Notice>> {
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
            let is_unlisted = |owner: &String| !is_listed(owner) && owner != owner::NOBODY;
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

    /// Another program's slot in such a database is not ours to name.
    fn is_named_like_ours(&self, slot: &str) -> bool {
        let first_word = |name: &str| name.split('_').next().map(str::to_owned);
        let configured = self.first.source.section.find::<String>("slot");
        slot.starts_with(DEFAULT_PREFIX)
            || configured.is_some_and(|name| first_word(&name) == first_word(slot))
    }
}
