//! `snapshot`: send the rows of a table again.
//!
//! Invariant: the request is stored in the database before the command waits, so Ctrl-C does not
//! undo it.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use postrider_adapter::text::escape;
use postrider_adapter::{Estimate, OpenSource, SnapshotScope};
use postrider_core::{ConsumerName, pluralise};
use postrider_host::config::{Config, Requirement};
use postrider_host::control::Operator;
use postrider_host::error::SourceContext;
use postrider_host::open;
use serde_json::{Value as Json, json};

use super::action::{Action, Effect, Mode, Turn};
use super::outcome::{CommandResult, Outcome};
use super::prepare::{describe_selection, load_members};
use super::table_plan::{print_estimate, refuse_kind};
use crate::args::GlobalArgs;
use crate::args::snapshot::SnapshotArgs;
use crate::output::{Output, TextStyle};

/// The time between two reads of the progress.
const POLL_EVERY: Duration = Duration::from_millis(500);
const NOT_REQUESTED: &str = "not requested";

/// Requests a snapshot, or only estimates it.
///
/// # Errors
/// When the table, the condition or the sink is refused, or `--wait` finds no relay or a stuck
/// snapshot.
pub(super) fn run(global: &GlobalArgs, args: &SnapshotArgs, output: Output) -> Result<ExitCode> {
    let deployment = &load_members(global, &args.selection, Requirement::Source)?;
    let effect = Effect::Drastic { yes: args.yes };
    let mode = Mode::from_flag(args.dry_run);
    let mut action =
        Action::new(&args.selection, effect, mode, ["request", "requested"], "snapshot");
    action.sink = args.sink.as_ref();
    let has_outbox = |config: &Config| config.source.adapter.has_outbox();
    if args.wait {
        let remedy = describe_selection(deployment);
        action.refusal_for_several = Some(format!("--wait follows one database; {remedy}"));
    } else if deployment.configs().iter().all(has_outbox) {
        action.refusal_for_several = Some(refuse_kind("snapshot", deployment.process()).0);
    }
    action.run(deployment, output, async |config: &Config, turn: Turn| {
        // A file may mix routes that capture tables with routes that read an outbox.
        if has_outbox(config) && !turn.is_alone {
            return Ok(Snapshot::default());
        }
        request_snapshot(config, args, turn, output).await
    })
}

/// A snapshot in one database. The default is that of a database which has no tables to capture.
#[derive(Default)]
struct Snapshot {
    rows: u64,
    sinks: Vec<String>,
    state: &'static str,
    document: Json,
}

impl CommandResult for Snapshot {
    fn print(self, output: Output) -> Result<ExitCode> {
        if output.json {
            output.print_json_line(&self.document)?;
        } else {
            let text = format!("{} for sink {}", self.state, escape(&self.sinks.join(", ")));
            let style =
                if self.state == NOT_REQUESTED { TextStyle::Faint } else { TextStyle::Good };
            output.print_styled(style, text)?;
        }
        Ok(ExitCode::SUCCESS)
    }

    fn into_outcome(self) -> Outcome {
        let Self { rows, sinks, state, document } = self;
        let rows = pluralise(rows, "row");
        let summary = format!("about {rows}, {state} for sink {}", sinks.join(", "));
        Outcome { count: sinks.len() as u64, summary, document, ..Outcome::default() }
    }
}

async fn request_snapshot(
    config: &Config,
    args: &SnapshotArgs,
    turn: Turn,
    output: Output,
) -> Result<Snapshot> {
    let opened = open(config).await?;
    let operator = Operator::from_local_user(&opened, config, args.why.reason.as_deref());
    let estimate = read_estimate(&operator, args).await?;
    let sinks = list_sinks(&estimate);
    if turn.is_alone && !output.json {
        let rest =
            args.filter.as_ref().map_or("", |_| " (estimated without the --where condition)");
        print_estimate(&format!("a snapshot of {}{rest}", args.table), &estimate, output)?;
    }
    let mut state = NOT_REQUESTED;
    if turn.mode == Mode::Apply {
        request(&operator, args, &sinks).await?;
        state = "requested";
        // A member that sleeps has no relay, which is no reason for a warning.
        if turn.is_alone {
            state = follow_request(&operator, &sinks, args.wait, output).await?;
        }
    }
    let sinks = sinks.into_iter().map(str::to_owned).collect();
    Ok(Snapshot { rows: estimate.rows, sinks, state, document: to_json(args, &estimate, state) })
}

fn build_scope(args: &SnapshotArgs) -> SnapshotScope<'_> {
    SnapshotScope { table: &args.table, filter: args.filter.as_deref(), sink: args.sink.as_ref() }
}

fn list_sinks(estimate: &Estimate) -> Vec<&str> {
    estimate.sinks.iter().map(ConsumerName::as_str).collect()
}

async fn read_estimate(operator: &Operator<'_>, args: &SnapshotArgs) -> Result<Estimate> {
    let tables = operator.opened.tables.as_ref();
    let tables = tables.ok_or_else(|| refuse_kind("snapshot", operator.config))?;
    tables.estimate_snapshot(build_scope(args)).await.source_context("check the snapshot")
}

async fn request(operator: &Operator<'_>, args: &SnapshotArgs, sinks: &[&str]) -> Result<()> {
    let tables = operator.opened.tables.as_ref().context("access the source's tables")?;
    tables.request_snapshot(build_scope(args)).await.source_context("request the snapshot")?;
    let condition = args.filter.as_ref().map(|sql| format!(", where {sql}")).unwrap_or_default();
    let detail = format!("table {}, sink {}{condition}", args.table, sinks.join(", "));
    operator.record_done("snapshot", detail).await;
    Ok(())
}

fn to_json(args: &SnapshotArgs, estimate: &Estimate, state: &str) -> Json {
    json!({
        "table": args.table,
        "where": args.filter,
        "sinks": list_sinks(estimate),
        "rows": estimate.rows,
        "bytes": estimate.bytes,
        "costs": estimate.costs,
        "state": state,
    })
}

/// Returns the word to print for the snapshot request: `requested`, or with `is_waiting`,
/// `finished` once the sinks have finished their snapshots.
async fn follow_request(
    operator: &Operator<'_>,
    sinks: &[&str],
    is_waiting: bool,
    output: Output,
) -> Result<&'static str> {
    let relays = operator.opened.store.leases.relays(&operator.config.group).await;
    if relays.source_context("list the relays")?.is_empty() {
        let text = "no relay is running; the snapshot is requested, and will start when you start \
             postrider run";
        if is_waiting {
            bail!(text);
        }
        tracing::warn!(event = "snapshot_without_relay", "{text}");
    }
    if !is_waiting {
        return Ok("requested");
    }
    wait_for_snapshots(operator.opened, sinks, output).await.map(|()| "finished")
}

async fn wait_for_snapshots(opened: &OpenSource, sinks: &[&str], output: Output) -> Result<()> {
    let log = opened.log.as_ref().context("access the source's log")?;
    let bar = output.start_progress("rows sent");
    loop {
        let status = log.read_status().await.source_context("read the snapshot's progress")?;
        let own = status.consumers.iter().filter(|one| sinks.contains(&one.name.as_str()));
        let left: Vec<_> = own.flat_map(|one| one.snapshots()).collect();
        if let Some((table, error)) =
            left.iter().find_map(|one| Some((&one.table, one.error.as_ref()?)))
        {
            bail!("the snapshot of {table:?} is stuck, and the relay keeps retrying: {error}");
        }
        let Some(rows) = left.iter().map(|one| one.rows).reduce(u64::saturating_add) else {
            bar.finish_and_clear();
            return Ok(());
        };
        bar.set_position(rows);
        tokio::time::sleep(POLL_EVERY).await;
    }
}
