//! Replays that run inside the relay: a dry run first, then the real one, with progress.
//!
//! Invariant: only one replay runs at a time, and "Publish" uses exactly the range that the dry run
//! counted.

use anyhow::{Context, Result};
use axum::http::StatusCode;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::{Clock, ConsumerName, PartitionId, Record, StartFrom};
use postrider_host::config::SinkConfig;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::replay::{Range, find_end, warn_of_dropping};
use postrider_relay::{ReplayProgress, ReplayReport, SystemClock};
use tokio_util::sync::CancellationToken;

use crate::call::{Call, refuse};
use crate::html::{
    count, format_count, render_action, render_badge, render_code, render_field, render_live,
    render_text, render_time,
};
use crate::params::{DRY_RUN, FROM, Input, KEY, Param, REASON, SINK, TO, build_link};
use crate::route::{Change, Page, View, ViewResult};
use crate::schema::{Schema, views};
use crate::state::{BlockedKey, MAX_KEPT, Outcome, ReplayJob};

const RUNNING: &str = "running";
/// How many error messages are kept for one replay.
const MAX_ERRORS: usize = 5;
/// How many of the keys that a replay leaves out because they have dead letters are shown by name.
const MAX_BLOCKED: usize = 20;

pub(super) const NEW_IDS: Param = Param::new(
    "newIds",
    "Assign new event ids",
    Input::Switch,
    "Without new ids, receivers may discard the events as duplicates.",
);

pub(super) const PAGE: Page = Page {
    id: "replay",
    path: "/replays",
    title: "Replay",
    doc: "Publishes a range of the feed to one sink again. No checkpoint moves.",
    params: &[],
    shape: &Replays::SHAPE,
    needs_database: false,
    read: |call| Box::pin(async { read(call) }),
};

pub(crate) const START: Change = Change {
    id: "startTheReplay",
    path: "/replays/start",
    title: "Start the replay",
    doc: "The sink gets these events again. This cannot be undone.",
    params: &[
        SINK.required(),
        FROM.required(),
        Param { doc: "By default, now.", ..TO },
        Param { doc: "By default, all keys.", ..KEY },
        NEW_IDS,
        DRY_RUN,
        REASON,
    ],
    back: PAGE.path,
    is_final: false,
    run: |call| Box::pin(start(call)),
};

pub(crate) const CANCEL: Change = Change {
    id: "stopTheReplay",
    path: "/replays/cancel",
    title: "Stop the replay",
    doc: "The running replay stops. Events that were already published stay published.",
    params: &[],
    run: |call| Box::pin(cancel(call)),
    ..START
};

views! {
    struct Replays {
        /// Newest first. A restart clears this list.
        replays: Vec<ReplayJob>,
    }
}

fn read(call: &Call) -> ViewResult {
    let replays = call.console.lock().replays.iter().map(|(job, ..)| job.clone()).collect();
    Ok(Box::new(Replays { replays }))
}

/// Formats the start or end of a range. `Now` becomes the current time, so that the text means the
/// same when it is parsed later.
fn format_bound(bound: &StartFrom) -> String {
    match bound {
        StartFrom::Oldest => "oldest".to_owned(),
        StartFrom::Now => format_time(SystemClock.now()),
        StartFrom::Time(at) => format_time(*at),
        StartFrom::After(position) => position.to_string(),
    }
}

/// Returns the sink that the request names, if a replay to it is possible now.
pub(super) fn require_sink(call: &Call) -> Result<&SinkConfig> {
    call.config.require_outbox("a replay")?;
    let name: ConsumerName = call.params.require("sink")?;
    let Some(sink) = call.find_sink(name.as_str()) else {
        return Err(Usage(format!("sink: there is no sink {name}")).into());
    };
    call.require_running()?;
    Ok(sink)
}

async fn start(call: &Call) -> Result<Outcome> {
    let sink = require_sink(call)?;
    let from = call.params.parse_start("from")?.ok_or(Usage("from: is missing".to_owned()))?;
    // Limit the end to now. A later end would publish events that the dry run has not counted.
    let is_past = |to: &StartFrom| !matches!(to, StartFrom::Time(at) if *at > SystemClock.now());
    let to = call.params.parse_start("to")?.filter(is_past).unwrap_or(StartFrom::Now);
    let job = ReplayJob {
        from: format_bound(&from),
        to: format_bound(&to),
        key: call.params.get("key").map(str::to_owned),
        dry_run: call.params.is_on("dryRun"),
        ..ReplayJob::default()
    };
    let key = call.params.parse("key")?;
    let end = if matches!(to, StartFrom::Now) {
        Some((job.to.clone(), find_end(&call.require_running()?.opened).await?))
    } else {
        call.console.lock().replay_end.clone().filter(|(shown, _)| *shown == job.to)
    };
    let to = end.clone().map_or(to, |(_, position)| StartFrom::After(position));
    let range = Range::new(from, to, key)?;
    let outcome = launch(call, sink, job, Events { range, only: None })?;
    if end.is_some() {
        call.console.lock().replay_end = end;
    }
    Ok(outcome)
}

/// What a replay sends.
pub(super) struct Events {
    pub(super) range: Range,
    /// If it is set, the replay sends this event instead of the range.
    pub(super) only: Option<(PartitionId, Record)>,
}

/// Starts a replay in the background, unless another one runs. `job` describes its events.
pub(super) fn launch(
    call: &Call,
    sink: &SinkConfig,
    mut job: ReplayJob,
    events: Events,
) -> Result<Outcome> {
    job.sink = sink.options.name.to_string();
    job.new_ids = call.params.is_on(NEW_IDS.name);
    job.state = RUNNING;
    let params = call.params.with("from", Some(&job.from)).with("to", Some(&job.to));
    if !job.new_ids {
        job.warning = warn_of_dropping(sink, "to deliver them all the same, assign new event ids");
    }
    let stop = CancellationToken::new();
    {
        let replays = &mut call.console.lock().replays;
        if replays.iter().any(|(job, ..)| job.state == RUNNING) {
            return refuse(StatusCode::CONFLICT, "another replay is running; wait, or stop it");
        }
        let is_same = |old: &&ReplayJob| {
            (&old.sink, &old.from, &old.to, &old.key) == (&job.sink, &job.from, &job.to, &job.key)
                && old.event_id == job.event_id
        };
        let counted = replays.iter().map(|(old, ..)| old).find(is_same);
        job.expected = counted.filter(|old| old.state == "done").map(|old| old.matching);
        job.id = replays.front().map_or(1, |(newest, ..)| newest.id + 1);
        replays.push_front((job.clone(), stop.clone(), params.with("dryRun", None)));
        replays.truncate(MAX_KEPT);
    }
    let message = if job.dry_run { "The dry run has started." } else { "The replay has started." };
    let outcome = Outcome { message: message.to_owned(), count: job.id, undo: None };
    call.console.spawn(Box::pin(follow(call.clone(), job, events, stop)));
    Ok(outcome)
}

/// Applies `change` to the state of the running replay, which is always the newest.
fn update(call: &Call, change: &dyn Fn(&mut ReplayJob)) {
    if let Some((job, ..)) = call.console.lock().replays.front_mut() {
        change(job);
    }
}

async fn follow(call: Call, job: ReplayJob, events: Events, stop: CancellationToken) {
    let state = match stop.run_until_cancelled(run(&call, &job, events)).await {
        None => "cancelled",
        Some(Ok(0)) => "done",
        Some(Ok(_)) => "failed",
        Some(Err(error)) => {
            update(&call, &|job| job.errors.push(format!("{error:#}")));
            "failed"
        }
    };
    update(&call, &|job| job.state = state);
}

/// Runs the replay, and returns the number of events that could not be published.
async fn run(call: &Call, job: &ReplayJob, Events { range, only }: Events) -> Result<u64> {
    let config = std::sync::Arc::clone(&call.config);
    // Build a separate sink, as `postrider replay` does. The relay's sink may be paused, or be
    // closed by a reload.
    let sinks = tokio::task::spawn_blocking(move || config.build_sinks()).await??;
    let own = sinks.into_iter().find(|(options, _)| options.name.as_str() == job.sink);
    let ((_, sink), chosen) = own.zip(call.find_sink(&job.sink)).context("find the sink")?;
    let mut replay = range.prepare(&call.require_running()?.opened, chosen, job.new_ids).await?;
    if !job.dry_run {
        call.build_operator()?.record_done("replay", describe_range(job)).await;
        replay.sink = Some(sink.clone());
    }
    let show = |now: &ReplayProgress| {
        update(call, &|job| {
            (job.read, job.matching) = (now.read, now.matched);
            (job.published, job.duplicates) = (now.published, now.duplicates);
        });
    };
    let report = match only {
        Some((partition, record)) => replay.run_one(&partition, record, show).await,
        None => replay.run(&ConsumerName::new("postrider-replay")?, show).await,
    };
    let report = report.source_context("replay")?;
    update(call, &|job| record_report(job, &report));
    sink.close().await.context("close the sink")?;
    Ok(report.failures)
}

fn record_report(job: &mut ReplayJob, report: &ReplayReport) {
    let mut failed: Vec<_> = report.failed.iter().collect();
    // The keys that were left out because of their dead letters have a list of their own, so other
    // failures come first.
    failed.sort_by_key(|one| report.blocked.contains_key(&one.key));
    let errors =
        failed.iter().map(|one| format!("{}: key {}: {}", one.position, one.key, one.reason));
    let blocked = report.blocked.iter().take(MAX_BLOCKED);
    job.errors = errors.take(MAX_ERRORS).collect();
    job.failures = report.failures;
    job.filtered = report.filtered;
    job.blocked_events = report.blocked_events;
    job.blocked_keys = report.blocked_keys;
    job.blocked =
        blocked.map(|(key, &events)| BlockedKey { key: key.to_string(), events }).collect();
}

fn describe_range(job: &ReplayJob) -> String {
    if let Some(id) = &job.event_id {
        return format!("sink {}, event {id}", job.sink);
    }
    let key = job.key.as_ref().map(|key| format!(", key {key:?}")).unwrap_or_default();
    format!("sink {}, from {} to {}{key}", job.sink, job.from, job.to)
}

async fn cancel(call: &Call) -> Result<Outcome> {
    let newest = call.console.lock().replays.front().cloned();
    let Some((job, stop, _)) = newest.filter(|(job, ..)| job.state == RUNNING) else {
        return refuse(StatusCode::CONFLICT, "no replay is running");
    };
    stop.cancel();
    if !job.dry_run
        && let Ok(operator) = call.build_operator()
    {
        operator.record_done("cancel replay", describe_range(&job)).await;
    }
    Ok(Outcome { message: "The replay is stopped.".to_owned(), count: job.id, undo: None })
}

/// Says which events do not reach the sink, and why.
fn render_left_out(job: &ReplayJob) -> Markup {
    let others = job.blocked_keys.saturating_sub(job.blocked.len() as u64);
    html! {
        @if job.filtered > 0 {
            p { "The sink's filter leaves out " (format_count(job.filtered, "event")) "." }
        }
        @if job.blocked_events > 0 {
            p.banner.warn {
                (if job.dry_run { "The replay would leave out " } else { "The replay left out " })
                (format_count(job.blocked_events, "event")) " of "
                (format_count(job.blocked_keys, "key")) " with dead letters, which it must not \
                 overtake. Requeue, skip or drop those, then replay these keys:"
            }
            ul.chips {
                @for one in &job.blocked { li {
                    @let own = [("sink", job.sink.as_str()), ("key", one.key.as_str())];
                    a href=(build_link("/dead-letters", &own)) { (render_code(&one.key)) }
                    " " (format_count(one.events, "event"))
                } }
                @if others > 0 { li { "and " (count(others)) " more" } }
            }
        }
        @if job.failures == 0 || job.failures > job.blocked_events {
            @if job.failures > 0 { p { (format_count(job.failures, "event")) " not published:" } }
            @for error in &job.errors { p.note { (render_text(error)) } }
        }
    }
}

fn render_job(call: &Call, job: &ReplayJob) -> Markup {
    let memory = call.console.lock();
    // Only the newest dry run has a "Publish" button, and only until another replay starts, so that
    // nobody publishes twice by mistake.
    let newest = memory.replays.front().filter(|(own, ..)| own.id == job.id);
    let free = job.matching.saturating_sub(job.blocked_events);
    let can_publish = job.dry_run && job.state == "done" && free > 0 && call.is_operator();
    let publish_params = if can_publish { newest.map(|(.., params)| params) } else { None };
    let render_bound = |bound: &str| {
        if bound.ends_with('Z') && bound.contains(':') {
            render_time(bound)
        } else {
            render_code(bound)
        }
    };
    html! {
        section.card.finding {
            h2 {
                (render_badge(job.state))
                (if job.dry_run { "Dry run " } else { "Replay " })
                (job.id)
            }
            p {
                "To " strong { (render_text(&job.sink)) }
                @if let Some(id) = job.event_id.as_deref() {
                    @let url = build_link("/event", &[("id", id), ("at", job.from.as_str())]);
                    ", only the event " a href=(url) { (render_code(id)) }
                } @else {
                    ", from " (render_bound(&job.from)) " to " (render_bound(&job.to))
                }
                @if let Some(key) = &job.key { ", key " (render_code(key)) }
                @if job.new_ids { ", with new ids" }
            }
            p.count {
                @if job.dry_run {
                    (count(job.matching)) " of " (format_count(job.read, "event")) " match"
                } @else {
                    (count(job.published)) " of "
                    (format_count(job.expected.unwrap_or(0).max(job.matching), "event"))
                    " published"
                }
            }
            @if job.state == RUNNING {
                progress aria-label="Progress" max=[job.expected]
                    value=[job.expected.map(|_| job.matching)] {}
                (render_action(call, "Stop", CANCEL.path, &[]))
            }
            @if job.duplicates > 0 { p { "The broker discarded " (count(job.duplicates)) " as \
                 duplicates." } }
            @if let Some(warning) = &job.warning { p { strong { "Warning: " } (warning) "." } }
            (render_left_out(job))
            @if let Some(params) = publish_params {
                a.button.primary href=(params.to_link(START.path)) {
                    "Publish " (format_count(free, "event"))
                }
            }
        }
    }
}

impl View for Replays {
    fn render(&self, call: &Call) -> Markup {
        let is_running = self.replays.iter().any(|job| job.state == RUNNING);
        let jobs = html! {
            @for job in &self.replays { (render_job(call, job)) }
            @if self.replays.is_empty() { p.card.empty { "No replay has run at this relay." } }
        };
        html! {
            @if call.is_operator() {
                form.card.filters method="post" action=(START.path) {
                    @for param in START.params.iter().take(5) { (render_field(call, param, &[])) }
                    .buttons { button.primary name="dryRun" value="true" { "Count first" } }
                }
            }
            (render_live(is_running.then(|| (PAGE.path.to_owned(), 1)), jobs))
        }
    }
}
