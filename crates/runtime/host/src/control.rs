//! Checks and records an operator's changes, such as a pause or a requeue, for the commands and the
//! console.
//!
//! Invariant: every change leaves an entry in the history, and repeating a change is harmless.

use anyhow::{Context, Result};
use postrider_adapter::OpenSource;
use postrider_core::{
    Action, ActiveControl, ConsumerName, Control, DeadLetterFilter, DeadLetterState, Key,
    PartitionId, RelayId, pluralise,
};

use crate::bulletin::list_running;
use crate::config::Config;
use crate::error::{SourceContext, Usage};
use crate::history_format::format_tables_suffix;
pub use crate::pauses::{describe_pause, split_pause};
use crate::skip_state::list_spent;

/// The most parked dead letters of one key that a resume reads. A pause parks one for each sink.
const MAX_PARKED_OF_KEY: usize = 1_000;

/// What `pause` and `resume` apply to.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// The sink to pause or resume. `None` means every sink.
    pub sink: Option<ConsumerName>,
    /// The partition to pause or resume, instead of the whole sink.
    pub partition: Option<PartitionId>,
    /// The key to pause or resume, instead of the whole sink.
    pub key: Option<Key>,
}

impl Scope {
    /// Returns whether `control` is a pause that a pause of this scope sets, and its resume ends.
    pub fn is_match(&self, control: &Control) -> bool {
        let own = (self.partition.as_ref(), self.key.as_ref());
        self.contains(control) && split_pause(control).is_some_and(|it| (it.1, it.2) == own)
    }

    /// Returns whether `control` is a pause of this scope, or of a partition or key within it.
    pub(crate) fn contains(&self, control: &Control) -> bool {
        let Some((sink, partition, key)) = split_pause(control) else { return false };
        self.sink.as_ref().is_none_or(|own| own == sink)
            && self.partition.as_ref().is_none_or(|own| Some(own) == partition)
            && self.key.as_ref().is_none_or(|own| Some(own) == key)
    }
}

/// Makes one operator's changes at one source. An invalid change fails with [`Usage`].
pub struct Operator<'a> {
    /// The source that keeps the controls.
    pub opened: &'a OpenSource,
    /// The configuration that names the sinks and the relays' group.
    pub config: &'a Config,
    /// Who acts, for the history.
    pub actor: String,
    /// The operator's reason, for the history. It may be empty.
    pub reason: String,
}

impl<'a> Operator<'a> {
    /// Returns the user of this process, named `USER@HOST`.
    pub fn from_local_user(
        opened: &'a OpenSource,
        config: &'a Config,
        reason: Option<&str>,
    ) -> Self {
        let actor = format!("{}@{}", crate::platform::read_user_name(), read_host_name());
        Self { opened, config, actor, reason: reason.unwrap_or_default().to_owned() }
    }

    /// Pauses everything in `scope`, and returns the controls that were set.
    pub async fn pause(&self, scope: &Scope) -> Result<Vec<Control>> {
        let controls = self.plan_pause(scope).await?;
        self.change("pause", describe_all(&controls), &|_| false, &controls).await?;
        Ok(controls)
    }

    /// Returns the controls that [`pause`](Self::pause) would set.
    pub async fn plan_pause(&self, scope: &Scope) -> Result<Vec<Control>> {
        let mut controls = Vec::new();
        for sink in self.select_sinks(scope.sink.as_ref()).await? {
            controls.push(match (scope.key.clone(), scope.partition.clone()) {
                (Some(_), Some(_)) => return refuse("give a key or a partition, not both"),
                (Some(key), None) => Control::PauseKey { sink, key },
                (None, partition) => Control::Pause { sink, partition },
            });
        }
        if let Some(partition) = &scope.partition {
            self.check_partition(scope.sink.as_ref(), partition).await?;
        }
        Ok(controls)
    }

    /// Returns the pauses that [`resume`](Self::resume) would remove.
    pub async fn plan_resume(&self, scope: &Scope) -> Result<Vec<Control>> {
        let mut controls = self.plan_resume_all(scope).await?;
        controls.retain(|control| scope.is_match(control));
        Ok(controls)
    }

    /// Returns the pauses that [`resume_all`](Self::resume_all) would remove.
    pub async fn plan_resume_all(&self, scope: &Scope) -> Result<Vec<Control>> {
        let controls = self.list_controls().await?.into_iter().map(|active| active.control);
        Ok(controls.filter(|control| scope.contains(control)).collect())
    }

    /// Refuses a resume of a sink or partition that neither exists nor has a pause.
    pub async fn check_resume(&self, scope: &Scope) -> Result<()> {
        let is_named = scope.sink.is_some() || scope.partition.is_some();
        if is_named && self.plan_resume_all(scope).await?.is_empty() {
            self.plan_pause(scope).await?;
        }
        Ok(())
    }

    /// Counts the pauses that only [`resume_all`](Self::resume_all) would remove.
    pub async fn count_spared(&self, scope: &Scope) -> Result<u64> {
        let all = self.plan_resume_all(scope).await?;
        Ok(all.iter().filter(|control| !scope.is_match(control)).count() as u64)
    }

    /// Removes the pauses that [`pause`](Self::pause) sets for `scope`, and returns them. Other
    /// pauses stay in force.
    pub async fn resume(&self, scope: &Scope) -> Result<Vec<Control>> {
        self.end_pauses(scope, self.plan_resume(scope).await?).await
    }

    /// Works like [`resume`](Self::resume), and also removes the pauses of partitions and keys.
    pub async fn resume_all(&self, scope: &Scope) -> Result<Vec<Control>> {
        self.end_pauses(scope, self.plan_resume_all(scope).await?).await
    }

    /// Removes the pauses, and requeues the events that a key's pause has parked.
    async fn end_pauses(&self, scope: &Scope, ended: Vec<Control>) -> Result<Vec<Control>> {
        if !ended.is_empty() {
            self.change("resume", describe_all(&ended), &|one| ended.contains(one), &[]).await?;
        }
        let keys = ended.iter().filter_map(|control| match control {
            Control::PauseKey { sink, key } => Some((Some(sink.clone()), key.clone())),
            _ => None,
        });
        // A relay that crashed during an earlier resume may have left this key parked.
        let named = if ended.is_empty() { scope.key.clone() } else { None };
        let letters = &self.opened.store.dead_letters;
        for (consumer, key) in keys.chain(named.map(|key| (scope.sink.clone(), key))) {
            let state = Some(DeadLetterState::Parked);
            let mut filter = DeadLetterFilter { ids: Vec::new(), consumer, key: Some(key), state };
            let heads = letters.list_heads(&filter, None, MAX_PARKED_OF_KEY).await;
            let heads = heads.source_context("read the key's dead letters")?;
            filter.ids.extend(heads.iter().filter(|it| it.is_parked_by_pause()).map(|it| it.id));
            if filter.ids.is_empty() {
                continue;
            }
            let count =
                letters.requeue(&filter).await.source_context("requeue the key's events")?;
            if ended.is_empty() && count > 0 {
                self.change("requeue", describe_dead_letters(count, &filter), &|_| false, &[])
                    .await?;
            }
        }
        Ok(ended)
    }

    /// Makes a relay hand over its partitions. Returns the number of live relays that are not
    /// drained.
    pub async fn drain(&self, relay: &RelayId) -> Result<usize> {
        let live = self.check_relay(relay).await?;
        let drain = self.build_drain(relay);
        let is_stale = |control: &Control| self.is_of_dead_relay(control, &live);
        self.change("drain", drain.to_string(), &is_stale, std::slice::from_ref(&drain)).await?;
        let controls = self.list_controls().await?;
        let is_drained = |relay: &&RelayId| {
            let drain = self.build_drain(relay);
            controls.iter().any(|active| active.control == drain)
        };
        Ok(live.len() - live.iter().filter(is_drained).count())
    }

    /// Lets a drained relay work again. Returns whether it was drained.
    pub async fn resume_relay(&self, relay: &RelayId) -> Result<bool> {
        let drain = self.build_drain(relay);
        self.remove("resume", &|control| *control == drain).await
    }

    /// Moves a partition to a relay, and keeps it there while that relay lives.
    pub async fn pin(&self, partition: &PartitionId, relay: &RelayId) -> Result<()> {
        self.check_partition(None, partition).await?;
        let live = self.check_relay(relay).await?;
        let drain = self.build_drain(relay);
        if self.list_controls().await?.iter().any(|active| active.control == drain) {
            let selection = self.config.format_selection();
            return refuse(format!(
                "relay {relay} is drained, so it takes no partition; first run postrider resume \
                 --relay {relay}{selection}"
            ));
        }
        let pin = Control::Pin {
            group: self.config.group.clone(),
            partition: partition.clone(),
            relay: relay.clone(),
        };
        let is_old =
            |one: &Control| self.is_pin_of(one, partition) || self.is_of_dead_relay(one, &live);
        self.change("move", pin.to_string(), &is_old, std::slice::from_ref(&pin)).await.map(drop)
    }

    /// Lets relays share a partition again. Returns whether it was pinned.
    pub async fn unpin(&self, partition: &PartitionId) -> Result<bool> {
        self.remove("unpin", &|control| self.is_pin_of(control, partition)).await
    }

    /// Raises the number of partitions.
    pub async fn raise(&self, count: u32) -> Result<()> {
        let Some(raise) = &self.opened.raise else {
            let source = &self.opened.shown;
            return refuse(format!("{source} does not support raising the number of partitions"));
        };
        for adapter in self.config.sinks.iter().map(|sink| sink.chosen.adapter) {
            adapter.check_partitions(count.into()).map_err(|error| Usage(error.chain()))?;
        }
        raise(count).await.source_context("raise the number of partitions")?;
        self.change("raise", format!("to {count} partitions"), &|_| false, &[]).await.map(drop)
    }

    /// Asks every relay to read its configuration file again. Returns the number of the request's
    /// entry in the history.
    pub async fn request_reload(&self) -> Result<u64> {
        let reload = Control::Reload { group: self.config.group.clone() };
        let is_old = |control: &Control| *control == reload;
        let detail = match self.opened.tables {
            Some(_) => format!("{reload}{}", format_tables_suffix(self.config)),
            None => reload.to_string(),
        };
        self.change("reload", detail, &is_old, std::slice::from_ref(&reload)).await
    }

    /// Records an action that is done already. A failure to record cannot undo the action, so the
    /// failure is only logged.
    pub async fn record_done(&self, verb: &str, detail: String) {
        let action = self.describe_action(verb, detail);
        if let Err(error) = self.opened.store.record(&action, &|_| false, &[]).await {
            tracing::warn!(
                event = "history_write_failed",
                verb,
                error = error.chain(),
                "the action was done, but could not be recorded in the history"
            );
        }
    }

    /// Returns the controls in force.
    pub async fn list_controls(&self) -> Result<Vec<ActiveControl>> {
        self.opened.store.read_controls().await.source_context("read the controls")
    }

    fn build_drain(&self, relay: &RelayId) -> Control {
        Control::Drain { group: self.config.group.clone(), relay: relay.clone() }
    }

    fn is_pin_of(&self, control: &Control, id: &PartitionId) -> bool {
        let own = &self.config.group;
        matches!(control, Control::Pin { group, partition, .. } if group == own && partition == id)
    }

    fn is_of_dead_relay(&self, control: &Control, live: &[RelayId]) -> bool {
        match control {
            Control::Drain { group, relay } | Control::Pin { group, relay, .. } => {
                *group == self.config.group && !live.contains(relay)
            }
            _ => false,
        }
    }

    pub(crate) async fn remove(
        &self,
        verb: &str,
        select: &(dyn Fn(&Control) -> bool + Sync),
    ) -> Result<bool> {
        let controls = self.list_controls().await?;
        let Some(found) = controls.iter().find(|active| select(&active.control)) else {
            return Ok(false);
        };
        self.change(verb, found.control.to_string(), select, &[]).await.map(|_| true)
    }

    pub(crate) async fn change(
        &self,
        verb: &str,
        detail: String,
        remove: &(dyn Fn(&Control) -> bool + Sync),
        add: &[Control],
    ) -> Result<u64> {
        // Skips that are done make room for new controls.
        let old = if add.is_empty() { Vec::new() } else { self.list_controls().await? };
        let spent = list_spent(self.opened, &old).await;
        let remove = |control: &Control| remove(control) || spent.contains(control);
        let action = self.describe_action(verb, detail);
        self.opened.store.record(&action, &remove, add).await.source_context("record the change")
    }

    pub(crate) fn describe_action(&self, verb: &str, detail: String) -> Action {
        let (actor, reason) = (self.actor.clone(), self.reason.clone());
        Action { actor, verb: verb.to_owned(), detail, reason }
    }

    /// Returns the named sink, or all sinks. If the configuration has no sinks, the consumers that
    /// have a checkpoint count as sinks.
    pub(crate) async fn select_sinks(
        &self,
        named: Option<&ConsumerName>,
    ) -> Result<Vec<ConsumerName>> {
        let mut all: Vec<_> = self.config.sinks.iter().map(|s| s.options.name.clone()).collect();
        if all.is_empty() {
            let progress = self.opened.store.checkpoints.progress().await;
            let rows = progress.source_context("read checkpoints")?;
            all.extend(rows.into_iter().map(|row| row.consumer));
            all.sort();
            all.dedup();
        }
        match named {
            _ if all.is_empty() => refuse(
                "this configuration has no sink; run the command with the relay's \
                     configuration file",
            ),
            Some(name) if !all.contains(name) => {
                let names = &self.opened.store.names;
                match all.iter().find(|own| names.to_id(own) == names.to_id(name)) {
                    Some(own) => {
                        refuse(format!("this file still calls sink {name} {own}; give that name"))
                    }
                    None => refuse_unknown("sink", name, &all),
                }
            }
            Some(name) => Ok(vec![name.clone()]),
            None => Ok(all),
        }
    }

    pub(crate) async fn check_partition(
        &self,
        sink: Option<&ConsumerName>,
        id: &PartitionId,
    ) -> Result<()> {
        let mut all = Vec::new();
        for sink in self.select_sinks(sink).await? {
            let listed = self.opened.source.partitions(&sink).await;
            all.extend(listed.source_context("list partitions")?);
        }
        all.sort();
        all.dedup();
        if all.contains(id) { Ok(()) } else { refuse_unknown("partition", id, &all) }
    }

    /// Returns the live relays, if `relay` is one of them.
    async fn check_relay(&self, relay: &RelayId) -> Result<Vec<RelayId>> {
        let live = list_running(&self.opened.store, &self.config.group).await;
        let live = Vec::from_iter(live.context("list the relays")?);
        if live.contains(relay) { Ok(live) } else { refuse_unknown("running relay", relay, &live) }
    }
}

/// Returns this host's name, without control characters.
pub fn read_host_name() -> String {
    crate::platform::read_host_name().chars().filter(|c| !c.is_control()).take(64).collect()
}

pub(crate) fn describe_dead_letters(count: u64, filter: &DeadLetterFilter) -> String {
    let ids = filter.ids.iter().map(|id| id.get().to_string()).collect::<Vec<_>>();
    let parts = [
        Some(pluralise(count, "dead letter")),
        filter.consumer.as_ref().map(|sink| format!("sink {sink}")),
        filter.key.as_ref().map(|key| format!("key {key:?}")),
        filter.state.map(|state| format!("state {}", state.as_str())),
        (!ids.is_empty()).then(|| format!("id {}", ids.join(" "))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn describe_all(controls: &[Control]) -> String {
    controls.iter().map(Control::to_string).collect::<Vec<_>>().join("; ")
}

pub(crate) fn refuse<T>(text: impl Into<String>) -> Result<T> {
    Err(Usage(text.into()).into())
}

fn refuse_unknown<T, N: AsRef<str>>(what: &str, name: &N, known: &[N]) -> Result<T> {
    let mut names: Vec<_> = known.iter().take(10).map(AsRef::as_ref).collect();
    if known.len() > names.len() {
        names.push("...");
    }
    let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    refuse(format!("there is no {what} {:?}; known: {known}", name.as_ref()))
}
