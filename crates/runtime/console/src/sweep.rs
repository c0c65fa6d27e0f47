//! Reads the parked dead letters of many routes or members, and requeues them.
//!
//! Invariant: each member's result is its own, and all connections are reserved within the fleet's
//! limits. A member that was not read is reported, and never counts as having no dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::future::join_all;
use postrider_adapter::text::format_duration;
use postrider_core::{
    ConsumerName, DeadLetterFilter, DeadLetterHead, DeadLetterId, DeadLetterState,
};
use postrider_host::control::SettleAction;
use postrider_host::error::Usage;
use postrider_host::fleet::{MemberSnapshot, MemberState, Visit};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::call::Call;
use crate::grouping::scan;
use crate::pages::dead_letters::settle_ids;
use crate::params::{Input, Param};

pub(crate) const LABEL: Param =
    Param::new("label", "Label", Input::Text, "Only the members with this label: region=eu.");
/// Stands for the code of dead letters that have none. Every real code has a dot.
pub(crate) const NO_CODE: &str = "none";
/// How many members one request uses at once. The command line has the same default.
const PARALLEL: usize = 8;
/// No member's read begins later than this. With `READ_TIMEOUT`, that leaves a third of a request's
/// timeout for the requeue.
const READ_BUDGET: Duration = Duration::from_secs(15);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for one member's requeue, which goes on after its request has timed out.
const REQUEUE_TIMEOUT: Duration = Duration::from_secs(120);

/// A sink, and the code of a cause. The reason's text is no part of it, because a text may name a
/// member's own topic or address.
pub(crate) type CauseKey = (ConsumerName, String);

/// One member's parked dead letters that have the same cause.
pub(crate) struct Parked {
    pub(crate) ids: Vec<DeadLetterId>,
    pub(crate) newest: DeadLetterHead,
}

pub(crate) type ByCause = BTreeMap<CauseKey, Parked>;

/// Reads the parked dead letters of each member that the request selects.
///
/// # Errors
/// When the request's label matches no member.
pub(crate) async fn read_members(call: &Call) -> Result<BTreeMap<String, Result<ByCause>>> {
    let turns = &Semaphore::new(PARALLEL);
    let deadline = Instant::now() + READ_BUDGET;
    let mut reads = Vec::new();
    for name in select_members(call)? {
        reads.push(async move {
            let _turn = turns.acquire().await;
            if Instant::now() >= deadline {
                return (name, Err(anyhow!("no time was left for it; select fewer members")));
            }
            // The future is large, so it is created only when its turn has come.
            let read = timeout(READ_TIMEOUT, Box::pin(read_member(call, &name))).await;
            (name, read.unwrap_or_else(|_| Err(describe_timeout(READ_TIMEOUT))))
        });
    }
    Ok(BTreeMap::from_iter(join_all(reads).await))
}

/// Requeues the given dead letters of each member, and returns how many have changed there.
pub(crate) async fn requeue_members(
    call: &Call,
    all: BTreeMap<String, Vec<DeadLetterId>>,
) -> BTreeMap<String, Result<u64>> {
    let turns = &Semaphore::new(PARALLEL);
    let mut changes = Vec::new();
    for (name, ids) in all {
        changes.push(async move {
            let _turn = turns.acquire().await;
            let done = timeout(REQUEUE_TIMEOUT, Box::pin(requeue_member(call, &name, ids))).await;
            (name, done.unwrap_or_else(|_| Err(describe_timeout(REQUEUE_TIMEOUT))))
        });
    }
    BTreeMap::from_iter(join_all(changes).await)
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
    members.sort_by_key(|one| (one.dead_letters == 0, one.state == MemberState::Failing));
    Ok(members.into_iter().map(|one| one.name).collect())
}

fn describe_timeout(limit: Duration) -> anyhow::Error {
    anyhow!("its database gave no result within {}", format_duration(limit))
}

/// Returns the request as if it were made at the member's own console. The member's connections
/// stay reserved until the `Visit` is dropped.
async fn enter(call: &Call, name: &str) -> Result<(Visit, Call)> {
    let fleet = call.handle.fleet().context("visit a member")?;
    let visit = fleet.visit(name).await.map_err(|why| anyhow!(why.text))?;
    let config = visit.route.config.borrow().clone();
    let started = visit.route.started.borrow().clone();
    if let Err(why) = &started {
        bail!("{why}");
    }
    Ok((visit, Call { config, started, ..call.clone() }))
}

fn select_parked() -> DeadLetterFilter {
    DeadLetterFilter { state: Some(DeadLetterState::Parked), ..DeadLetterFilter::default() }
}

async fn read_member(call: &Call, name: &str) -> Result<ByCause> {
    let (_visit, own) = enter(call, name).await?;
    let filter = select_parked();
    let mut causes = ByCause::new();
    let is_whole = scan(&own, &filter, |head| {
        let key = (head.consumer.clone(), head.code_id().unwrap_or(NO_CODE).to_owned());
        let empty = || Parked { ids: Vec::new(), newest: head.clone() };
        let parked = causes.entry(key).or_insert_with(empty);
        parked.ids.push(head.id);
        parked.newest = head;
    });
    let is_whole = is_whole.await?;
    ensure!(is_whole, "it has too many dead letters to group; use its own console");
    Ok(causes)
}

async fn requeue_member(call: &Call, name: &str, ids: Vec<DeadLetterId>) -> Result<u64> {
    let (_visit, own) = enter(call, name).await?;
    // The filter keeps out a dead letter that somebody has skipped since it was read.
    let count = settle_ids(&own, (SettleAction::Requeue, "requeue"), &select_parked(), ids).await;
    if let Some(fleet) = call.handle.fleet() {
        fleet.wake(name);
    }
    count
}
