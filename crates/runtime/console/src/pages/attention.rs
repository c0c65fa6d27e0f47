//! The page that lists problems, warnings and pauses, with the doctor's codes and remedies.
//!
//! Invariant: if the relay is not ready, the page always lists at least one problem or warning that
//! says why.

use maud::{Markup, html};
use postrider_adapter::{Advice, Checklist, Outcome};
use postrider_core::{ActiveControl, Key, codes};
use postrider_host::Reason;
use postrider_host::control::split_pause;
use postrider_host::health::Health;
use postrider_host::progress::{Progress, describe_idle_filters};

use crate::call::Call;
use crate::html::{
    render_action, render_badge, render_code, render_facts, render_message, render_text,
};
use crate::params::build_link;
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};

pub(super) const PAGE: Page = Page {
    id: "attention",
    path: "/attention",
    title: "Attention",
    doc: "Problems and warnings, why they matter, and what to do.",
    params: &[],
    shape: &Attention::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read(call)),
};

views! {
    struct Attention {
        /// Problems first.
        findings: Vec<Finding>,
        pauses: Vec<Pause>,
    }

    struct Finding {
        /// The code of the cause.
        id: &'static str,
        /// One of problem, warning and note.
        level: &'static str,
        subject: String,
        /// The sink that fails, if the finding is about one.
        sink: Option<String>,
        /// The relays that have the fault, if the finding is about one.
        relays: Vec<String>,
        /// The event that keeps failing, if the finding names one.
        event_id: Option<String>,
        found: String,
        why: &'static str,
        remedy: String,
    }

    struct Pause {
        sink: String,
        partition: Option<String>,
        key: Option<String>,
        /// The sink, partition and key as readable text.
        scope: String,
        /// Who paused it, and why.
        origin: String,
    }
}

async fn read(call: &Call) -> ViewResult {
    let mut progress = None;
    let mut advice = None;
    if let Ok(running) = &call.started {
        advice = Some(running.opened.collect_advice().await);
        progress = Some(read_progress(call, false).await?);
    }
    let mut checklist = Checklist::new("configuration", &[]);
    let weak = call.config.list_weak_settings();
    checklist.record_notices(codes::CONFIG_WEAK, &weak);
    let mut findings = list_findings(call, progress.as_ref(), advice.as_ref());
    findings.extend(collect(&checklist));
    findings.sort_by_key(|one| ["problem", "warning"].map(|level| one.level != level));
    let pauses = progress.map(|progress| list_pauses(&progress.controls)).unwrap_or_default();
    Ok(Box::new(Attention { findings, pauses }))
}

/// Returns the same checkpoints, leases and controls that `postrider status` reads. With
/// `may_be_old`, it uses the checkpoints that the relay read last, and cached leases that may be
/// two minutes old.
pub(super) async fn read_progress(call: &Call, may_be_old: bool) -> anyhow::Result<Progress> {
    let running = call.require_running()?;
    let group = call.config.group.clone();
    if !may_be_old {
        call.console.refresh_progress(running).await;
    }
    // A member releases its leases when it falls asleep, so cached leases would be wrong for it.
    let may_be_old = may_be_old && call.find_inactive().is_none();
    let known = call.console.read_group(running, &group, may_be_old).await;
    let mut progress = running.recall_progress(&group, known.parked > 0);
    progress.leases = known.leases;
    if call.find_inactive().is_some() {
        progress.controls = call.build_operator()?.list_controls().await?;
    }
    Ok(progress)
}

/// Returns the findings about this relay, its source and its sinks.
pub(super) fn list_findings(
    call: &Call,
    progress: Option<&Progress>,
    advice: Option<&Advice>,
) -> Vec<Finding> {
    let mut checklist = Checklist::new("source", &[]);
    let running = match &call.started {
        Ok(running) => running,
        Err(reason) => {
            checklist.record_notices(codes::SOURCE_OPEN, std::slice::from_ref(reason));
            return collect(&checklist);
        }
    };
    let attention = advice.map(|advice| &advice.attention[..]);
    let Health { reasons, mut warnings } =
        Health::judge(running, &call.config, call.list_reasons(), progress, attention);
    warnings
        .extend(progress.iter().flat_map(|it| describe_idle_filters(&it.consumers, &it.filtered)));
    checklist.record_notices(codes::SOURCE_HEALTH, &warnings);
    checklist.record_notices(codes::SOURCE_ADVICE, advice.map_or(&[], |advice| &advice.weaker));
    let relay = if call.has_only_peer_problem() { "another relay" } else { "this relay" };
    reasons.iter().map(|reason| describe_reason(reason, relay)).chain(collect(&checklist)).collect()
}

fn describe_reason(reason: &Reason, relay: &str) -> Finding {
    let Reason { effect, code, sink, text, relays, stuck, .. } = reason;
    let is_named = reason.is_explained();
    Finding {
        id: code.id,
        level: effect.level.name(),
        subject: sink.as_ref().map_or(relay.to_owned(), |sink| format!("sink {sink}")),
        sink: sink.as_ref().map(ToString::to_string),
        relays: relays.clone(),
        event_id: stuck.first().and_then(|event| event.id).map(|id| id.to_string()),
        found: text.clone(),
        why: if is_named { code.why } else { "events wait while the relay cannot deliver them" },
        remedy: reason.describe_remedy(),
    }
}

fn collect(checklist: &Checklist) -> Vec<Finding> {
    let mut all = Vec::new();
    for (check, outcome) in checklist.list_outcomes() {
        let Outcome::Findings(level, findings) = outcome else { continue };
        all.extend(findings.into_iter().map(|one| Finding {
            id: check.id,
            level: level.name(),
            subject: checklist.subject.clone(),
            sink: None,
            relays: Vec::new(),
            event_id: None,
            found: one.found,
            why: check.why,
            remedy: one.remedy,
        }));
    }
    all
}

pub(super) fn list_pauses(controls: &[ActiveControl]) -> Vec<Pause> {
    let describe = |active: &ActiveControl| {
        let (sink, partition, key) = split_pause(&active.control)?;
        let scope = active.control.to_string();
        let origin = active.describe_origin();
        let partition = partition.map(ToString::to_string);
        let key = key.map(Key::to_string);
        Some(Pause { sink: sink.to_string(), partition, key, scope, origin })
    };
    controls.iter().filter_map(describe).collect()
}

impl Finding {
    /// Returns whether only other relays have the fault.
    pub(super) fn is_only_elsewhere(&self, call: &Call) -> bool {
        let own = call.started.as_ref().map_or("", |running| running.id.as_str());
        !self.relays.is_empty() && self.relays.iter().all(|relay| relay != own)
    }

    /// Shows a link to the page where the cause can be seen or corrected.
    pub(super) fn render_link(&self, call: &Call) -> Markup {
        if call.config.source.adapter.has_outbox()
            && let Some(id) = &self.event_id
        {
            let url = build_link("/event", &[("id", id)]);
            return html! { a.button href=(url) { "Show the event" } };
        }
        if self.is_only_elsewhere(call) {
            return html! { a.button href="/relays" { "Show relays" } };
        }
        if let Some(sink) = &self.sink {
            let url = build_link("/sink", &[("sink", sink)]);
            return html! { a.button href={ (url) "#failures" } { "Show its failures" } };
        }
        let (label, path) = match self.id {
            "letters.parked" => ("Show parked dead letters", "/dead-letters?state=parked"),
            "consumer.stray" => ("Show its checkpoint", "/consumers"),
            "consumer.stalled" => ("Show partitions", "/partitions"),
            "relays.running" | "relays.disagree" => ("Show relays", "/relays"),
            _ => return html! {},
        };
        html! { a.button href=(path) { (label) } }
    }
}

pub(super) fn render_pauses(call: &Call, pauses: &[Pause]) -> Markup {
    html! {
        @for pause in pauses {
            @let (partition, key) = (pause.partition.as_deref(), pause.key.as_deref());
            @let scope = [
                ("sink", pause.sink.as_str()),
                ("partition", partition.unwrap_or("")),
                ("key", key.unwrap_or("")),
            ];
            .card.line {
                (render_badge("paused"))
                p { strong { (render_text(&pause.scope)) } " " (render_text(&pause.origin)) }
                (render_action(call, "Resume", "/resume", &scope))
            }
        }
    }
}

impl View for Attention {
    fn render(&self, call: &Call) -> Markup {
        html! {
            @if self.findings.is_empty() && self.pauses.is_empty() {
                p.banner.good { "Nothing needs attention." }
            }
            (render_pauses(call, &self.pauses))
            @for one in &self.findings {
                section.card.finding {
                    h2 {
                        (render_badge(one.level))
                        (render_code(one.id))
                        span { (render_text(&one.subject)) }
                    }
                    (render_facts(&[
                        ("Found", render_message(&one.found)),
                        ("Why it matters", render_text(one.why)),
                        ("Remedy", render_message(&one.remedy)),
                    ]))
                    (one.render_link(call))
                }
            }
            p.note {
                code { "postrider doctor" }
                " also checks this host, certificates, rights, and the setup of each broker."
            }
        }
    }
}
