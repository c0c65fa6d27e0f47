//! Changes the records of sinks for an operator: applies a file, renames a sink, and removes one.
//!
//! Invariant: only a removal touches checkpoints and dead letters, and it deletes the sink's record
//! last, so that it can be repeated.

use anyhow::{Result, bail};
use postrider_core::{BoundSink, ConsumerName, Control, Error, SinkMark, Wanted};

use crate::admission::{SLOT_HAS_NAME, register};
use crate::control::{Operator, refuse};
use crate::error::{SourceContext, Usage};
use crate::history_format::format_detail;
use crate::setups::{Record, Setups};

impl Operator<'_> {
    /// Makes the file the record of its group's sinks, whatever the live relays run. A relay whose
    /// file has another destination, filter or group for a sink then stops delivering that sink.
    pub async fn apply_file(&self, changes: &[String]) -> Result<()> {
        let (store, group) = (&self.opened.store, &self.config.group);
        let setups = Setups::read(store, group).await.source_context("list the relays")?;
        let edit = |wanted: &mut Wanted, _: u64| {
            let sinks = wanted.bind(self.config.mark_sinks());
            let mut replaced = Vec::new();
            for BoundSink { id, mark } in &sinks {
                let record = wanted.find_or_add(id, &mark.name);
                let is_other = |other: &SinkMark| other.find_split(mark).is_some();
                // A relay that runs the file already keeps other files out.
                let is_run =
                    setups.live.iter().any(|it| it.find(id).is_some_and(|it| !is_other(it)));
                let old = record.replaced.drain(..).chain(record.mark.take());
                replaced.push(Vec::from_iter(old.filter(|old| !is_run && is_other(old))));
            }
            register(wanted, group, &sinks, &Setups::default());
            for (BoundSink { id, mark }, replaced) in sinks.iter().zip(replaced) {
                wanted.find_or_add(id, &mark.name).replaced = replaced;
            }
            Ok(true)
        };
        let action = self.describe_action("apply", format_detail(self.config, changes));
        store.change(&action, &edit).await.map(drop).source_context("apply the file")
    }

    /// Deletes a consumer's record, checkpoints, dead letters and controls. Returns whether it
    /// existed. A sink that is still in the file starts anew, and keeps its pauses.
    pub async fn remove_consumer(&self, name: &ConsumerName) -> Result<bool> {
        let store = &self.opened.store;
        let setups =
            Setups::read(store, &self.config.group).await.source_context("list the relays")?;
        if let Some(runner) = setups.find_runner(name) {
            bail!(
                "consumer {name} is still active on relay {}; take it out of the relays' files and \
                 reload them, or stop its relays",
                runner.relay
            );
        }
        let id = store.names.to_id(name);
        let record = setups.wanted.find(&id);
        if let Some(present) = record.map(|record| &record.name).filter(|it| *it != name) {
            return refuse(format!("sink {name} was renamed to {present}; give that name"));
        }
        // Without a sink's record, a relay that says nothing about itself may run the consumer.
        let idle = match record.and_then(|record| record.mark.as_ref()) {
            Some(mark) => Some(&mark.group),
            None => setups.silent.is_empty().then_some(&self.config.group),
        };
        let had_rows = store.checkpoints.remove_consumer(name, idle).await;
        if !had_rows.source_context("remove the consumer")? && record.is_none() {
            return Ok(false);
        }
        let starts_anew = self.config.has_consumer(name);
        let edit = |wanted: &mut Wanted, _: u64| {
            wanted.sinks.retain(|sink| sink.id != id);
            // A key that must not be delivered stays paused if the sink starts anew.
            let stays = |it: &Control| starts_anew && !matches!(it, Control::Skip { .. });
            wanted.controls.retain(|it| it.control.sink() != Some(&id) || stays(&it.control));
            wanted.move_controls(&id, &wanted.choose_id(name));
            Ok(true)
        };
        let action = self.describe_action("remove", format!("consumer {name}"));
        store.change(&action, &edit).await.source_context("delete the sink's record")?;
        Ok(true)
    }
}

/// A sink's new name.
pub struct Rename<'a> {
    /// A name that the sink has or had.
    pub old: &'a ConsumerName,
    /// The name that it gets.
    pub new: &'a ConsumerName,
}

impl Rename<'_> {
    /// Returns the sink's identity, or `None` if the database has no such sink.
    ///
    /// # Errors
    /// When the database fails, or the sink cannot get the new name.
    pub async fn check(&self, operator: &Operator<'_>) -> Result<Option<ConsumerName>> {
        let (Self { old, new }, Operator { opened, config, .. }) = (self, operator);
        if opened.tables.is_some() {
            bail!(Usage(format!("sink {old} must keep its name, because {SLOT_HAS_NAME}")));
        }
        let setups =
            Setups::read(&opened.store, &config.group).await.source_context("read the sinks")?;
        let rows = opened.store.checkpoints.progress().await.source_context("read checkpoints")?;
        let used = Vec::from_iter(rows.iter().map(|row| opened.store.names.to_id(&row.consumer)));
        let wanted = &setups.wanted;
        let [id, other] = [old, new].map(|name| wanted.identify(&[(*name).clone()]).remove(0));
        if wanted.find(&id).is_none() {
            if !used.contains(&id) {
                return Ok(None);
            } else if [old, new].iter().all(|name| config.find_sink(name).is_none()) {
                return refuse(format!(
                    "only a sink can be renamed, and this configuration has neither sink {old} \
                     nor sink {new}; run the command with the relay's file"
                ));
            }
        }
        let selection = config.format_selection();
        let is_taken = wanted.find(&other).map_or(used.contains(&other), |it| it.name == **new);
        if other != id && is_taken {
            return refuse(format!(
                "another consumer has the name {new}; to give up its progress, run postrider \
                 consumers remove {:?}{selection}",
                new.as_str()
            ));
        }
        // Another sink's former name is free, unless a live relay still knows that sink by it.
        let is_using = |it: &&Record| it.find(&other).is_some_and(|mark| mark.name == **new);
        if let Some(runner) = setups.list_all().find(is_using).filter(|_| other != id) {
            return refuse(format!(
                "relay {} still calls another sink {new}; first give the relays a file with that \
                 sink's new name",
                runner.relay
            ));
        }
        Ok(Some(id))
    }

    /// Renames the sink with this identity. Relays keep delivering under either name.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn apply(&self, operator: &Operator<'_>, id: &ConsumerName) -> Result<()> {
        let Self { old, new } = *self;
        let edit = |wanted: &mut Wanted, _: u64| {
            if wanted.sinks.iter().any(|sink| sink.name == *new && sink.id != *id) {
                return Err(Error::permanent(format!("another sink has just got the name {new}")));
            }
            // A pause that was set for the new name, before any sink had it, is meant for this one.
            wanted.move_controls(&wanted.choose_id(new), id);
            wanted.free_name(new);
            wanted.find_or_add(id, old).rename(new);
            Ok(true)
        };
        let action = operator.describe_action("rename", format!("consumer {old} to {new}"));
        operator.opened.store.change(&action, &edit).await.map(drop).source_context("rename")
    }
}
