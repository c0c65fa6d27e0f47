//! Lists the routes or members, and runs a command on their databases in parallel.
//!
//! Invariant: a task reserves connections within its server's limit before it reserves them within
//! the fleet's limit. So a server that hangs can use up no more of the fleet's connections than its
//! own limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use postrider_adapter::text::format_duration;
use postrider_core::{Notice, pluralise};
use postrider_host::config::{
    Config, Deployment, FleetConfig, FleetTemplate, Member, MemberList, summarize_problems,
};
use postrider_host::error::{NotReady, Usage, to_notice};
use postrider_host::fleet::{SlotSearch, describe_empty_list};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::args::VisitArgs;

/// How many members a table shows without `--all`.
pub(super) const MAX_ROWS: usize = 10;

/// A route or a fleet member. A member's configuration is large, so it is built on demand.
pub(super) enum Entry<'a> {
    Route(&'a Config),
    Member(&'a FleetTemplate, Arc<Member>),
    Refused(Notice),
}

impl Entry<'_> {
    pub(super) fn configure(&self) -> Result<Config, Notice> {
        match self {
            Self::Route(config) => Ok((*config).clone()),
            Self::Member(fleet, member) => {
                fleet.configure(member).map_err(|problems| summarize_problems(&problems))
            }
            Self::Refused(why) => Err(why.clone()),
        }
    }
}

/// All routes or members, by name.
pub(super) struct Members<'a> {
    pub(super) entries: BTreeMap<String, Entry<'a>>,
    /// See [`MemberList::mistakes`].
    pub(super) mistakes: BTreeMap<String, u64>,
    /// The word that messages use for each of `entries`: `route` or `member`.
    pub(super) noun: &'static str,
    settings: FleetConfig,
}

impl<'a> Members<'a> {
    /// Reads the list of routes or members. A failure has the exit code for "not ready".
    pub(super) async fn list(deployment: &'a Deployment) -> Result<Self> {
        let Deployment::Fleet(fleet) = deployment else {
            let name = |config: &Config| config.route().unwrap_or_default().to_owned();
            let routes = deployment.configs().iter().map(|one| (name(one), Entry::Route(one)));
            let (mistakes, settings) = Default::default();
            return Ok(Self { entries: routes.collect(), mistakes, noun: "route", settings });
        };
        let mut list = MemberList::default();
        list.refresh(fleet).await.context(NotReady("list the members".to_owned()))?;
        let usable = list.members.into_iter().map(|(name, one)| (name, Entry::Member(fleet, one)));
        let refused = list.refused.into_iter().map(|(name, why)| (name, Entry::Refused(why)));
        let entries = usable.chain(refused).collect();
        let settings = fleet.settings.clone();
        Ok(Self { entries, mistakes: list.mistakes, noun: "member", settings })
    }

    /// Keeps the members that have all these labels. A refused member stays too and fails, because
    /// its labels are unknown and it may be meant.
    ///
    /// # Errors
    /// When no route or member is selected.
    pub(super) fn select(&mut self, labels: &[(String, String)]) -> Result<(), Usage> {
        let is_match = |entry: &Entry<'_>| match entry {
            Entry::Member(_, member) => labels.iter().all(|(name, it)| member.has_label(name, it)),
            Entry::Route(_) | Entry::Refused(_) => labels.is_empty(),
        };
        if !self.entries.values().any(is_match) {
            let names = Vec::from_iter(labels.iter().map(|(name, it)| format!("{name}={it}")));
            return Err(Usage(match names.as_slice() {
                [] => "the fleet has no member; check its folder or its query".to_owned(),
                _ => format!("no {} has the label {}", self.noun, names.join(" and ")),
            }));
        }
        self.entries.retain(|_, entry| is_match(entry) || matches!(entry, Entry::Refused(_)));
        Ok(())
    }

    /// Returns the number of routes or members with its noun: `1 route`, `40 members`.
    pub(super) fn describe_count(&self) -> String {
        pluralise(self.entries.len(), self.noun)
    }

    /// Returns the problems that belong to no single member: an empty list, and replication slots
    /// that removed members have left.
    pub(super) async fn list_problems(&self, timeout: Duration) -> Vec<Notice> {
        let mut problems = Vec::from_iter(describe_empty_list(self.entries.len()));
        let members = self.entries.values().filter_map(|entry| entry.configure().ok());
        // An invalid file or row in the list may be a member whose name is unreadable. It could own
        // any replication slot, so no slot is reported as orphaned then.
        if !self.entries.values().any(|entry| matches!(entry, Entry::Refused(_))) {
            let mut search = SlotSearch::default();
            members.for_each(|member| search.add_member(member));
            let listed = Vec::from_iter(self.entries.keys().cloned());
            problems.extend(search.find_orphans(&listed, timeout).await);
        }
        problems
    }

    /// Runs `work` for each route or member in parallel, and passes each result to `report` when it
    /// is ready.
    pub(super) async fn visit<T>(
        &self,
        args: &VisitArgs,
        default_timeout: Duration,
        work: impl AsyncFn(&Config) -> Result<T>,
        mut report: impl FnMut(&str, Result<T, Notice>),
    ) {
        let timeout = args.timeout.unwrap_or(default_timeout);
        let total = &Limit::new(self.settings.max_connections);
        let of_server = [args.parallel.into(), self.settings.max_server_connections];
        let work = &work;
        let mut servers = BTreeMap::new();
        let mut visits = FuturesUnordered::new();
        for (name, entry) in &self.entries {
            let needs = entry.configure().map(|config| {
                let source = &config.source;
                let server = source.adapter.locate(&source.section).map(|location| location.server);
                let limits = servers.entry(server);
                let limits = limits.or_insert_with(|| Arc::new(of_server.map(Limit::new)));
                // Reserve one extra connection, which is opened to read the source's warnings and
                // to run the doctor's checks.
                (Arc::clone(limits), source.adapter.count_connections(&source.section, 0) + 1)
            });
            let visit = async move {
                let (limits, connections) = needs?;
                let _turn = limits[0].take(1).await;
                let _at_server = limits[1].take(connections).await;
                let _in_all = total.take(connections).await;
                let config = Box::new(entry.configure()?);
                run_within(timeout, Box::pin(work(&config))).await
            };
            visits.push(async move { (name, visit.await) });
        }
        while let Some((name, result)) = visits.next().await {
            report(name, result);
        }
    }
}

struct Limit {
    free: Semaphore,
    size: usize,
}

impl Limit {
    fn new(size: usize) -> Self {
        Self { free: Semaphore::new(size), size }
    }

    /// Waits for `count` permits. A task that needs more than the limit takes all, and runs alone.
    async fn take(&self, count: usize) -> SemaphorePermit<'_> {
        let count = u32::try_from(count.min(self.size)).unwrap_or(u32::MAX);
        self.free.acquire_many(count).await.expect("nobody closes the semaphore")
    }
}

/// Runs `work` with a timeout, and turns its error or the timeout into a one-line notice.
pub(super) async fn run_within<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T, Notice> {
    match tokio::time::timeout(timeout, work).await {
        Ok(result) => result.map_err(|error| to_notice(&error)),
        Err(_) => Err(Notice::from(format!("not finished within {}", format_duration(timeout)))
            .with_remedy("check its server and its locks, or raise --timeout")),
    }
}
