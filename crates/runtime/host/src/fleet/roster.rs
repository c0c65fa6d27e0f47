//! Reloads the configuration file and reads the list of members, and sends each change to the
//! supervisor.
//!
//! Invariant: a file or a list that cannot be read changes nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use postrider_settings::Lookup;
use tokio::sync::watch;

use super::board::Concern;
use super::context::{Context, LoadResult, Message};
use super::size::RecentSize;
use super::spec::{Address, Roster, Spec, is_process_key};
use crate::config::{Config, Deployment, MemberList, Requirement, load_deployment};
use crate::error::log_notice;
use crate::history_format::{RelaySetup, format_detail};
use crate::reload::{report_failure, report_success};
use crate::start::{Observer, RouteOptions};

/// The settings of `[fleet]` that a reload applies. The others need a restart.
const LIVE_KEYS: [&str; 3] = ["fleet.folder", "fleet.query", "fleet.refresh_every"];

pub(super) struct ConfigWatcher {
    pub(super) context: Arc<Context>,
    /// The configuration file as it was when the fleet started.
    pub(super) first: Deployment,
    pub(super) process: watch::Sender<Arc<Config>>,
    pub(super) options: RouteOptions,
    pub(super) observer: Arc<dyn Observer>,
}

impl ConfigWatcher {
    /// Sends the list of all routes or members to the supervisor whenever it changes. Never
    /// returns.
    pub(super) async fn run(self) {
        let mut file = self.first.clone();
        if let Deployment::Fleet(_) = &file {
            file.list_weak_settings().iter().for_each(log_notice);
        }
        let mut list = MemberList::default();
        let mut is_listed = !matches!(file, Deployment::Fleet(_));
        let mut has_changed = true;
        let mut size = RecentSize::default();
        let began = tokio::time::Instant::now();
        loop {
            let mut wait = Duration::MAX;
            if let Deployment::Fleet(fleet) = &file {
                let read = list.refresh(fleet).await;
                is_listed |= read.is_ok();
                has_changed |= matches!(read, Ok(true));
                if read.is_ok() {
                    let count = list.members.len() + list.refused.len();
                    let problem = size.record_size(count, began.elapsed());
                    self.context.board().set_problem(Concern::Shrunk, problem);
                }
                let problem = read.err().map(|error| error.to_notice());
                self.context.board().set_problem(Concern::List, problem);
                wait = fleet.settings.refresh_every;
            }
            if is_listed && std::mem::take(&mut has_changed) {
                self.context.send(Message::RosterChanged(build_roster(&file, &list)));
            }
            if tokio::time::timeout(wait, self.context.reload.notified()).await.is_ok() {
                let request = self.context.reload_request.swap(0, Ordering::AcqRel);
                let result = self.reload(&mut file, &list).await;
                if result.is_ok() {
                    has_changed = true;
                    size = RecentSize::default();
                }
                let setup = result.is_ok().then(|| RelaySetup::of(file.process()));
                let (verb, detail) = result.unwrap_or_else(report_failure);
                let result = LoadResult { request, verb, detail, setup };
                self.context.last_reload.send_replace(Some(result));
            }
        }
    }

    /// Reads the file again and applies it. Returns the verb and the detail for the history.
    async fn reload(
        &self,
        file: &mut Deployment,
        list: &MemberList,
    ) -> Result<(&'static str, String)> {
        let began = tokio::time::Instant::now();
        let old = self.process.borrow().clone();
        let path = old.file.clone();
        let kinds = old.kinds;
        let read = tokio::task::spawn_blocking(move || {
            let new = load_deployment(kinds, &path, Requirement::SourceAndSinks, Lookup::Resolve)?;
            new.check_sinks().map(|()| new)
        });
        let mut new = read.await.context("read the configuration file")??;
        if let (Deployment::Fleet(old), Deployment::Fleet(new)) = (&*file, &mut new) {
            Arc::make_mut(new).keep_secret_labels(old);
        }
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
        let mut left_out = Vec::new();
        let verb = report_success(changes, began.elapsed(), &restart, &mut left_out);
        Ok((verb, format_detail(file.process(), &left_out)))
    }
}

fn build_roster(file: &Deployment, list: &MemberList) -> Roster {
    let mut roster = Roster { refused: list.refused.clone(), ..Roster::default() };
    if let Deployment::Fleet(fleet) = file {
        let own = list.members.iter().map(|(name, member)| {
            (name, member, Address { hash: list.outboxes.get(name).copied(), is_contested: false })
        });
        let contested = list.contested.iter().map(|(name, (member, hash))| {
            (name, member, Address { hash: Some(*hash), is_contested: true })
        });
        for (name, member, address) in own.chain(contested) {
            let spec = Spec::Member(Arc::clone(fleet), Arc::clone(member), address);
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
