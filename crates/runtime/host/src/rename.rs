//! Gives a sink's checkpoints, dead letters and pauses to a new name.
//!
//! Invariant: the former name is paused before anything moves, and stays paused. So a relay that
//! still has the old file, of any release, sends nothing again. The pause says "renamed", and a
//! guard on the new name ends, only after the checkpoints have moved. Every step can be repeated.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use postrider_core::{Action, ActiveControl, ConsumerName, Control, Notice};
use serde_json::Value as Json;

use crate::config::Config;
use crate::control::Operator;
use crate::error::{SourceContext, Usage};
use crate::health::list_running;
use crate::reason::quote_word;

/// Begins the reason of the pause on a former name. It is a stored format.
const GUARD_REASON: &str = "renamed to ";
/// Begins the reason of the pause during a rename. It is a stored format.
const BEGUN_REASON: &str = "being renamed to ";
const VERB: &str = "rename";
/// Why a source of table changes renames nothing.
pub(crate) const SLOT_HAS_NAME: &str =
    "its replication slot has the sink's name, and PostgreSQL cannot rename a slot";

/// Returns whether a control is the pause that a rename has left on the former name.
pub(crate) fn is_rename_guard(active: &ActiveControl) -> bool {
    matches!(active.control, Control::Pause { partition: None, .. })
        && active.reason.starts_with(GUARD_REASON)
}

/// Returns whether a control is the pause of a rename that has not finished.
pub(crate) fn is_rename_begun(active: &ActiveControl) -> bool {
    matches!(active.control, Control::Pause { partition: None, .. })
        && active.reason.starts_with(BEGUN_REASON)
}

/// Describes an unfinished rename whose new name the configuration has already.
pub(crate) fn find_unfinished(controls: &[ActiveControl], config: &Config) -> Option<Notice> {
    controls.iter().filter(|active| is_rename_begun(active)).find_map(|active| {
        let old = find_sink(&active.control)?;
        let new = ConsumerName::new(&active.reason[BEGUN_REASON.len()..]).ok()?;
        let notice = Notice::from(format!("the rename of sink {old} to {new} has not finished"));
        let [from, to] = [old, &new].map(|name| quote_word(name.as_str()));
        let selection = config.format_selection();
        let remedy = format!("first run postrider consumers rename {from} {to}{selection}");
        (config.has_consumer(&new) && !config.has_consumer(old)).then(|| notice.with_remedy(remedy))
    })
}

/// Returns whether a control only guards a former name that the configuration no longer has.
pub fn is_leftover(active: &ActiveControl, config: &Config) -> bool {
    is_rename_guard(active) && find_sink(&active.control).is_some_and(|it| !config.has_consumer(it))
}

/// Returns whether `name` is the old or the new name of a renamed sink that the configuration still
/// has under the old one. The guard's pause then says all there is to say about both.
pub(crate) fn is_half_renamed(
    name: &ConsumerName,
    controls: &[ActiveControl],
    config: &Config,
) -> bool {
    let mut guards = controls.iter().filter(|it| is_rename_guard(it) && !is_leftover(it, config));
    guards.any(|guard| {
        find_sink(&guard.control) == Some(name)
            || guard.reason.strip_prefix(GUARD_REASON) == Some(name.as_str())
    })
}

/// Returns the name that a sink has after all renames that are still guarded.
pub(crate) fn follow_renames(mut name: ConsumerName, controls: &[ActiveControl]) -> ConsumerName {
    // The controls are in the order in which they were set.
    for guard in controls.iter().filter(|active| is_rename_guard(active)) {
        if find_sink(&guard.control) == Some(&name) {
            name = ConsumerName::new(&guard.reason[GUARD_REASON.len()..]).unwrap_or(name);
        }
    }
    name
}

fn find_sink(control: &Control) -> Option<&ConsumerName> {
    match control {
        Control::Pause { sink, .. } | Control::PauseKey { sink, .. } => Some(sink),
        Control::Skip { sink, .. } => Some(sink),
        _ => None,
    }
}

fn replace_sink(mut control: Control, name: &ConsumerName) -> Control {
    if let Control::Pause { sink, .. }
    | Control::PauseKey { sink, .. }
    | Control::Skip { sink, .. } = &mut control
    {
        *sink = name.clone();
    }
    control
}

/// A consumer's new name.
pub struct Rename<'a> {
    /// The name that has the checkpoints.
    pub old: &'a ConsumerName,
    /// The name that gets them.
    pub new: &'a ConsumerName,
}

impl Rename<'_> {
    /// Returns whether the database has the consumer.
    ///
    /// # Errors
    /// When the database fails, or the consumer cannot get the new name.
    pub async fn check(&self, operator: &Operator<'_>) -> Result<bool> {
        let Self { old, new } = *self;
        if operator.opened.tables.is_some() {
            bail!(Usage(format!("sink {old} must keep its name, because {SLOT_HAS_NAME}")));
        }
        let rows = operator.opened.store.checkpoints.progress().await;
        let rows = rows.source_context("read checkpoints")?;
        let own = Vec::from_iter(rows.iter().filter(|row| row.consumer == *old));
        let mut others = rows.iter().filter(|row| row.consumer == *new);
        if others.any(|other| own.iter().any(|row| row.partition == other.partition)) {
            let selection = operator.config.format_selection();
            bail!(Usage(format!(
                "consumer {new} has checkpoints already; to give up its progress, stop its \
                 relays, and run postrider consumers remove {:?}{selection}",
                new.as_str()
            )));
        }
        // An interrupted rename may have moved the checkpoints already.
        let is_own = |it: &ActiveControl| {
            find_sink(&it.control) == Some(old) && it.reason == format!("{BEGUN_REASON}{new}")
        };
        Ok(!own.is_empty() || operator.list_controls().await?.iter().any(is_own))
    }

    /// Renames the consumer. While relays run, it first waits until all have stopped the sink.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn apply(&self, operator: &Operator<'_>) -> Result<()> {
        let Self { old, new } = *self;
        let Operator { opened, config, .. } = *operator;
        let pause = [Control::Pause { sink: old.clone(), partition: None }];
        let controls = operator.list_controls().await?;
        // An operator's own pause stays, so that the new name inherits it.
        let is_begun = controls.iter().any(|it| it.control == pause[0] && is_rename_begun(it));
        let is_replaced = |control: &Control| is_begun && *control == pause[0];
        self.record(operator, None, format!("{BEGUN_REASON}{new}"), &is_replaced, &pause).await?;
        let read_pause = async || {
            let controls = operator.list_controls().await?;
            anyhow::Ok(controls.into_iter().find(|it| it.control == pause[0]))
        };
        let before = read_pause().await?;
        if !list_running(opened, &config.group).await.source_context("list the relays")?.is_empty()
        {
            // A relay reads the controls with each renewal of its leases, and one that cannot
            // renew them stops.
            let poll = opened.store.history.history_poll_interval();
            tokio::time::sleep(config.relay.lease_ttl + poll + config.relay.drain_timeout).await;
        }
        if before.is_none() || read_pause().await? != before {
            bail!(
                "nothing was renamed, because sink {old} was paused or resumed meanwhile; try again"
            );
        }
        let former_guard = self.copy_controls(operator).await?;
        opened.store.checkpoints.rename_consumer(old, new).await.source_context("rename")?;
        let is_old = |it: &Control| find_sink(it) == Some(old) || Some(it) == former_guard.as_ref();
        self.record(operator, None, format!("{GUARD_REASON}{new}"), &is_old, &pause).await
    }

    /// Copies the old name's controls with their authors. Returns the guard of the new name, if the
    /// sink has had that name before.
    async fn copy_controls(&self, operator: &Operator<'_>) -> Result<Option<Control>> {
        let Self { old, new } = *self;
        let is_of = |active: &ActiveControl, name| find_sink(&active.control) == Some(name);
        let mut copies = BTreeMap::<_, Vec<Control>>::new();
        for active in operator.list_controls().await? {
            if is_of(&active, old) && !is_rename_guard(&active) && !is_rename_begun(&active) {
                let copy = replace_sink(active.control, new);
                copies.entry((active.actor, active.reason)).or_default().push(copy);
            }
        }
        for ((actor, reason), controls) in copies {
            let is_replaced = |control: &Control| controls.contains(control);
            self.record(operator, Some(actor), reason, &is_replaced, &controls).await?;
        }
        let mut controls = operator.list_controls().await?.into_iter();
        Ok(controls.find(|it| is_of(it, new) && is_rename_guard(it)).map(|it| it.control))
    }

    async fn record(
        &self,
        operator: &Operator<'_>,
        actor: Option<String>,
        reason: String,
        remove: &(dyn Fn(&Control) -> bool + Sync),
        add: &[Control],
    ) -> Result<()> {
        let own = operator.describe_action(VERB, format!("consumer {} to {}", self.old, self.new));
        let action = Action { actor: actor.unwrap_or(own.actor), reason, ..own };
        let recorded = operator.opened.store.history.record(action, Json::Null, remove, add).await;
        recorded.map(drop).source_context("write the history")
    }
}
