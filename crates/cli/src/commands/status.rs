//! `status`: the state of partitions, relays and consumers.
//!
//! Invariant: the command changes nothing. A sink's counts add up to the number of events that were
//! appended since the sink started.

mod text;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use postrider_adapter::text::format_time;
use postrider_adapter::{Advice, LogMirror, LogStatus, OpenSource};
use postrider_core::{ConsumerName, ConsumerProgress, GroupName, PartitionId};
use postrider_host::config::{Config, Deployment, Requirement};
use postrider_host::error::{SourceContext, Usage};
use postrider_host::health::{describe_discards, read_warnings};
use postrider_host::partitions::list_open;
use postrider_host::progress::{Progress, describe_idle_filters};
use postrider_host::serve::ReaderConfig;
use postrider_host::{open, skip};
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep};

use super::advice::{add_advice, print_advice};
use super::fleet::status::MemberStatus;
use super::prepare::{block_on, load_selected};
use super::{fleet, log_status};
use crate::args::{GlobalArgs, StatusArgs};
use crate::output::Output;

/// How long `--check` waits for a relay to read an idle slot. This covers a relay's restart, or a
/// takeover after the default `lease_ttl`.
const RESTART_TIMEOUT: Duration = Duration::from_secs(7);
/// The interval for polling a slot's state. The source caches that state for this long.
const SLOT_POLL: Duration = Duration::from_secs(1);

/// Prints the status.
///
/// # Errors
/// When the database fails.
pub(super) fn run(global: &GlobalArgs, args: &StatusArgs, output: Output) -> Result<ExitCode> {
    let deployment = load_selected(global, Requirement::Source)?;
    let group = args.group.as_deref().map(GroupName::new).transpose();
    let group = group.map_err(|error| Usage(error.to_string()))?;
    // Both read the same status. One database shows its partitions and leases, whereas several get
    // a summary that also covers the list of members and the control database.
    let Deployment::Single(config) = &deployment else {
        return fleet::status::run(&deployment, args, output, async |config: &Config| {
            let (_, snapshot, advice) = read_status(config, group.as_ref(), args).await?;
            Ok(MemberStatus::new(config, &snapshot.progress, advice.attention))
        });
    };
    block_on(async {
        let (opened, snapshot, advice) = read_status(config, group.as_ref(), args).await?;
        let Advice { attention: warnings, weaker, .. } = &advice;
        if output.json {
            output.print_json(&add_advice(snapshot.to_json(&opened), warnings, weaker))?;
        } else {
            snapshot.print_summary(warnings.len(), output)?;
            snapshot.print(&opened, output)?;
            print_advice(warnings, weaker, output)?;
        }
        let attention = args.check && !warnings.is_empty();
        Ok(if attention { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    })
}

/// Opens one database, and reads its state with all warnings.
async fn read_status(
    config: &Config,
    group: Option<&GroupName>,
    args: &StatusArgs,
) -> Result<(OpenSource, StatusSnapshot, Advice)> {
    let opened = open(config).await?;
    if args.check {
        wait_for_readers(&opened).await?;
    }
    let snapshot = StatusSnapshot::take(&opened, group.unwrap_or(&config.group).clone()).await?;
    let setups = snapshot.progress.read_setups(&opened, config).await;
    let warnings =
        read_warnings(&opened, config, &snapshot.progress, &setups, snapshot.log.as_ref()).await;
    let mut advice = opened.collect_advice().await;
    advice.weaker.extend(config.list_weak_settings());
    let Progress { consumers, filtered, .. } = &snapshot.progress;
    advice.weaker.extend(describe_idle_filters(consumers, filtered));
    advice.weaker.extend(snapshot.progress.describe_foreign_readers(config));
    advice.weaker.extend(describe_discards(&opened, &snapshot.progress.group).await);
    if !snapshot.progress.relays.is_empty() {
        advice.weaker.extend(setups.describe_fresh_conflict(snapshot.progress.now));
    }
    let (controls, selection) = (&snapshot.progress.controls, config.format_selection());
    advice.weaker.extend(skip::describe_waiting(&opened, controls, &selection).await?);
    advice.attention = [warnings, advice.attention].concat();
    Ok((opened, snapshot, advice))
}

struct StatusSnapshot {
    heads: Vec<Head>,
    log: Option<LogStatus>,
    mirrors: Vec<LogMirror>,
    progress: Progress,
    /// The same rows as `progress.consumers`, but each counts only its own partition's pending
    /// events, and not those of its successors.
    own: Vec<ConsumerProgress>,
    /// Whether the number of pending events and their age are known. They are not for a source that
    /// reads the changes of tables, because it has no outbox to count.
    is_counted: bool,
}

/// The newest position of a partition.
struct Head {
    partition: String,
    position: String,
    /// The position in a form for people to read.
    shown: String,
    /// Whether the partition takes no more events. It is listed until every consumer has finished
    /// it.
    is_closed: bool,
}

/// Waits briefly while the slot has no reader, so that a relay's restart does not fail `--check`.
async fn wait_for_readers(opened: &OpenSource) -> Result<()> {
    let Some(log) = &opened.log else { return Ok(()) };
    let deadline = Instant::now() + RESTART_TIMEOUT;
    while Instant::now() < deadline
        && log.read_status().await.source_context("read the state of the log")?.state == "idle"
    {
        sleep(SLOT_POLL).await;
    }
    Ok(())
}

impl StatusSnapshot {
    async fn take(opened: &OpenSource, group: GroupName) -> Result<Self> {
        let mut log: Option<LogStatus> = None;
        let mut mirrors = Vec::new();
        if let Some(source) = &opened.log {
            log = Some(source.read_status().await.source_context("read the state of the log")?);
            mirrors = source.read_mirrors().await;
        }
        let mut heads = Vec::new();
        let (progress, own) = Progress::read(opened, group).await?;
        let open = list_open(opened).await.source_context("list partitions")?;
        let unfinished = progress.consumers.iter().filter(|one| !one.ended && log.is_none());
        let closed: BTreeSet<_> = unfinished
            .filter(|one| !open.contains(&one.partition))
            .filter_map(|one| one.partition.to_numbers().map(|(index, count)| (count, index)))
            .collect();
        let closed = closed.into_iter().map(|(count, index)| PartitionId::numbered(index, count));
        for partition in closed.chain(open.iter().cloned()) {
            let (position, shown) = match &log {
                Some(log) => (log.head.clone(), log.head.clone()),
                None => {
                    let head = opened.feed.head(&partition).await;
                    let head = head.source_context("read the newest position")?;
                    (head.to_string(), opened.feed.describe(&head))
                }
            };
            let is_closed = !open.contains(&partition);
            let partition = partition.as_str().to_owned();
            heads.push(Head { partition, position, shown, is_closed });
        }
        Ok(Self { heads, log, mirrors, progress, own, is_counted: opened.tables.is_none() })
    }

    /// Returns whether all of a consumer's events are counted. A reader has only pending ones.
    fn has_totals(&self, name: &ConsumerName) -> bool {
        self.is_counted && !ReaderConfig::is_consumer(name)
    }

    fn to_json(&self, opened: &OpenSource) -> Json {
        let partitions = self.heads.iter().map(|Head { partition, position, is_closed, .. }| {
            let lease =
                self.progress.leases.iter().find(|lease| lease.partition.as_str() == partition);
            json!({
                "partition": partition,
                "head": position,
                "closed": is_closed,
                "lease": lease.map(|lease| json!({
                    "holder": lease.holder.as_str(),
                    "epoch": lease.epoch.get(),
                    "remainingMs": u64::try_from(lease.remaining.as_millis()).unwrap_or(u64::MAX),
                })),
            })
        });
        let totals = self.progress.sum_rows(&self.own).into_iter();
        let consumers = totals.zip(self.progress.sum_by_consumer().into_values());
        let consumers = consumers.map(|((name, total), whole)| {
            let rows = self.own.iter().zip(&self.progress.consumers);
            let rows = rows.filter(|(one, _)| one.consumer == *name);
            let rows = rows.map(|row| progress_to_json(row, self.is_counted));
            json!({
                "consumer": name.as_str(),
                "published": total.published,
                "parked": total.parked,
                "filtered": total.filtered,
                "dropped": total.dropped,
                "pending": self.is_counted.then_some(total.pending),
                "pendingWithSuccessors": self.is_counted.then_some(whole.pending),
                "appended": self.has_totals(name).then(|| total.appended()),
                "lagSeconds": whole.find_lag(self.progress.now)
                    .filter(|_| self.is_counted)
                    .map(|lag| lag.as_secs_f64()),
                "partitions": Vec::from_iter(rows),
            })
        });
        json!({
            "source": opened.shown,
            "identity": opened.source.identity(),
            "schemaVersion": opened.schema_version,
            "group": self.progress.group.as_str(),
            "partitions": partitions.collect::<Vec<_>>(),
            "consumers": consumers.collect::<Vec<_>>(),
            "log": self.log.as_ref().map(|log| log_status::to_json(log, &self.mirrors)),
            "later": self.progress.later.map(|later| json!({
                "waiting": later.waiting,
                "nextDueAt": later.next_due_at.map(format_time),
                "overdueSeconds": later.overdue.as_secs_f64(),
            })),
            "relays": self.progress.relays,
            "controls": self.progress.controls,
        })
    }
}

/// Returns one consumer's progress in one partition as JSON. `one` counts only this partition's
/// pending events, and `whole` also counts those of its successors.
pub(super) fn progress_to_json(
    (one, whole): (&ConsumerProgress, &ConsumerProgress),
    is_counted: bool,
) -> Json {
    json!({
        "consumer": one.consumer.as_str(),
        "partition": one.partition.as_str(),
        "position": one.checkpoint.position.to_string(),
        "updatedAt": format_time(one.checkpoint.updated_at),
        "published": one.checkpoint.published,
        "parked": one.parked,
        "dropped": one.dropped,
        "pending": is_counted.then_some(one.pending),
        "pendingWithSuccessors": is_counted.then_some(whole.pending),
        "oldestPendingAt": one.oldest_pending_at.map(format_time),
        "ended": one.ended,
    })
}
