//! Examines the source: opens it, and checks its health and the progress of relays and consumers.
//!
//! Invariant: once the outbox is open, a step that fails does not stop the next one.

use std::time::Duration;

use postrider_adapter::{Checklist, Examination, OpenSource, run_bounded};
use postrider_core::{
    DeadLetterFilter, DeadLetterState, ErrorKind, Notice, Result, SchemaOnOpen, Step, codes,
};
use postrider_host::config::Config;
use postrider_host::error::to_notice;
use postrider_host::owner;
use postrider_host::progress::{Progress, describe_idle_filters};
use postrider_relay::SystemClock;
use postrider_transport::tls::Verify;

use crate::certificates::{examine_certificate_files, examine_servers};
use crate::refusals::{Refusal, read_dead_letters};
use crate::relays::examine_relays;

/// From this many skipped dead letters on, nobody is likely to read them one by one.
const MANY_SKIPPED: u64 = 10_000;

/// Examines the source, and adds to `refusals` the failures that relays have encountered at the
/// sinks.
pub(crate) async fn examine_source(
    config: &Config,
    max_transaction_age: Duration,
    refusals: &mut Vec<Refusal>,
) -> Checklist {
    let adapter = config.source.adapter;
    let section = &config.source.section;
    let mut checklist = Checklist::new("source", adapter.declared().codes);
    examine_certificate_files(&mut checklist, section);
    let examination = Examination { section, max_transaction_age, clock: &SystemClock };
    if !adapter.examine(examination, &mut checklist).await {
        return checklist;
    }
    let opened = run_bounded(config.open(SchemaOnOpen::Require)).await;
    let Some(opened) = checklist.record_step(Step::Open, codes::SOURCE_OPEN, opened) else {
        return checklist;
    };
    if let Err(error) = run_bounded(owner::check(&opened, config)).await {
        checklist.record_error(codes::SOURCE_OPEN, &error);
    }
    // Opening the source has verified its server already. If this handshake fails, the check of the
    // certificate's dates is listed as skipped.
    let endpoints = adapter.list_tls_endpoints(section);
    let _ = examine_servers(&mut checklist, section, &endpoints, Verify::Nothing).await;

    let advice = run_bounded(opened.read_advice()).await;
    if let Ok(advice) = &advice {
        checklist.record_notices(codes::SOURCE_HEALTH, &advice.attention);
        checklist.record_notices(codes::SOURCE_ADVICE, &advice.weaker);
    }
    checklist.record_step(Step::Advice, codes::SOURCE_HEALTH, advice);
    let progress = run_bounded(examine_progress(&mut checklist, &opened, config)).await;
    let Some(progress) = checklist.record_step(Step::Progress, codes::SOURCE_HEALTH, progress)
    else {
        return checklist;
    };
    match run_bounded(read_dead_letters(&opened, config)).await {
        Ok(found) => refusals.extend(found),
        Err(error) => checklist.record_error(codes::SOURCE_HEALTH, &error),
    }
    let examined = run_bounded(examine_relays(&mut checklist, &opened, config, refusals)).await;
    let failing = examined.unwrap_or_else(|error| {
        checklist.skip(codes::RELAYS_VERSIONS, &error.chain());
        Vec::new()
    });
    let setups = run_bounded(async { Ok(progress.read_setups(&opened, config).await) }).await;
    let warnings = progress.find_warnings(config, &failing, &setups.unwrap_or_default());
    checklist.record_notices(codes::SOURCE_HEALTH, &warnings);
    if !progress.has_sink(config) {
        let remedy = "start postrider run; no relay has run here yet";
        checklist.downgrade_to_note(codes::RELAYS_RUNNING, remedy);
    }
    checklist
}

async fn examine_progress(
    checklist: &mut Checklist,
    opened: &OpenSource,
    config: &Config,
) -> Result<Progress> {
    let flatten = |error| to_notice(&error).to_error(ErrorKind::Transient);
    let (progress, _) = Progress::read(opened, config.group.clone()).await.map_err(flatten)?;
    let idle_filters = describe_idle_filters(&progress.consumers, &progress.filtered);
    checklist.record_notices(codes::SOURCE_ADVICE, &idle_filters);
    let skipped = describe_skipped(opened, config, &progress).await?;
    checklist.record_notices(codes::SOURCE_ADVICE, skipped.as_slice());
    config.source.adapter.examine_group(opened, &config.group, checklist).await?;
    Ok(progress)
}

/// Returns advice if skipped dead letters have piled up.
async fn describe_skipped(
    opened: &OpenSource,
    config: &Config,
    progress: &Progress,
) -> Result<Option<Notice>> {
    if progress.consumers.iter().map(|row| row.parked).sum::<u64>() < MANY_SKIPPED {
        return Ok(None);
    }
    let state = Some(DeadLetterState::Skipped);
    let filter = DeadLetterFilter { state, ..DeadLetterFilter::default() };
    let count = opened.store.dead_letters.count(&filter).await?;
    let (code, selection) = (codes::LETTERS_SKIPPED, config.format_selection());
    let notice = code.notice(format!("{count} skipped dead letters are kept"));
    Ok((count >= MANY_SKIPPED).then(|| notice.with_remedy(format!("{}{selection}", code.remedy))))
}
