//! Follows the file and the list of members.
//!
//! Invariant: a file or a list that cannot be read changes nothing.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use postrider_settings::Lookup;
use tokio::sync::watch;

use super::board::Concern;
use super::context::{Context, Message};
use super::spec::{Roster, Spec, is_process_key};
use crate::config::{Config, Deployment, MemberList, Requirement, load_deployment};
use crate::reload::{log_reload_failure, report_restart};
use crate::start::{Observer, RouteOptions, log_notice};

/// The keys of `[fleet]` that a reload applies.
const LIVE_KEYS: [&str; 3] = ["fleet.folder", "fleet.query", "fleet.refresh_every"];

pub(super) struct Follower {
    pub(super) context: Arc<Context>,
    /// The file at the start.
    pub(super) first: Deployment,
    pub(super) process: watch::Sender<Arc<Config>>,
    pub(super) options: RouteOptions,
    pub(super) observer: Arc<dyn Observer>,
}

impl Follower {
    /// Sends the roster whenever it changes. It never ends.
    pub(super) async fn run(self) {
        let mut file = self.first.clone();
        if let Deployment::Fleet(fleet) = &file {
            fleet.template.log_former_keys();
            file.list_weak_settings().iter().for_each(log_notice);
        }
        let mut list = MemberList::default();
        let mut is_listed = !matches!(file, Deployment::Fleet(_));
        let mut is_news = true;
        loop {
            let mut wait = Duration::MAX;
            if let Deployment::Fleet(fleet) = &file {
                let read = list.refresh(fleet).await;
                is_listed |= read.is_ok();
                is_news |= matches!(read, Ok(true));
                let problem = read.err().map(|error| error.to_notice());
                self.context.board().set_problem(Concern::List, problem);
                wait = fleet.settings.refresh_every;
            }
            if is_listed && std::mem::take(&mut is_news) {
                self.context.send(Message::Listed(build_roster(&file, &list)));
            }
            if tokio::time::timeout(wait, self.context.reload.notified()).await.is_ok() {
                let reloaded = self.reload(&mut file, &list).await;
                is_news |= reloaded.inspect_err(log_reload_failure).is_ok();
            }
        }
    }

    async fn reload(&self, file: &mut Deployment, list: &MemberList) -> Result<()> {
        let began = tokio::time::Instant::now();
        let old = self.process.borrow().clone();
        let path = old.file.clone();
        let kinds = old.kinds;
        let read = tokio::task::spawn_blocking(move || {
            let new = load_deployment(kinds, &path, Requirement::SourceAndSinks, Lookup::Resolve)?;
            new.check_sinks().map(|()| new)
        });
        let new = read.await.context("read the configuration file")??;
        let mut restart = match (&self.first, &new) {
            (Deployment::Fleet(first), Deployment::Fleet(new)) => {
                list.check_template(new).await?;
                first.list_changed_keys(new)
            }
            (Deployment::Routes(_), Deployment::Routes(_)) => Vec::new(),
            _ => bail!("adding or removing [fleet] or the last [[route]] needs a restart"),
        };
        restart.retain(|key| !LIVE_KEYS.contains(&key.as_str()));
        let mut process = new.process().clone();
        self.options.apply_admin(&mut process)?;
        let (merged, keys) = old.merge(process);
        restart.extend(keys.into_iter().filter(|key| is_process_key(key)));
        if merged.log.level != old.log.level {
            self.observer.set_level(&merged.log.level);
        }
        self.process.send_replace(Arc::new(merged));
        let changes = match (&*file, &new) {
            (Deployment::Fleet(old), Deployment::Fleet(new)) if old.is_same(new) => "none",
            _ => {
                *file = new;
                "each running route or member reports its own"
            }
        };
        let took = began.elapsed();
        tracing::info!(event = "config_reloaded", changes, ?took, "configuration reloaded");
        report_restart(&restart);
        Ok(())
    }
}

fn build_roster(file: &Deployment, list: &MemberList) -> Roster {
    let mut roster = Roster { refused: list.refused.clone(), ..Roster::default() };
    if let Deployment::Fleet(fleet) = file {
        for (name, member) in &list.members {
            let outbox = list.outboxes.get(name).copied();
            let spec = Spec::Member(Arc::clone(fleet), Arc::clone(member), outbox);
            roster.specs.insert(name.clone(), spec);
        }
    } else {
        for config in file.configs() {
            let name = config.route().unwrap_or_default().to_owned();
            roster.specs.insert(name, Spec::Route(Arc::new(config.clone())));
        }
    }
    roster
}
