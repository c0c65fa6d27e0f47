//! `serve`: the feed over HTTP, without a relay.
//!
//! Invariant: it delivers to no sink and deletes no event.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use postrider_console::admin::{self, Readiness};
use postrider_host::config::{Config, Requirement};
use postrider_host::error::Usage;
use postrider_host::{open, serve};
use postrider_telemetry::logging::Tracing;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::prepare::{load_selected, require_single, run_until_stopped};
use crate::args::{GlobalArgs, ServeArgs};
use crate::signals;

/// Serves until SIGTERM or SIGINT.
///
/// # Errors
/// When the configuration is invalid, the source is not ready, or a listener can't be bound.
pub(super) fn run(global: &GlobalArgs, args: &ServeArgs) -> Result<ExitCode> {
    if global.source.is_some() {
        let text = "postrider serve needs readers, which --source cannot define; use a \
             configuration file";
        return Err(Usage(text.to_owned()).into());
    }
    let mut config = require_single(load_selected(global, Requirement::Serve)?)?;
    if let Some(address) = args.admin {
        config.admin.set_address(address).map_err(|error| Usage(format!("--admin: {error}")))?;
    }
    let config = Arc::new(config);
    run_until_stopped(&config, async |tracing| serve_feed(&config, tracing).await)?;
    Ok(ExitCode::SUCCESS)
}

async fn serve_feed(config: &Arc<Config>, tracing: &Tracing) -> Result<()> {
    let serving = config.serve.as_ref().context("read [serve]")?;
    let mut tasks = JoinSet::new();
    signals::on_hangup(&mut tasks, || {
        tracing::warn!(
            event = "config_reload_unsupported",
            "postrider serve cannot reload its configuration; restart it to apply changes"
        );
    })?;
    let stop = signals::stop_token(&mut tasks)?;
    config
        .list_weak_settings()
        .iter()
        .for_each(|text| tracing::warn!(event = "config_weak", code = text.code_id(), "{text}"));
    let listener = serve::bind(serving).await?;
    let opened = open(config).await?;
    let metrics = postrider_telemetry::metrics::install()?;
    let labels = Vec::from_iter(config.route().map(|name| ("route", name.to_owned())));
    metrics::gauge!("postrider_ready", &labels).set(0.0);
    tracing.export_metrics(&metrics);
    let server = serve::open(serving, &opened).await?;
    if let Some(admin) = admin::bind(&config.admin).await? {
        let (_, config) = watch::channel(Arc::clone(config));
        let readiness = Readiness::Feed(server.clone());
        let router = admin::build_router(config, metrics, readiness);
        tasks.spawn(admin.serve(router, CancellationToken::new()));
    }
    listener.serve(server, stop).await;
    tasks.shutdown().await;
    tracing::info!(event = "feed_stopped", "stopped");
    Ok(())
}
