//! Decides whether a relay may run a file, and makes that file the record of its sinks.
//!
//! A file that equals the record is always admitted. Any other is admitted if it takes no event
//! from a live relay's receiver, and sends nothing again under a new name.
//!
//! Invariant: a relay delivers a sink only while its file agrees with the sink's record. So even
//! two relays that are admitted at once never split a sink's events.

use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{
    BoundSink, ConsumerName, Error, ErrorKind, GroupName, Notice, Result, SinkMark, SinkRecord,
    Wanted, codes,
};
use tokio::time::{Instant, sleep};

use crate::bulletin::REPORT_TTL;
use crate::config::Config;
use crate::history_format::RelaySetup;
use crate::presence::Presence;
use crate::reason::quote_word;
use crate::setups::{KIND, Record, Setups};
use crate::starts::check_starts;

/// Why a source of table changes renames nothing.
pub(crate) const SLOT_HAS_NAME: &str =
    "its replication slot has the sink's name, and PostgreSQL cannot rename a slot";
const POLL_EVERY: Duration = Duration::from_millis(500);
/// How much longer than its leases a crashed relay may look alive.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);
/// The age at which the record of a relay that is not live is deleted.
const DELETE_AFTER: Duration = Duration::from_secs(600);

/// What an admission has found.
pub(crate) struct Admitted {
    /// The group's sinks before it, if any were recorded.
    pub(crate) before: Option<Vec<SinkMark>>,
    /// Whether it has changed a sink's record.
    pub(crate) has_changed: bool,
}

/// A file's sinks beside the records and the live relays.
pub(crate) struct Comparison<'a> {
    pub(crate) config: &'a Config,
    pub(crate) sinks: &'a [BoundSink],
    pub(crate) setups: &'a Setups,
}

impl Comparison<'_> {
    fn find_own(&self, id: &ConsumerName) -> Option<&SinkMark> {
        self.sinks.iter().find(|sink| sink.id == *id).map(|sink| &sink.mark)
    }

    fn find_recorded(&self, id: &ConsumerName) -> Option<&SinkMark> {
        self.setups.wanted.find(id)?.mark.as_ref()
    }

    fn list_group(&self) -> impl Iterator<Item = (&SinkRecord, &SinkMark)> {
        let all = self.setups.wanted.sinks.iter().filter_map(|it| Some((it, it.mark.as_ref()?)));
        all.filter(|(_, mark)| mark.group == self.config.group)
    }

    /// Lists how the file would split the events of live relays, each with one such relay.
    fn list_splits(&self) -> Vec<(String, &Record)> {
        let peers = self.setups.list_all();
        let changed = self.sinks.iter().filter_map(|BoundSink { id, mark }| {
            // A relay whose file an operator has replaced starts, but does not deliver the sink.
            let record = self.setups.wanted.find(id);
            let is_settled = record.is_some_and(|it| it.has_replaced(mark) || it.has_route(mark));
            let mut peers = peers.clone().filter(|_| !is_settled && mark.destination.is_some());
            peers.find_map(|peer| {
                let what = peer.find_wish(id)?.find_split(mark)?;
                Some((
                    format!("sink {} has another {what} than on relay {}", mark.name, peer.relay),
                    peer,
                ))
            })
        });
        let group = peers.clone().filter(|peer| peer.group == self.config.group);
        let lacking =
            self.list_group().filter_map(|(SinkRecord { id, name, is_retired, .. }, _)| {
                // If a live relay lacks the sink too, a roll-out is adding it.
                let is_needed = !is_retired && group.clone().all(|peer| peer.find(id).is_some());
                let peer = group.clone().find(|peer| peer.find_wish(id).is_some())?;
                (is_needed && self.find_own(id).is_none()).then(|| {
                    (format!("sink {name} is missing, which relay {} has", peer.relay), peer)
                })
            });
        changed.chain(lacking).collect()
    }

    /// Describes why the file cannot run beside the live relays.
    pub(crate) fn find_split(&self) -> Option<Notice> {
        let all = Vec::from_iter(self.list_splits().into_iter().map(|(text, _)| text));
        let selection = self.config.format_selection();
        let problem =
            format!("this file would split a live relay's events: {}", all.join(", and "));
        (!all.is_empty()).then(|| {
            codes::RELAYS_DISAGREE.notice(problem).with_remedy(format!(
                "a second service needs a group of its own in [relay], and sink names of its own; \
                 if this file is to replace the other, run postrider config apply{selection}"
            ))
        })
    }

    /// Describes each sink that is not delivered, because an operator has applied another file.
    pub(crate) fn list_replaced(&self) -> Vec<Notice> {
        let describe = |BoundSink { id, mark }: &BoundSink| {
            let record = self.setups.wanted.find(id).filter(|it| it.has_replaced(mark))?;
            let (name, what) = (&mark.name, record.mark.as_ref()?.find_split(mark)?);
            let problem = format!(
                "this file does not deliver sink {name}, because a file with another {what} was \
                 applied"
            );
            Some(codes::RELAYS_DISAGREE.notice(problem).with_remedy(format!(
                "use that file, or go back with postrider config apply{}",
                self.config.format_selection()
            )))
        };
        self.sinks.iter().filter_map(describe).collect()
    }

    /// Describes a sink that takes over the destination of another, but not its checkpoints.
    pub(crate) async fn find_rename(&self, opened: &OpenSource) -> Result<Option<Notice>> {
        let mut pairs: Vec<(&SinkRecord, &BoundSink)> = Vec::new();
        for new @ BoundSink { id, mark } in self.sinks {
            let is_here = |it: &SinkMark| it.destination == mark.destination;
            let is_new_here =
                mark.destination.is_some() && !self.find_recorded(id).is_some_and(is_here);
            let leaving = self.list_group().filter(|(other, recorded)| {
                is_new_here && is_here(recorded) && !self.find_own(&other.id).is_some_and(is_here)
            });
            pairs.extend(leaving.map(|(other, _)| (other, new)));
        }
        if pairs.is_empty() {
            return Ok(None);
        }
        let rows = opened.store.checkpoints.progress().await?;
        let has_run = |id: &ConsumerName| {
            rows.iter().any(|row| opened.store.names.to_id(&row.consumer) == *id)
        };
        let Some((old, new)) = pairs.into_iter().find(|(old, _)| has_run(&old.id)) else {
            return Ok(None);
        };
        let problem = format!(
            "sink {} has the destination of sink {} but not its checkpoints, so it would send \
             events again or leave some out",
            new.mark.name, old.name
        );
        let mut remedy = advise_rename(self.config, &old.name, &new.mark.name);
        // While the database knows the new name, a rename is refused, and nothing starts anew.
        let recorded = self.setups.wanted.find(&new.id).map(|record| &record.name);
        if let Some(name) = recorded.or(has_run(&new.id).then_some(&new.mark.name)) {
            let (name, selection) = (quote_word(name.as_str()), self.config.format_selection());
            remedy = format!(
                "if sink {name} shall continue from its own checkpoints, run postrider config \
                 apply{selection}; otherwise stop any relay that has it, and delete them and its \
                 dead letters with postrider consumers remove {name}{selection}; then, {remedy}"
            );
        }
        Ok(Some(codes::SINK_RENAMED.notice(problem).with_remedy(remedy)))
    }
}

/// Says what to do about a sink that has only changed its name.
pub(crate) fn advise_rename(config: &Config, old: &ConsumerName, new: &ConsumerName) -> String {
    let [old, new] = [old, new].map(|name| quote_word(name.as_str()));
    let selection = config.format_selection();
    let keep = if config.source.adapter.has_outbox() {
        format!(
            "to keep the checkpoints, dead letters and pauses of sink {old}, first run postrider \
             consumers rename {old} {new}{selection}"
        )
    } else {
        format!("keep the name {old}, because {SLOT_HAS_NAME}")
    };
    format!("{keep}; if sink {new} shall start anew, run postrider config apply{selection}")
}

/// Returns the sinks that the group runs or ran last, under the names that `sinks` gives them.
pub(crate) fn list_recorded(
    wanted: &Wanted,
    group: &GroupName,
    sinks: &[BoundSink],
) -> Option<Vec<SinkMark>> {
    let mut marks = Vec::new();
    for record in &wanted.sinks {
        let own = sinks.iter().find(|sink| sink.id == record.id);
        let name = own.map_or(&record.name, |sink| &sink.mark.name).clone();
        let is_in_use = |it: &SinkMark| own.is_some() || (it.group == *group && !record.is_retired);
        marks.extend(record.mark.clone().filter(is_in_use).map(|mark| SinkMark { name, ..mark }));
    }
    Some(marks).filter(|marks| !marks.is_empty())
}

/// Makes `sinks` the group's sinks. Whether a sink is retired stays as it is while one of `peers`
/// has it, because a relay that merely restarts must not end a roll-out.
pub(crate) fn register(
    wanted: &mut Wanted,
    group: &GroupName,
    sinks: &[BoundSink],
    peers: &Setups,
) {
    for BoundSink { id, mark } in sinks {
        let record = wanted.find_or_add(id, &mark.name);
        if !record.has_replaced(mark) {
            (record.mark, record.replaced) = (Some(mark.clone()), Vec::new());
        }
    }
    for record in &mut wanted.sinks {
        if record.mark.as_ref().is_some_and(|mark| mark.group == *group)
            && peers.list_all().all(|peer| peer.find_wish(&record.id).is_none())
        {
            record.is_retired = sinks.iter().all(|sink| sink.id != record.id);
        }
    }
}

/// Admits a relay's file, or refuses it with a `Permanent` error and changes nothing.
///
/// Before it refuses a split, it waits until a crashed relay would have expired. Relays that reload
/// together agree meanwhile.
pub(crate) async fn admit(
    opened: &OpenSource,
    config: &Config,
    presence: &mut Presence,
) -> Result<Admitted> {
    let running = presence.record.clone();
    let result = try_admit(opened, config, presence, &running).await;
    if result.is_err() {
        // The error that is returned says more than one of this write would.
        let _ = step_back(presence, &running, None).await;
    }
    result
}

/// Makes the relay's record say again what the relay runs, which is nothing before its start.
async fn step_back(
    presence: &mut Presence,
    running: &Record,
    wish: Option<Vec<BoundSink>>,
) -> Result<()> {
    presence.record = Record { wish, ..running.clone() };
    if running.sinks.is_empty() {
        presence.withdraw().await;
        return Ok(());
    }
    presence.post().await
}

async fn try_admit(
    opened: &OpenSource,
    config: &Config,
    presence: &mut Presence,
    running: &Record,
) -> Result<Admitted> {
    let (store, group, began) = (&opened.store, &config.group, Instant::now());
    let refuse = |notice: Notice| Err(notice.to_error(ErrorKind::Permanent));
    loop {
        let wanted = store.read_wanted().await?;
        let sinks = wanted.bind(config.mark_sinks());
        check_identities(&running.sinks, &sinks)?;
        let mut next = wanted.clone();
        register(&mut next, group, &sinks, &Setups::default());
        let before = list_recorded(&wanted, group, &sinks);
        let mut has_changed = false;
        if next != wanted || !presence.is_member {
            let mut setups = Setups::read_beside(store, group, wanted.clone()).await?;
            setups.leave_out(&running.relay);
            let comparison = Comparison { config, sinks: &sinks, setups: &setups };
            let new = config.sinks.iter().zip(&sinks).filter(|it| wanted.find(&it.1.id).is_none());
            let new = Vec::from_iter(new.map(|(sink, _)| sink));
            if let Some(notice) = comparison.find_rename(opened).await? {
                return refuse(notice);
            }
            check_starts(opened, &new).await?;
            if let Some(notice) = comparison.find_split() {
                let peer = comparison.list_splits()[0].1;
                if has_outlived_crash(opened, config, peer, began.elapsed()).await? {
                    return refuse(notice);
                }
                step_back(presence, running, Some(sinks)).await?;
                sleep(POLL_EVERY).await;
                continue;
            }
            next = wanted.clone();
            register(&mut next, group, &sinks, &setups);
            has_changed = next != wanted;
            for old in setups.dead.iter().filter(|row| row.age > DELETE_AFTER) {
                store.records.delete_record(KIND, &old.name, old.version).await?;
            }
        }
        let must_write = has_changed || next.is_unsaved;
        presence.renew(RelaySetup::of(config));
        let record = &mut presence.record;
        (record.sinks, record.wish, record.lease_ttl) = (sinks, None, config.relay.lease_ttl);
        if running.sinks.is_empty() {
            // A relay reads the controls before it takes any partition.
            record.obeyed = next.version + u64::from(must_write);
        }
        presence.post().await?;
        if !must_write || store.replace_wanted(&mut next).await? {
            store.names.pin([&*presence.record.sinks, &running.sinks].concat(), Some(next.version));
            presence.admitted = next.version;
            return Ok(Admitted { before, has_changed });
        }
    }
}

/// Returns whether `peer` would no longer look alive if it had crashed `waited` ago.
async fn has_outlived_crash(
    opened: &OpenSource,
    config: &Config,
    peer: &Record,
    waited: Duration,
) -> Result<bool> {
    let waited = waited.saturating_sub(EXPIRY_MARGIN);
    if waited < peer.lease_ttl.max(config.relay.lease_ttl) {
        return Ok(false);
    }
    // A relay that stands aside shows only in its reports, which last longer than its leases.
    let joined = opened.store.leases.relays(&peer.group).await?;
    Ok(waited >= REPORT_TTL || joined.iter().any(|relay| relay.as_str() == peer.relay))
}

/// Refuses a reload that gives a running sink's name to another sink, which would get the running
/// sink's last checkpoints.
fn check_identities(running: &[BoundSink], new: &[BoundSink]) -> Result<()> {
    for BoundSink { id, mark } in new {
        if running.iter().any(|old| old.mark.name == mark.name && old.id != *id) {
            let problem = format!("the name {} has passed from one sink to another", mark.name);
            return Err(Error::permanent(problem).with_remedy("restart the relay"));
        }
    }
    Ok(())
}
