//! The steps of `init` for one database: migrate, repair, record which route or member owns the
//! outbox, and grant rights.

use std::collections::BTreeSet;

use anyhow::Result;
use postrider_adapter::OpenSource;
use postrider_adapter::text::escape;
use postrider_core::SchemaOnOpen;
use postrider_host::config::Config;
use postrider_host::control::Operator;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::{open_unchecked, owner, serve, starts};

use super::table_plan::refuse_kind;
use crate::args::InitArgs;
use crate::output::print_note;

/// Opens the source, and creates, upgrades and repairs it. `writer` is the role that appends.
///
/// # Errors
/// When the database can't be opened or changed, or belongs to another route or member.
pub(super) async fn migrate(
    config: &Config,
    args: &InitArgs,
    writer: Option<&str>,
) -> Result<OpenSource> {
    if !args.approve.is_empty() && config.source.adapter.has_outbox() {
        return Err(refuse_kind("--approve", config).into());
    }
    if args.outbox_only {
        // Only a kind that has this script has such an installation.
        super::script::format_outbox_script(config, true)?;
    }
    let Some(role) = &args.owner else { return migrate_as_configured(config, args).await };
    let server = config.source.adapter.administration().ok_or_else(|| {
        let kind = config.source.kind;
        Usage(format!(
            "--owner does not support kind = {kind:?}; put that login into a second file"
        ))
    })?;
    let relay = &config.source.section;
    let mut as_owner = config.clone();
    as_owner.source.section = server.replace_user(relay, role)?;
    let opened = migrate_as_configured(&as_owner, args).await?;
    let name = config.route().unwrap_or_default();
    let writer = writer.map(|role| role.replace("{member}", name));
    let granted = server.grant(&as_owner.source.section, relay, writer.as_deref()).await;
    granted.source_context("grant rights")?;
    Ok(opened)
}

async fn migrate_as_configured(config: &Config, args: &InitArgs) -> Result<OpenSource> {
    let take_over = async |opened: &OpenSource| {
        owner::take_over(&Operator::from_local_user(opened, config, None)).await
    };
    let mut former = None;
    // First check or change which route or member owns the outbox. The migration replaces the
    // stored `[[source.table]]` rules with those of this configuration, and must not overwrite
    // another owner's.
    if !args.take_over {
        owner::check_before_init(config).await?;
    } else if let Ok(opened) = config.open(SchemaOnOpen::Require).await {
        former = take_over(&opened).await?;
    }
    let mut installed = Vec::new();
    if args.outbox_only || args.full {
        let install = config.source.adapter.install(&config.source.section, args.outbox_only);
        installed = install.await.source_context("install the tables")?;
    }
    let mut opened = open_unchecked(config, SchemaOnOpen::Migrate).await?;
    opened.changes.splice(..0, installed);
    if args.take_over && former.is_none() {
        former = take_over(&opened).await?;
    }
    opened.changes.extend(former.map(|name| format!("took the outbox over from {name}")));
    if config.route().is_some() {
        owner::claim(&opened, config, false).await?;
    }
    // `run --init` leaves out the steps below, because they need a person's decision. A mere
    // restart must neither approve new tables for capture, nor accept that changes were missed in a
    // copy of the database that lacks the replication slots.
    approve(&opened, config, &args.approve).await?;
    if let Some(log) = &opened.log {
        log.repair_copy().await.source_context("repair the copy")?;
    }
    starts::save_for_member(&opened, config).await.source_context("mark the sinks' start")?;
    serve::register(config, &opened).await?;
    Ok(opened)
}

/// Publishes the tables, if the source captures any. Prints each approval, and records it in the
/// history.
async fn approve(opened: &OpenSource, config: &Config, names: &[String]) -> Result<()> {
    let Some(tables) = &opened.tables else { return Ok(()) };
    let prefix = config.route().map(|name| format!("{name}: ")).unwrap_or_default();
    let (sender, approved) = std::sync::mpsc::channel();
    let report = |subject: String| {
        print_note(&escape(&format!("{prefix}approving {subject}")));
        let _ = sender.send(subject);
    };
    let result = tables.approve(names, &report).await;
    // An approval is stored before its table is published, so it can outlast a failure.
    let subjects = BTreeSet::from_iter(approved.try_iter());
    let operator = Operator::from_local_user(opened, config, None);
    for subject in subjects {
        operator.record_done("approve", subject).await;
    }
    result.source_context("publish the tables")
}
