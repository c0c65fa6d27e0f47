//! Visits many routes or members for one request. Reads their parked dead letters, and requeues
//! them.
//!
//! Invariant: each member's result is its own, and all connections are reserved within the fleet's
//! limits. A member that was not read is reported, and never counts as having no dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::stream::{FuturesUnordered, StreamExt};
use postrider_adapter::text::format_duration;
use postrider_core::{ConsumerName, DeadLetterHead, DeadLetterId};
use postrider_host::error::Usage;
use postrider_host::fleet::{MemberSnapshot, MemberState};
use postrider_host::settle::SettleAction;
use tokio::time::{Instant, timeout};

use crate::call::Call;
use crate::grouping::scan;
use crate::params::{Input, Param};
use crate::settle::settle_ids;
use crate::state::select_parked;

pub(crate) const LABEL: Param =
    Param::new("label", "Label", Input::Text, "Only the members with this label: region=eu.");
/// Stands for the code of dead letters that have none. Every real code has a dot.
pub(crate) const NO_CODE: &str = "none";
/// How many members one request uses at once. The command line has the same default.
const PARALLEL: usize = 8;
/// The limits for reading. They leave a third of a request's timeout for the requeue.
const READ: Limits = Limits { start: Duration::from_secs(15), each: Duration::from_secs(5) };
/// The limits for a requeue, which goes on after its request has timed out.
const REQUEUE: Limits = Limits { start: Duration::MAX, each: Duration::from_secs(120) };

/// The time limits of [`visit_members`].
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// No member is begun after this time.
    pub(crate) start: Duration,
    /// How long one member may take, including the wait for its connections.
    pub(crate) each: Duration,
}

/// What [`visit_members`] has found.
pub(crate) struct Visits<T> {
    pub(crate) results: BTreeMap<String, Result<T>>,
    /// The members for which no time was left, in the order in which they were given.
    pub(crate) left: Vec<String>,
}

/// A sink, and the code of a cause. The reason's text is no part of it, because a text may name a
/// member's own topic or address.
pub(crate) type CauseKey = (ConsumerName, String);

/// One member's parked dead letters that have the same cause.
pub(crate) struct Parked {
    pub(crate) ids: Vec<DeadLetterId>,
    pub(crate) newest: DeadLetterHead,
}

/// What was read from one member.
pub(crate) struct MemberCauses {
    /// The sinks in the member's configuration.
    sinks: Vec<ConsumerName>,
    pub(crate) causes: BTreeMap<CauseKey, Parked>,
}

impl MemberCauses {
    /// Returns whether the sink is configured, or has left parked dead letters behind.
    pub(crate) fn has_sink(&self, name: &ConsumerName) -> bool {
        self.sinks.contains(name) || self.causes.keys().any(|(sink, _)| sink == name)
    }
}

/// Runs `work` for the members in `names`, [`PARALLEL`] at a time, and wakes none. `work` gets the
/// request as if it were made at the member's own console, and the member's name.
pub(crate) async fn visit_members<T, F: Future<Output = Result<T>>>(
    call: &Call,
    names: Vec<String>,
    limits: Limits,
    work: impl Fn(Call, String) -> F,
) -> Visits<T> {
    let began = Instant::now();
    let work = &work;
    let mut waiting = names.into_iter();
    let mut running = FuturesUnordered::new();
    let mut results = BTreeMap::new();
    loop {
        while running.len() < PARALLEL && began.elapsed() < limits.start {
            let Some(name) = waiting.next() else { break };
            running.push(async move {
                let done = timeout(limits.each, visit_member(call, name.clone(), work)).await;
                (name, done.unwrap_or_else(|_| Err(describe_timeout(limits.each))))
            });
        }
        let Some((name, result)) = running.next().await else { break };
        results.insert(name, result);
    }
    Visits { results, left: waiting.collect() }
}

async fn visit_member<T, F: Future<Output = Result<T>>>(
    call: &Call,
    name: String,
    work: &impl Fn(Call, String) -> F,
) -> Result<T> {
    let fleet = call.handle.fleet().context("visit a member")?;
    // The member's connections stay reserved until this is dropped.
    let visit = Box::pin(fleet.visit(&name)).await.map_err(|why| anyhow!(why))?;
    let config = visit.route.config.borrow().clone();
    let started = visit.route.started.borrow().clone();
    if let Err(why) = &started {
        bail!("{why}");
    }
    Box::pin(work(Call { config, started, ..call.clone() }, name)).await
}

/// Reads the parked dead letters of each member that the request selects.
///
/// # Errors
/// When the request's label matches no member.
pub(crate) async fn read_members(call: &Call) -> Result<BTreeMap<String, Result<MemberCauses>>> {
    let names = select_members(call)?;
    let Visits { mut results, left } = visit_members(call, names, READ, read_member).await;
    for name in left {
        results.insert(name, Err(anyhow!("no time was left for it; select fewer members")));
    }
    Ok(results)
}

/// Requeues the given dead letters of each member, and returns how many have changed there.
pub(crate) async fn requeue_members(
    call: &Call,
    all: BTreeMap<String, Vec<DeadLetterId>>,
) -> BTreeMap<String, Result<u64>> {
    let names = Vec::from_iter(all.keys().cloned());
    let requeue = |own: Call, name: String| {
        let ids = all[&name].clone();
        requeue_member(own, name, ids)
    };
    visit_members(call, names, REQUEUE, requeue).await.results
}

/// Returns the names of the selected members. Those that are known to have dead letters come first
/// and failing ones last, in case the time does not suffice for all.
fn select_members(call: &Call) -> Result<Vec<String>> {
    let mut members = call.handle.fleet().context("list the members")?.list_members();
    if let Some(label) = call.params.get(LABEL.name) {
        let (name, value) = label.split_once('=').unwrap_or((label, ""));
        let has_label = |one: &MemberSnapshot| {
            let mut labels = one.labels.iter();
            labels.any(|(own, text)| own.eq_ignore_ascii_case(name.trim()) && text == value.trim())
        };
        members.retain(has_label);
        ensure!(!members.is_empty(), Usage(format!("label: no member has {label:?}")));
    }
    members.sort_by_key(|one| (one.counts.dead_letters == 0, one.state == MemberState::Failing));
    Ok(members.into_iter().map(|one| one.name).collect())
}

fn describe_timeout(limit: Duration) -> anyhow::Error {
    anyhow!(
        "its database gave no result within {}, or no connection was free",
        format_duration(limit)
    )
}

async fn read_member(own: Call, _name: String) -> Result<MemberCauses> {
    let filter = select_parked();
    let mut causes = BTreeMap::<CauseKey, Parked>::new();
    let is_whole = scan(&own, &filter, |head| {
        let key = (head.consumer.clone(), head.code_id().unwrap_or(NO_CODE).to_owned());
        let empty = || Parked { ids: Vec::new(), newest: head.clone() };
        let parked = causes.entry(key).or_insert_with(empty);
        parked.ids.push(head.id);
        parked.newest = head;
    });
    let is_whole = is_whole.await?;
    ensure!(is_whole, "it has too many dead letters to group; use its own console");
    let sinks = own.config.sinks.iter().map(|sink| sink.options.name.clone()).collect();
    Ok(MemberCauses { sinks, causes })
}

async fn requeue_member(own: Call, name: String, ids: Vec<DeadLetterId>) -> Result<u64> {
    // The filter keeps out a dead letter that somebody has skipped since it was read.
    let count = settle_ids(&own, (SettleAction::Requeue, "requeue"), &select_parked(), ids).await;
    if let Some(fleet) = own.handle.fleet() {
        fleet.wake(&name);
    }
    count
}
