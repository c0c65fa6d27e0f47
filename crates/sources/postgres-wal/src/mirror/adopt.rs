//! Decides whether a consumer starts from a mirror's copy of its checkpoint, and from which mirror.
//!
//! Invariant: a copy is used only if the database has the same transactions as the database that
//! the copy was made from, up to the copy's position. Otherwise its transaction ids could mean
//! other transactions, and events that nobody has received would count as delivered.
//!
//! Only the copy's seal proves that. A seal is a random number, written to the database after the
//! checkpoint and before the copy. Timelines prove nothing: an older data directory can continue on
//! the same timeline, pass the copy's position, and then fail over. Without the seal, events repeat
//! and none is lost. Of the copies that have this proof, the furthest is used. A quorum
//! would only let stale copies outvote it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_core::{ConsumerName, Error, Result, StartFrom};
use postrider_postgres_session::log::WalPosition;
use uuid::Uuid;

use super::entry::MirrorEntry;
use super::facts::SourceInfo;
use super::set::Mirrors;
use super::target::report_timeout;
use super::{ConsumerState, Mirror, ReplacePolicy};
use crate::codes;
use crate::delivery::DeliveryState;
use crate::history;
use crate::shared::{SharedTracker, Wal};
use crate::start::format_removal;

/// Where a consumer begins.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// At the database's checkpoint, or where the setting `from` says if there is no checkpoint.
    Usual,
    /// At this state from a mirror, which the database does not have yet.
    Copied(Box<DeliveryState>),
    /// At the oldest event, whatever `from` says, because a mirror shows that the consumer has read
    /// before. `gap` is true if the mirror's checkpoint had to be refused, so that the consumer may
    /// have missed events.
    Oldest { gap: bool },
}

/// What one mirror has of a consumer, compared with the database.
enum Finding {
    Unreadable(Error),
    Nothing,
    /// The mirror's checkpoint is not ahead of the database's. `is_proven` says whether the
    /// database has the seal of the mirror's checkpoint.
    Reached {
        seal: Uuid,
        is_proven: bool,
    },
    /// The mirror's checkpoint is ahead of the database's, and the consumer may start from it.
    Ahead(Box<MirrorEntry>, WalPosition),
    /// The mirror's checkpoint is ahead of the database's, but the consumer must not start from it.
    Refused {
        seal: Uuid,
        position: WalPosition,
        why: String,
    },
    /// The mirror's checkpoint belongs to an earlier outbox of the same name.
    OutboxRecreated,
}

impl Finding {
    /// Returns whether the mirror shows that the consumer has read before.
    fn knows_consumer(&self) -> bool {
        !matches!(self, Self::Unreadable(_) | Self::Nothing)
    }
}

/// Where a consumer begins, and what each mirror had.
pub(crate) struct StartDecision {
    pub(crate) mode: StartMode,
    findings: Vec<Finding>,
}

/// A consumer whose reader is being opened.
struct OpenRequest<'a> {
    wal: &'a Wal,
    consumer: &'a ConsumerName,
    /// The consumer's checkpoint in the source's database, with which each mirror is compared;
    /// `None` if the database has none.
    checkpoint: Option<WalPosition>,
    is_from_now: bool,
    facts: SourceInfo,
}

/// Finds the consumer's checkpoint in a mirror's `list`. It prefers one that was written in the
/// cluster that the relay is connected to. Otherwise it takes the newest for the same outbox from
/// another cluster, as after the restore of a dump.
fn find_own_entry(
    list: Vec<(String, MirrorEntry)>,
    consumer: &ConsumerName,
    facts: &SourceInfo,
) -> Option<MirrorEntry> {
    let own = list.into_iter().filter(|(name, _)| name == consumer.as_str());
    let mut found: Vec<MirrorEntry> = own.map(|(_, entry)| entry).collect();
    found.retain(|entry| entry.system == facts.system || entry.identity == facts.identity);
    found.sort_by_key(|entry| (entry.system == facts.system, entry.written_ms));
    found.pop()
}

/// Returns the reason if the consumer must not start from this mirrored checkpoint in the source's
/// database.
async fn find_objection(
    wal: &Wal,
    entry: &MirrorEntry,
    facts: &SourceInfo,
) -> Result<Option<String>> {
    if entry.system != facts.system {
        return Ok(Some(format!("the mirror's copy belongs to another cluster, {}", entry.system)));
    }
    let position = entry.position()?;
    let past = entry.history()?;
    let present = match history::read(wal, facts.timeline).await {
        Ok(present) => present,
        Err(error) if error.is_retryable() => return Err(error),
        Err(error) => {
            let cause = error.chain();
            return Ok(Some(format!("the server's timeline history is not available ({cause})")));
        }
    };
    if let Some(why) = history::find_divergence(&position, &past, facts.timeline, &present) {
        return Ok(Some(why));
    }
    if !facts.has(entry.seal) {
        return Ok(Some(
            "the mirror does not match this database; the database or its tables were restored \
             from an older backup, or a standby took over before it had the last checkpoint"
                .to_owned(),
        ));
    }
    if position.lsn > facts.insert_lsn {
        let end = facts.insert_lsn;
        return Ok(Some(format!("the database's log ends at {end}, before the mirror's position")));
    }
    let baseline = entry.to_delivered()?.baseline;
    let has_table = wal.options.messages.is_none();
    let has_foreign_tick =
        has_table && facts.tick_system.is_some_and(|system| system != facts.system);
    let differs = baseline.is_some_and(|baseline| {
        baseline.system != position.system
            || has_table && baseline.restored_seq != facts.restored_seq
    });
    let why = || "the outbox was restored from a dump of another cluster".to_owned();
    Ok((has_foreign_tick || differs).then(why))
}

impl OpenRequest<'_> {
    /// # Errors
    /// Only errors of the source's database. A mirror's error becomes [`Finding::Unreadable`].
    async fn compare(&self, mirror: &Mirror) -> Result<Finding> {
        let facts = &self.facts;
        let list = match mirror.target.list(&facts.owner).await {
            Ok(list) => list,
            Err(error) => return Ok(Finding::Unreadable(error)),
        };
        let Some(entry) = find_own_entry(list, self.consumer, facts) else {
            // The mount point of a missing volume looks like an empty mirror, but is usually not
            // writable.
            let checked = mirror.target.check(facts).await;
            return Ok(checked.map_or_else(Finding::Unreadable, |()| Finding::Nothing));
        };
        let seal = entry.seal;
        let position = entry.position()?;
        if entry.system == facts.system && entry.identity != facts.identity {
            return Ok(Finding::OutboxRecreated);
        }
        if let Some(checkpoint) = self.checkpoint {
            let is_here = checkpoint.system == facts.system;
            if !is_here || checkpoint.key() >= position.key() {
                return Ok(Finding::Reached { seal, is_proven: is_here && facts.has(seal) });
            }
        }
        Ok(match find_objection(self.wal, &entry, facts).await? {
            Some(why) => Finding::Refused { seal, position, why },
            None => Finding::Ahead(Box::new(entry), position),
        })
    }

    /// Returns whether the consumer can begin without the mirrors that were not read.
    ///
    /// An unread mirror may be the only one that has a checkpoint of the consumer. Starting at
    /// "now" would then skip the events since that checkpoint, and lost logical decoding messages
    /// would go unreported.
    fn can_begin<'a>(&self, mut findings: impl Iterator<Item = &'a Finding>) -> bool {
        self.checkpoint.is_some()
            || findings.any(|finding| match finding {
                Finding::Unreadable(_) => false,
                Finding::Ahead(..) => true,
                _ if self.wal.options.messages.is_some() => false,
                _ => finding.knows_consumer() || !self.is_from_now,
            })
    }

    /// Chooses the furthest usable checkpoint among the mirrors. Without one, the consumer starts
    /// at the database's checkpoint or where `from` says. But if only a mirror shows that it has
    /// read before, it starts at the oldest event.
    fn choose(&self, findings: &[(&Mirror, &Finding)]) -> Result<StartMode> {
        let ahead = findings.iter().filter_map(|(mirror, finding)| match finding {
            Finding::Ahead(entry, position) => Some((mirror, entry, position)),
            _ => None,
        });
        if let Some((mirror, entry, position)) = ahead.max_by_key(|(.., at)| at.key()) {
            tracing::info!(
                event = "wal_mirror_used",
                sink = %self.consumer, position = %position.lsn, timeline = position.timeline,
                age_seconds = entry.age(self.facts.now_ms).as_secs(),
                "{} is ahead of the database's checkpoint; continuing from the mirror's position",
                mirror.describe()
            );
            let mut delivered = entry.to_delivered()?;
            // After a promotion, the old and the new timeline share the log up to this position.
            delivered.checkpoint = Some(WalPosition { timeline: self.facts.timeline, ..*position });
            return Ok(StartMode::Copied(Box::new(delivered)));
        }
        if self.checkpoint.is_some() || !findings.iter().any(|(_, one)| one.knows_consumer()) {
            return Ok(StartMode::Usual);
        }
        let refusal = findings.iter().find_map(|(_, finding)| match finding {
            Finding::Refused { why, .. } => Some(why.as_str()),
            _ => None,
        });
        // Every event of a recreated outbox is new to a consumer of the earlier outbox.
        let why = refusal.unwrap_or("the outbox was recreated");
        if self.wal.options.messages.is_some() {
            return Err(lost_messages_error(self.consumer, &self.wal.selection, why));
        }
        tracing::warn!(
            event = "wal_checkpoint_missing",
            sink = %self.consumer, why,
            "no usable checkpoint in the database or the mirrors; the sink starts at the oldest \
             event. To use the sink's `from` setting instead, stop the relay and run \
             {}", format_removal(self.consumer, &self.wal.selection)
        );
        Ok(StartMode::Oldest { gap: refusal.is_some() })
    }

    /// Decides where the consumer starts, from what each mirror holds for it. Logs the mirrors that
    /// can't be read, and those whose checkpoint is refused.
    fn decide(&self, mirrors: &Mirrors, findings: &[Finding]) -> Result<StartMode> {
        let can_begin = self.can_begin(findings.iter());
        let findings: Vec<_> = mirrors.iter().zip(findings).collect();
        for (mirror, finding) in &findings {
            match finding {
                Finding::Unreadable(error) if !can_begin => {
                    return Err(Error::new(
                        error.kind(),
                        format!(
                            "the database has no checkpoint of {}, and {} can't be read: {}",
                            self.consumer,
                            mirror.describe(),
                            error.chain()
                        ),
                    )
                    .with_remedy("fix the mirror, or remove it from [source]")
                    .with_code(codes::WAL_MIRROR));
                }
                Finding::Unreadable(error) => tracing::warn!(
                    event = "wal_mirror_unreadable",
                    sink = %self.consumer, error = error.chain(), code = error.code_id(),
                    "{} can't be read; the sink starts without this mirror", mirror.describe()
                ),
                Finding::Refused { position, why, .. } => tracing::warn!(
                    event = "wal_mirror_refused",
                    sink = %self.consumer, position = %position.lsn, timeline = position.timeline,
                    why,
                    "{} is ahead of the database but can't be used; events may be delivered again",
                    mirror.describe()
                ),
                _ => {}
            }
        }
        self.choose(&findings)
    }
}

impl Mirrors {
    /// Chooses where the consumer starts, by comparing its checkpoint in each mirror with `known`,
    /// its state in the source's database.
    ///
    /// # Errors
    /// The error of an unreadable mirror, if the consumer can't start without that mirror.
    /// `Corrupt` if logical decoding messages may have been lost.
    pub(crate) fn choose_start<'a>(
        &'a self,
        wal: &'a Wal,
        consumer: &'a ConsumerName,
        known: &'a DeliveryState,
        from: &'a StartFrom,
    ) -> BoxFuture<'a, Result<StartDecision>> {
        Box::pin(async move {
            if self.is_empty() {
                return Ok(StartDecision { mode: StartMode::Usual, findings: Vec::new() });
            }
            let facts = SourceInfo::read(wal, consumer.as_str()).await?;
            let is_from_now = matches!(from, StartFrom::Now);
            let opening =
                OpenRequest { wal, consumer, checkpoint: known.checkpoint, is_from_now, facts };
            let calls = self.prepare_calls(|mirror| opening.compare(mirror));
            let is_enough = |answers: &[Option<Result<Finding>>]| {
                opening.can_begin(answers.iter().flatten().flatten())
            };
            let mut findings = Vec::new();
            for answer in self.gather(calls, &is_enough).await {
                findings.push(answer.unwrap_or_else(|| Ok(Finding::Unreadable(report_timeout())))?);
            }
            Ok(StartDecision { mode: opening.decide(self, &findings)?, findings })
        })
    }

    /// Records that a reader of the consumer was opened, and discards the pending writes of an
    /// earlier reader.
    pub(crate) fn begin(
        &self,
        consumer: &ConsumerName,
        tracker: &Arc<SharedTracker>,
        decision: &StartDecision,
    ) {
        for (mirror, finding) in self.iter().zip(&decision.findings) {
            let (proven, replace) = match *finding {
                Finding::Unreadable(_) => (None, ReplacePolicy::Unread),
                Finding::Nothing | Finding::OutboxRecreated => (None, ReplacePolicy::Nothing),
                Finding::Reached { seal, is_proven } => {
                    (is_proven.then_some(seal), ReplacePolicy::Sealed(seal))
                }
                Finding::Ahead(ref entry, _) => (Some(entry.seal), ReplacePolicy::Nothing),
                Finding::Refused { seal, .. } => (None, ReplacePolicy::Sealed(seal)),
            };
            let state = ConsumerState {
                tracker: Arc::clone(tracker),
                lease: None,
                behind_since: None,
                move_count: 0,
                seals: proven.into_iter().collect(),
                replace,
            };
            mirror.consumers().insert(consumer.clone(), state);
        }
    }
}

/// Returns the error for a consumer of logical decoding messages that has no usable checkpoint. No
/// table holds these messages, so it can't read them again.
fn lost_messages_error(consumer: &ConsumerName, selection: &str, why: &str) -> Error {
    Error::corrupt(format!(
        "messages for {consumer} may be lost: the database has no checkpoint, and the mirror can't \
         be used ({why})"
    ))
    .with_remedy(format!(
        "to accept the loss, run {} and start with from = \"now\"",
        format_removal(consumer, selection)
    ))
}
