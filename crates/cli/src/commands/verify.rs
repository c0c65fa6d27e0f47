//! `verify`: compare the outbox with the checkpoints and the dead letters.
//!
//! Invariant: it takes no lease and moves no checkpoint. Events that are appended or deleted during
//! the count may hide missing events, but must never make events look missing.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Result;
use indicatif::ProgressBar;
use postrider_adapter::OpenSource;
use postrider_adapter::text::escape;
use postrider_core::ulid::Ulid;
use postrider_core::{
    BatchLimit, ConsumerName, ConsumerProgress, Feed, PartitionId, Position, StartFrom, pluralise,
};
use postrider_host::config::{Config, Requirement};
use postrider_host::error::{SourceContext, Usage};
use postrider_host::open;
use postrider_host::partitions::{count_whole, list_open, read_rows};
use postrider_host::serve::ReaderConfig;
use serde_json::{Value as Json, json};

use super::action::{Action, Effect, FEED_TIMEOUT, Mode, Turn};
use super::outcome::{CommandResult, Outcome};
use super::prepare::load_members;
use crate::args::{GlobalArgs, VerifyArgs};
use crate::output::{Cell, Output, TextStyle};

const PAGE: BatchLimit = BatchLimit { records: 1024, bytes: 4 * 1024 * 1024 };
/// The WAL source counts pending events exactly below this number, and may estimate above it.
const EXACT_PENDING_EVENTS: u64 = 10_000;
const UNSUPPORTED: &str = "postrider verify does not support Cosmos DB, a feed on a SQL Server \
     table, or events that are written as WAL messages; use postrider status --check";

/// One consumer's counts. They are summed over all partitions, because dead letters move to
/// successor partitions.
#[derive(Default)]
struct ConsumerCounts {
    /// The events in the range that the consumer's checkpoints have passed.
    passed: u64,
    /// All events that the consumer has ever published, filtered, dropped or kept as dead letters.
    recorded: u64,
    /// The part of `recorded` that the consumer's filter has left out.
    filtered: u64,
    /// The events after the consumer's checkpoints, inside or outside the range.
    pending: u64,
    is_estimated: bool,
}

#[derive(Default)]
struct Counts {
    feed: Option<u64>,
    table: Option<u64>,
    /// The events that are scheduled for later. They are in neither the outbox table nor the feed.
    later: Option<u64>,
    accounts: BTreeMap<String, ConsumerCounts>,
}

impl Counts {
    fn find_account(&mut self, progress: &ConsumerProgress) -> &mut ConsumerCounts {
        self.accounts.entry(progress.consumer.as_str().to_owned()).or_default()
    }
}

/// Compares and reports. The exit code is 1 if events are missing.
///
/// # Errors
/// When the range is refused, the source has nothing to count, or the database fails.
pub(super) fn run(global: &GlobalArgs, args: &VerifyArgs, output: Output) -> Result<ExitCode> {
    let from = match args.from {
        StartFrom::Oldest => Position::START.to_ulid()?,
        StartFrom::Time(time) => Ulid::from_time(time),
        _ => return Err(Usage("--from must be `oldest` or a time".into()).into()),
    };
    let to = match args.to {
        StartFrom::Now => None,
        StartFrom::Time(time) if Ulid::from_time(time) > from => Some(Ulid::from_time(time)),
        _ => return Err(Usage("--to must be `now` or a time after --from".into()).into()),
    };
    let requirement =
        if global.source.is_some() { Requirement::Source } else { Requirement::SourceAndSinks };
    let deployment = load_members(global, &args.selection, requirement)?;
    let verb = ["count", "counted"];
    let mut action = Action::new(&args.selection, Effect::Reading, Mode::Apply, verb, "event");
    action.timeout = FEED_TIMEOUT;
    action.run(&deployment, output, async |config: &Config, turn: Turn| {
        config.require_outbox("verify")?;
        let opened = open(config).await?;
        let bar = turn.start_progress("events counted", output);
        let counts = count(&opened, from, to, &bar).await;
        bar.finish_and_clear();
        Ok(judge(counts?, config))
    })
}

async fn count(
    opened: &OpenSource,
    from: Ulid,
    to: Option<Ulid>,
    bar: &ProgressBar,
) -> Result<Counts> {
    let mut progress = read_sinks(opened).await?;
    let mut filtered = count_filtered(opened).await?;
    let consumer = ConsumerName::new("postrider-verify")?;
    let first = opened.feed.partitions(&consumer).await.source_context("list partitions")?;
    // Only the SQL stores number their partitions, and only their positions can be compared.
    if first.iter().any(|id| id.to_numbers().is_none()) {
        return Err(Usage(UNSUPPORTED.into()).into());
    }
    // The initial partitions may have ended after `partitions raise`, so the head is also read from
    // the partitions that still take events.
    let open = list_open(opened).await.source_context("list partitions")?;
    let later = open.iter().filter(|id| id.to_numbers().is_some() && !first.contains(id));
    let mut head = Position::START.to_ulid()?;
    for id in first.iter().chain(later) {
        let position = opened.feed.head(id).await.source_context("read the newest position")?;
        head = head.max(position.to_ulid()?);
    }
    let range = (from, to.unwrap_or(head).min(head));
    let mut counts = Counts::default();
    if opened.log.is_some() {
        // A WAL checkpoint identifies no row of the table, so every row that is not pending counts
        // as passed by the checkpoint. The table is counted twice and the smaller count is used, in
        // case rows are added or deleted meanwhile.
        let before = count_table(opened, range).await?.ok_or_else(|| Usage(UNSUPPORTED.into()))?;
        bar.set_position(before);
        progress = read_sinks(opened).await?;
        filtered = count_filtered(opened).await?;
        let rows = count_table(opened, range).await?.unwrap_or(before).min(before);
        counts.table = Some(rows);
        for one in &progress {
            let account = counts.find_account(one);
            account.passed = rows.saturating_sub(one.pending);
            account.is_estimated = one.pending >= EXACT_PENDING_EVENTS;
        }
    } else {
        counts = count_feed(&*opened.feed, first, range, &progress, bar).await?;
        // Count the table after the feed, so that a row deleted in between does not look unread.
        counts.table = count_table(opened, range).await?;
    }
    for one in &progress {
        let account = counts.find_account(one);
        account.recorded += one.checkpoint.published + one.parked + one.dropped;
        account.pending += one.pending;
    }
    for (name, filtered) in filtered {
        if let Some(account) = counts.accounts.get_mut(name.as_str()) {
            account.filtered = filtered;
            account.recorded += filtered;
        }
    }
    if let Some(later) = opened.source.later_events() {
        // A database role from an older installation may lack the right to count the events that
        // are scheduled for later. The error is ignored, because the comparison does not need this
        // count.
        counts.later = later.count_later().await.ok().map(|counted| counted.waiting);
    }
    Ok(counts)
}

/// Reads the checkpoints, except those of the feed's readers, which count no events.
async fn read_sinks(opened: &OpenSource) -> Result<Vec<ConsumerProgress>> {
    let own = read_rows(opened).await.source_context("read the checkpoints")?;
    let mut rows = count_whole(opened, &own).await.source_context("read the checkpoints")?;
    rows.retain(|row| !ReaderConfig::is_consumer(&row.consumer));
    Ok(rows)
}

/// Counts each consumer's filtered events. Call it after reading the checkpoints, because an older
/// count would make events look missing.
async fn count_filtered(opened: &OpenSource) -> Result<BTreeMap<ConsumerName, u64>> {
    opened.store.checkpoints.count_filtered().await.source_context("count filtered events")
}

async fn count_table(opened: &OpenSource, (from, to): (Ulid, Ulid)) -> Result<Option<u64>> {
    let Some(rows) = &opened.rows else { return Ok(None) };
    let count = rows.count_between(from.into(), to.into()).await;
    count.map(Some).source_context("count the table's rows")
}

/// Counts the feed's events in the range. It always reads the partition that is furthest behind, so
/// that retention does not prune the events of one partition while another is being read.
async fn count_feed(
    feed: &dyn Feed,
    first: Vec<PartitionId>,
    (from, to): (Ulid, Ulid),
    progress: &[ConsumerProgress],
    bar: &ProgressBar,
) -> Result<Counts> {
    let mut counts = Counts::default();
    let mut total = 0;
    let mut cursors: BTreeSet<_> = first.into_iter().map(|id| (from, id)).collect();
    while let Some((after, id)) = cursors.pop_first() {
        let after = Position::from(after);
        let page =
            feed.read(&id, &after, PAGE).await.source_context(format!("read partition {id}"))?;
        let count_up_to = |end: Ulid| {
            let end = Position::from(end);
            let entries = page.entries.iter();
            entries.filter(|entry| entry.position().as_bytes() <= end.as_bytes()).count() as u64
        };
        total += count_up_to(to);
        bar.set_position(total);
        for one in progress.iter().filter(|one| one.partition == id) {
            let end = if one.ended { to } else { one.checkpoint.position.to_ulid()?.min(to) };
            counts.find_account(one).passed += count_up_to(end);
        }
        let next = page.position.to_ulid()?;
        if let Some(successors) = &page.ended {
            cursors.extend(successors.iter().map(|one| (from, one.partition.clone())));
        } else if next <= to && !feed.is_head(&page, &after) {
            cursors.insert((next, id));
        }
    }
    counts.feed = Some(total);
    Ok(counts)
}

/// The result for one consumer.
enum Verdict {
    Balanced,
    Missing(u64),
    /// The counts allow no conclusion, for the given reason.
    Unknown(&'static str),
}

fn check_balance(account: &ConsumerCounts, starts_at_oldest: bool) -> Verdict {
    match account.passed.checked_sub(account.recorded) {
        _ if account.is_estimated => Verdict::Unknown("there are too many pending events to count"),
        Some(0) => Verdict::Balanced,
        Some(missing) if starts_at_oldest => Verdict::Missing(missing),
        Some(_) => Verdict::Unknown(
            "the consumer may have started later than the first event; only sinks with from = \
             \"oldest\" can be fully checked",
        ),
        None => Verdict::Unknown(
            "the consumer's totals also count deleted events, events outside the range, or events \
             that are still being sent",
        ),
    }
}

/// Returns a line for each consumer with pending events, which the comparison does not cover.
fn list_pending(counts: &Counts, config: &Config) -> Vec<String> {
    let behind = counts.accounts.iter().filter(|(_, account)| account.pending > 0);
    let behind = behind.map(|(name, ConsumerCounts { pending, .. })| {
        format!("{name}: {pending} pending events, which its checkpoint has not passed yet")
    });
    let names = config.sinks.iter().map(|sink| sink.options.name.as_str());
    let new = names.filter(|name| !counts.accounts.contains_key(*name));
    let new = new.map(|name| format!("{name}: it has never run, so all its events are pending"));
    behind.chain(new).collect()
}

/// Compares the table with the feed. Returns the problems, and what was not checked.
fn compare_table(counts: &Counts) -> (Vec<String>, Vec<String>) {
    let mut problems = Vec::new();
    let mut unchecked =
        vec!["events that were already deleted, and the data at the receivers".to_owned()];
    match (counts.table, counts.feed) {
        (Some(table), Some(feed)) if table > feed => problems.push(format!(
            "the feed does not show {} of the table's rows; they were probably inserted with an \
             outdated sequence number or transaction id; append them again, then delete the \
             original rows",
            table - feed
        )),
        (Some(table), Some(feed)) if table < feed => unchecked.push(
            "the table's row count (rows were deleted while counting, so unread rows may go \
             unnoticed)"
                .to_owned(),
        ),
        (None, _) => unchecked.push("rows that this store's feed does not show".to_owned()),
        (Some(_), _) => {}
    }
    (problems, unchecked)
}

/// The conclusions from one database's counts.
struct Report {
    counts: Counts,
    problems: Vec<String>,
    unchecked: Vec<String>,
    /// Each consumer's name with its result, such as `audit balanced`.
    results: Vec<String>,
    rows: Vec<Vec<Cell>>,
    document: Json,
}

fn judge(counts: Counts, config: &Config) -> Report {
    let (mut problems, mut unchecked) = compare_table(&counts);
    unchecked.extend(list_pending(&counts, config));
    let mut rows = Vec::new();
    let selection = config.format_selection();
    let mut results = Vec::new();
    let mut consumers = Vec::new();
    for (name, account) in &counts.accounts {
        let starts_at_oldest = config.sinks.iter().any(|sink| {
            sink.options.name.as_str() == name.as_str() && sink.options.from == StartFrom::Oldest
        });
        let result = match check_balance(account, starts_at_oldest) {
            Verdict::Balanced => "balanced",
            Verdict::Missing(missing) => {
                problems.push(format!(
                    "{} before the checkpoint of {name} {} not published, parked or dropped; to \
                     send all events again, run postrider replay --from oldest --sink \
                     {name}{selection}",
                    pluralise(missing, "event"),
                    if missing == 1 { "was" } else { "were" }
                ));
                "missing"
            }
            Verdict::Unknown(reason) => {
                unchecked.push(format!("{name}: {reason}"));
                "unknown"
            }
        };
        let ConsumerCounts { passed, recorded, pending, filtered, .. } = *account;
        let numbers = [passed, recorded, pending, filtered].map(Cell::number);
        rows.push([&[name.as_str(), result].map(Cell::plain)[..], &numbers].concat());
        results.push(format!("{name} {result}"));
        consumers.push(json!({
            "name": name, "result": result, "passed": passed, "recorded": recorded,
            "pending": pending, "filtered": filtered,
        }));
    }
    let document = json!({
        "feedEvents": counts.feed, "tableRows": counts.table, "consumers": consumers,
        "problems": problems, "unchecked": unchecked, "laterEvents": counts.later,
    });
    Report { counts, problems, unchecked, results, rows, document }
}

impl CommandResult for Report {
    fn print(self, output: Output) -> Result<ExitCode> {
        let Self { counts, problems, unchecked, rows, document, .. } = self;
        if output.json {
            output.print_json_line(&document)?;
        } else {
            let later = ("waiting for later", counts.later.filter(|events| *events > 0));
            for (what, number) in
                [("in the table", counts.table), ("in the feed", counts.feed), later]
            {
                if let Some(number) = number {
                    output.print_line(format!("events {what}: {number}"))?;
                }
            }
            output.print_table(
                &["SINK", "RESULT", "PASSED", "RECORDED", "PENDING", "FILTERED"],
                &rows,
            )?;
            for text in &unchecked {
                output.print_line(format!("not checked: {}", escape(text)))?;
            }
            for text in &problems {
                output.print_styled(TextStyle::Bad, escape(text))?;
            }
        }
        Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn into_outcome(self) -> Outcome {
        let Self { counts, problems, results, document, .. } = self;
        let events = counts.table.max(counts.feed).unwrap_or_default();
        let results =
            if results.is_empty() { "no sink has run".to_owned() } else { results.join(", ") };
        Outcome {
            count: events,
            has_failed: !problems.is_empty(),
            summary: format!("events: {events}; {results}"),
            warnings: problems,
            rows: Vec::new(),
            document,
        }
    }
}
