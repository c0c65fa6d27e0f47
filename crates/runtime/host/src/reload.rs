//! Applies a changed configuration file to the running relay.
//!
//! Invariant: a file with any problem changes nothing, and an unchanged sink is never stopped.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postrider_adapter::{STORED_KEYS, Tables};
use postrider_core::{ActiveControl, Control, GroupName, SinkMark};
use postrider_relay::RelaySinks;
use postrider_settings::Problems;
use tokio::sync::{Notify, watch};

use crate::admission::admit;
use crate::config::{Config, OpenSink};
use crate::control::Operator;
use crate::history_format::{
    RELOAD_FAILED, RELOADED_PARTLY, RelaySetup, STARTED, format_detail, has_same_tables,
};
pub use crate::history_format::{RELOADED, format_request_reason};
use crate::plan::{Plan, Stage};
use crate::presence::{Presence, SharedPresence};
use crate::running::RunningRelay;
use crate::start::{Observer, RouteOptions};
use crate::starts;

/// The timeout for writing a history entry. A database that hangs must not delay the next reload.
pub(crate) const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a reload waits for what it can do without, because the database may be down.
const PLAN_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the file is checked for edits. This is long enough that an operator usually reloads
/// before the relay warns of an edit.
const WATCH_FILE_EVERY: Duration = Duration::from_secs(15);

/// Everything that a reload changes.
pub(crate) struct Reloader {
    pub(crate) running: RunningRelay,
    pub(crate) config: watch::Sender<Arc<Config>>,
    pub(crate) options: RouteOptions,
    pub(crate) handle: RelaySinks,
    /// The running sinks, in the order of the configuration's sinks.
    pub(crate) sinks: Vec<OpenSink>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) presence: SharedPresence,
}

impl Reloader {
    /// Reloads at each SIGHUP, and at each request that is newer than this relay's start.
    pub(crate) async fn run(mut self, hangup: Arc<Notify>, mut handled: u64) {
        let group = self.config.borrow().group.clone();
        let mut controls = self.running.status.watch_controls();
        if !self.options.is_member {
            let config = self.config.borrow().clone();
            record_start(&self.running, &config).await;
        }
        loop {
            let is_new = |all: &Arc<[ActiveControl]>| {
                find_request(all, &group).is_some_and(|n| n != handled)
            };
            let request = tokio::select! {
                () = hangup.notified() => None,
                Ok(all) = controls.wait_for(is_new) => find_request(&all, &group),
            };
            handled = request.unwrap_or(handled);
            let (verb, detail) = self.reload(request).await.unwrap_or_else(report_failure);
            let reason = match request {
                Some(number) => format_request_reason(number),
                // A signal or a request reaches the fleet, which then reloads its running members.
                None if self.options.is_member => "reload of the fleet".to_owned(),
                None => "SIGHUP".to_owned(),
            };
            let config = self.config.borrow().clone();
            record(&self.running, &config, verb, detail, reason).await;
        }
    }

    /// Reads the file again and applies it. Returns the verb and the detail for the history.
    async fn reload(&mut self, request: Option<u64>) -> Result<(&'static str, String)> {
        let old = self.config.borrow().clone();
        let began = tokio::time::Instant::now();
        let (new, built) = self.read_file(&old).await?;
        let source = new.source.clone();
        let (merged, restart) = old.merge(new);
        // The readers of `[serve]` change only at a restart, so the new sinks' names are checked
        // against the running readers.
        Problems::check(&merged.file, merged.check_consumer_names())?;
        let (sinks, mut changes) = self.select_sinks(&old, &merged, built);
        let opened = Arc::clone(&self.running.opened);
        let tables = if source.kind == old.source.kind { opened.tables.as_deref() } else { None };
        let is_changed = !old.list_source_changes(&merged.source).is_empty();
        let mut left_out = Vec::new();
        if let Some(tables) = tables {
            let keys = old.list_source_changes(&source);
            let is_elsewhere = keys.iter().any(|key| ["url", "schema", "outbox"].contains(key));
            let context = "apply the new [[source.table]] settings";
            if is_changed {
                tables.replace(&merged.source.section).await.context(context)?;
                changes.push("tables changed".to_owned());
            } else if has_stored_key(&keys) && !is_elsewhere {
                tables.store(&source.section).await.context(context)?;
            } else if let Err(error) = self.confirm_tables(tables, &old, request).await {
                // The reload continues, because the rest of the file does not depend on the
                // database.
                let error = format!("{error:#}");
                tracing::warn!(
                    event = "config_tables_not_stored",
                    error,
                    "the [[source.table]] entries were not stored"
                );
                left_out.push(error);
            }
        }
        let replaced = self.replace_sinks(&old, &merged, sinks.clone()).await;
        if replaced.is_err()
            && is_changed
            && let Some(tables) = tables
        {
            tables.replace(&old.source.section).await?;
        }
        let plan = replaced.context("apply the new [[sink]] settings")?;
        self.sinks = sinks;
        if merged.log.level != old.log.level {
            self.observer.set_level(&merged.log.level);
            changes.push("log level changed".to_owned());
        }
        plan.iter().for_each(Plan::log);
        let warnings = Vec::from_iter(plan.iter().flat_map(Plan::list_sentences));
        self.config.send_replace(Arc::new(merged));
        let changes =
            if changes.is_empty() { "no sink changed".into() } else { changes.join(", ") };
        let verb = report_success(&changes, began.elapsed(), &restart, &mut left_out);
        let notes = [vec![changes], left_out, warnings].concat();
        Ok((verb, format_detail(&self.config.borrow(), &notes)))
    }

    /// Gets the new file admitted, and lets its sinks take over. Returns what they will do.
    async fn replace_sinks(
        &self,
        old: &Config,
        new: &Config,
        sinks: Vec<OpenSink>,
    ) -> Result<Option<Plan>> {
        let RunningRelay { opened, status, id, .. } = &self.running;
        let mut presence = self.presence.lock().await;
        let (before, after) = (old.mark_sinks(), new.mark_sinks());
        let is_kept = |it: &SinkMark| {
            before.iter().any(|old| old.name == it.name && old.find_split(it).is_none())
        };
        let mut recorded = Some(before.clone());
        if before.len() == after.len() && after.iter().all(is_kept) {
            // The events go where they went, so a new secret works even while the database is down.
            let _ = tokio::time::timeout(PLAN_TIMEOUT, admit(opened, new, &mut presence)).await;
            presence.record.wish = None;
            presence.renew(RelaySetup::of(new));
        } else {
            recorded = admit(opened, new, &mut presence).await?.before;
            let added = new.sinks.iter().filter(|it| old.find_sink(&it.options.name).is_none());
            if let Err(error) = starts::save(opened, &Vec::from_iter(added), id, None).await {
                if admit(opened, old, &mut presence).await.is_ok() {
                    self.release_former_sinks(&presence);
                }
                return Err(error.into());
            }
        }
        // A sink under a new name must know its pauses before it starts.
        status.refresh_controls();
        let mut plan = None;
        if before != after {
            let reading = Plan::compare(opened, new, recorded, Stage::Applying);
            plan = tokio::time::timeout(PLAN_TIMEOUT, reading).await.ok().and_then(Result::ok);
        }
        self.handle.replace(sinks).await?;
        self.release_former_sinks(&presence);
        Ok(plan)
    }

    /// Ends the time in which the sinks of two files are known, and the changed ones are held.
    fn release_former_sinks(&self, presence: &Presence) {
        let RunningRelay { opened, status, .. } = &self.running;
        opened.store.names.pin(presence.record.sinks.clone(), Some(presence.admitted));
        status.refresh_controls();
    }

    /// Reads the file and builds its sinks, on a thread that may block.
    async fn read_file(&self, old: &Config) -> Result<(Config, Vec<OpenSink>)> {
        let old = old.clone();
        let options = self.options.clone();
        let read = tokio::task::spawn_blocking(move || -> Result<_> {
            let mut new = old.load_again()?;
            let built = options.apply(&mut new)?;
            Ok((new, built))
        });
        read.await.context("read the configuration file")?
    }

    /// Stores this relay's unchanged `[[source.table]]` rules in the database. A request to reload
    /// reaches all relays, so the rules are stored only if the request's sender has the same rules.
    /// Otherwise a relay with an old file could replace the stored rules with less strict ones.
    async fn confirm_tables(
        &self,
        tables: &dyn Tables,
        config: &Config,
        request: Option<u64>,
    ) -> Result<()> {
        if let Some(number) = request {
            let entries = self.running.opened.store.history.list(Some(number + 1), 1).await?;
            if !entries.iter().any(|entry| has_same_tables(entry, config)) {
                ensure!(
                    tables.has_stored_entries().await?,
                    "this relay's [[source.table]] entries are neither the stored ones nor those \
                     of the command's file; give it the right file, and reload again"
                );
                return Ok(());
            }
        }
        tables.replace(&config.source.section).await.context("store the [[source.table]] entries")
    }

    /// Keeps each running sink whose settings are the same. Returns the sinks, and what changed.
    fn select_sinks(
        &self,
        old: &Config,
        new: &Config,
        built: Vec<OpenSink>,
    ) -> (Vec<OpenSink>, Vec<String>) {
        let mut sinks = Vec::new();
        let mut changes = Vec::new();
        for (config, (options, sink)) in new.sinks.iter().zip(built) {
            let name = options.name.clone();
            let before =
                old.sinks.iter().zip(&self.sinks).find(|(one, _)| one.options.name == name);
            if let Some((_, running)) = before.filter(|(before, _)| before.is_same(config)) {
                sinks.push(running.clone());
                continue;
            }
            let sink = self.observer.trace_sink(name.as_str(), config.chosen.kind, sink);
            sinks.push((options, sink));
            changes.push(format!("sink {name} {}", before.map_or("added", |_| "changed")));
        }
        let names = self.sinks.iter().map(|(options, _)| &options.name);
        let gone = names.filter(|name| sinks.iter().all(|(options, _)| options.name != **name));
        changes.extend(gone.map(|name| format!("sink {name} removed")));
        (sinks, changes)
    }
}

async fn record(relay: &RunningRelay, config: &Config, verb: &str, detail: String, reason: String) {
    let operator = Operator { opened: &relay.opened, config, actor: relay.id.to_string(), reason };
    let record = operator.record_done(verb, detail);
    // A timeout is ignored, because the relay itself reports a database that does not answer.
    let _ = tokio::time::timeout(RECORD_TIMEOUT, record).await;
}

pub(crate) async fn record_start(relay: &RunningRelay, config: &Config) {
    record(relay, config, STARTED, format_detail(config, &[]), String::new()).await;
}

/// Logs a failed reload, and returns the verb and the detail for the history.
pub(crate) fn report_failure(error: anyhow::Error) -> (&'static str, String) {
    let error = format!("{error:#}");
    tracing::error!(
        event = "config_reload_failed",
        error = error.as_str(),
        "reload failed; nothing changed, and the previous configuration stays in force"
    );
    (RELOAD_FAILED, error)
}

fn has_stored_key(keys: &[&str]) -> bool {
    keys.iter().any(|key| STORED_KEYS.contains(key))
}

/// Logs a reload, and returns its verb for the history. If the changed settings in `restart` need a
/// restart, it says so in `left_out`, which lists what was not applied.
pub(crate) fn report_success(
    changes: &str,
    took: Duration,
    restart: &[String],
    left_out: &mut Vec<String>,
) -> &'static str {
    tracing::info!(event = "config_reloaded", changes, ?took, "configuration reloaded");
    if !restart.is_empty() {
        let keys = restart.join(", ");
        tracing::warn!(
            event = "config_restart_needed",
            keys,
            "some changed settings need a restart to take effect"
        );
        left_out.push(format!("a restart is needed for {keys}"));
    }
    if left_out.is_empty() { RELOADED } else { RELOADED_PARTLY }
}

/// Warns whenever the file's `[[source.table]]` rules were edited and not reloaded. Never returns.
pub(crate) async fn watch_file(config: watch::Receiver<Arc<Config>>) {
    let mut seen = None;
    loop {
        tokio::time::sleep(WATCH_FILE_EVERY).await;
        let running = config.borrow().clone();
        let check = tokio::task::spawn_blocking(move || {
            // A pipe can't be read twice.
            let file = running.file.metadata().ok().filter(std::fs::Metadata::is_file)?;
            let modified = file.modified().ok();
            let new = (modified != seen).then(|| running.load_again());
            let new = new.and_then(Result::ok).filter(|new| new.source.kind == running.source.kind);
            let keys = new.map(|new| running.list_source_changes(&new.source));
            Some((modified, keys.is_some_and(|keys| has_stored_key(&keys))))
        });
        let Ok(Some((modified, is_edited))) = check.await else { continue };
        seen = modified;
        if is_edited {
            tracing::warn!(
                event = "config_not_reloaded",
                "the file's [[source.table]] entries have changed and are not in force; run \
                 postrider reload"
            );
        }
    }
}

/// Returns the number of the latest request to reload.
pub(crate) fn find_request(controls: &[ActiveControl], group: &GroupName) -> Option<u64> {
    let reload = Control::Reload { group: group.clone() };
    controls.iter().find(|active| active.control == reload).map(|active| active.number)
}
