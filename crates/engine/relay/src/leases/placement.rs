//! Shares a fleet's members, which are databases with an outbox, among its relays. The hash of a
//! member's name puts it into one of a fixed number of buckets, called slots. The relays lease the
//! slots in one database that they all use, the control database.
//!
//! Invariant: it is safe if two relays serve the same slot, because each write is fenced in the
//! member's own database. So a relay gives up a slot only after an answer from the control
//! database, never because that database is unreachable.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{
    Acquired, Backoff, Clock, Control, Error, GroupName, HeldLease, Key, Notice, PartitionId,
    RelayId, RelayStore, Renewal, Result, Retry, key_hash,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::controls::{ControlReader, SharedControls};
use crate::leases::shares::{Share, find_drain};
use crate::options::RelayOptions;

/// The most slots (buckets of members) that a fleet can have. A relay that runs alone renews the
/// leases of all slots in one statement.
const MAX_SLOTS: u32 = 4_096;
/// The longest wait between two attempts to rebalance, while a relay holds more or less than its
/// share of the fleet.
const UNBALANCED_POLL: Duration = Duration::from_millis(500);
/// A stopping relay waits this long to release its leases on the fleet's slots. Leases that are not
/// released by then expire by themselves.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);

/// Returns a member's slot: the bucket, out of `slots`, that relays lease to serve the member. It
/// is the same in every process and every release.
pub fn find_slot(member: &str, slots: u32) -> u32 {
    Key::new(member).map_or(0, |key| key_hash(&key)) % slots.max(1)
}

/// The slots of a fleet that one relay holds, and what that relay knows about the other relays. A
/// slot is a bucket of members that relays lease as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Slots {
    /// The number of all slots.
    pub count: u32,
    /// The slots whose members this relay serves.
    pub held: BTreeSet<u32>,
    /// The live relays. The list is empty until this relay has joined the group.
    pub relays: Vec<RelayId>,
    /// Whether an operator has drained this relay in the control database, which holds the slots'
    /// leases.
    pub is_drained: bool,
    /// Why the last call to the database that holds the slots' leases failed, if it did.
    pub problem: Option<Notice>,
    /// The number of the history entry with the latest request to reload, in the database that
    /// holds the slots' leases.
    pub reload_request: Option<u64>,
}

impl Slots {
    /// Returns whether this relay serves the member.
    pub fn has_member(&self, name: &str) -> bool {
        self.held.contains(&find_slot(name, self.count))
    }
}

/// Leases an even share of a fleet's slots for this relay. A slot is a bucket of members, chosen by
/// the hash of their names.
pub struct Placement {
    options: RelayOptions,
    clock: Arc<dyn Clock>,
    all: Vec<PartitionId>,
    slots: watch::Sender<Slots>,
}

impl Placement {
    /// Prepares a placement for the group, the relay and the `lease_ttl` of `options`.
    ///
    /// # Errors
    /// `Permanent` for an option or a number of slots that is out of range.
    pub fn new(options: &RelayOptions, slots: u32, clock: Arc<dyn Clock>) -> Result<Self> {
        options.check()?;
        if !(1..=MAX_SLOTS).contains(&slots) {
            let error = Error::permanent(format!("slots is {slots}")).with_key("slots");
            return Err(error.with_remedy(format!("use 1 to {MAX_SLOTS}")));
        }
        let group = Self::name_group(&options.group, slots)?;
        Ok(Self {
            options: RelayOptions { group, ..options.clone() },
            clock,
            all: (0..slots).map(|slot| PartitionId::numbered(slot, slots)).collect(),
            slots: watch::Sender::new(Slots {
                count: slots,
                held: BTreeSet::new(),
                relays: Vec::new(),
                is_drained: false,
                problem: None,
                reload_request: None,
            }),
        })
    }

    /// Returns the name of the group in which the slots are leased. Each number of slots has its
    /// own group, so that every member is still served while that number is being changed.
    ///
    /// # Errors
    /// `Permanent` if the name gets too long.
    pub fn name_group(group: &GroupName, slots: u32) -> Result<GroupName> {
        GroupName::new(format!("{group}/fleet/{slots}"))
    }

    /// Returns a handle that follows this relay's slots.
    pub fn subscribe(&self) -> watch::Receiver<Slots> {
        self.slots.subscribe()
    }

    /// Leases this relay's share of the fleet's slots in the database that `open` returns, and
    /// releases them at `stop`.
    ///
    /// If the relay has not joined its group within twice `lease_ttl`, it serves all slots until it
    /// has joined, because it may be the only relay left.
    pub async fn run(self, open: impl Future<Output = RelayStore>, stop: CancellationToken) {
        let started = self.clock.elapsed();
        let mut holder = None;
        let work = async {
            let store = open.await;
            holder.insert(SlotHolder::new(&self, store, started)).run().await;
        };
        stop.run_until_cancelled(futures_util::future::join(work, self.fall_back())).await;
        self.slots.send_modify(|slots| slots.held.clear());
        let Some(holder) = holder else { return };
        tokio::select! {
            biased;
            _ = holder.leave() => {}
            () = self.clock.sleep(LEAVE_WITHIN) => {}
        }
    }

    async fn fall_back(&self) {
        self.clock.sleep(self.options.lease_ttl * 2).await;
        if self.slots.borrow().relays.is_empty() {
            tracing::warn!(
                event = "slots_assumed",
                "cannot lease slots in the control database; serving all members until it answers"
            );
            self.slots.send_modify(|slots| slots.held = (0..slots.count).collect());
        }
    }
}

struct SlotHolder<'a> {
    placement: &'a Placement,
    store: RelayStore,
    controls: ControlReader,
    held: BTreeMap<PartitionId, HeldLease>,
    /// The live relays when the share was last computed.
    relays: Vec<RelayId>,
    renewed_at: Duration,
    /// Whether the last renewal came so late that leases may have expired before it.
    was_late: bool,
    /// This relay acquires and releases no slot before this time. After the database with the
    /// leases was unreachable, the other relays look dead, so they get time to renew their leases.
    waits_until: Duration,
}

impl<'a> SlotHolder<'a> {
    fn new(placement: &'a Placement, store: RelayStore, started: Duration) -> Self {
        Self {
            placement,
            controls: ControlReader::new(store.clone(), SharedControls::default()),
            store,
            held: BTreeMap::new(),
            relays: Vec::new(),
            renewed_at: started,
            was_late: false,
            waits_until: Duration::ZERO,
        }
    }

    async fn run(&mut self) {
        let Placement { options, clock, .. } = self.placement;
        let mut retry = Retry::new("leasing slots", Backoff::fixed(options.renew_every()));
        loop {
            let began = clock.elapsed();
            let round = self.rebalance().await;
            let problem = round.as_ref().err().map(Error::to_notice);
            let problem = problem.or_else(|| self.controls.problem.clone());
            self.publish(problem.map(|it| it.prefixed("cannot use the control database: ")));
            let wait = match round {
                Ok(period) => {
                    retry.record_success();
                    (began + period).saturating_sub(clock.elapsed())
                }
                Err(error) => {
                    self.was_late = false;
                    retry.record_failure(&error, clock.elapsed())
                }
            };
            clock.sleep(wait).await;
        }
    }

    fn publish(&self, problem: Option<Notice>) {
        let Placement { options, slots, .. } = self.placement;
        slots.send_if_modified(|known| {
            let mut new = Slots { problem, relays: self.relays.clone(), ..known.clone() };
            if !new.relays.is_empty() {
                new.held = self.held.keys().filter_map(|id| Some(id.to_numbers()?.0)).collect();
                new.is_drained = find_drain(&self.controls.get(), &options.relay).is_some();
            }
            let reload = Control::Reload { group: options.group.clone() };
            let controls = self.controls.get();
            new.reload_request =
                controls.iter().find(|one| one.control == reload).map(|one| one.number);
            if new.held != known.held {
                tracing::info!(
                    event = "slots_changed",
                    held = new.held.len(),
                    slots = new.count,
                    relays = new.relays.len(),
                    "this relay's slots changed"
                );
            }
            std::mem::replace(known, new) != *known
        });
    }

    /// Renews the leases, reads changed controls, and returns the live relays. If the heartbeat
    /// returns `News`, all this usually takes one statement.
    async fn renew(&mut self) -> Result<Vec<RelayId>> {
        let Placement { options, clock, .. } = self.placement;
        let RelayOptions { group, relay, lease_ttl, .. } = options;
        let mut news = None;
        if !self.held.is_empty() {
            let leases: Vec<_> = self.held.values().collect();
            let heartbeat = self.store.leases.heartbeat(group, &leases, *lease_ttl).await?;
            let mut renewals = heartbeat.renewals.into_iter();
            self.held.retain(|_, _| renewals.next() == Some(Renewal::Renewed));
            news = heartbeat.news;
        }
        let reported = news.as_ref().and_then(|news| news.revision);
        if self.controls.is_due(reported, clock.elapsed()) {
            self.controls.poll(reported, clock.elapsed()).await?;
        }
        match news.filter(|news| news.relays.contains(relay)) {
            Some(news) => Ok(news.relays),
            None => self.store.leases.join(group, relay, *lease_ttl).await,
        }
    }

    /// Acquires or releases slots to reach this relay's share. Returns the time from this round to
    /// the next.
    async fn rebalance(&mut self) -> Result<Duration> {
        let Placement { options, clock, all, .. } = self.placement;
        let period = options.renew_every();
        let relays = self.renew().await?;
        let now = clock.elapsed();
        let is_late = now + period >= self.renewed_at + options.lease_ttl;
        // After a late renewal, the other relays get time to renew too. Only the first late renewal
        // in a row starts that wait. Otherwise a database that is always slow would prolong the
        // wait for ever.
        if is_late && !self.was_late {
            self.waits_until = now + options.lease_ttl;
        }
        self.was_late = is_late;
        self.renewed_at = now;
        if now < self.waits_until {
            return Ok(period);
        }
        self.relays = relays;
        let share = Share::compute(&options.relay, &self.relays, all, &self.controls.get());
        let mut moves: Vec<_> = share.list_extra(self.held.keys()).into_iter().cloned().collect();
        let is_missing = |id| !self.held.contains_key(id) && share.is_wanted(id, self.held.keys());
        if all.iter().any(is_missing) {
            moves.extend(self.list_free().await?);
        } else if moves.is_empty() {
            return Ok(period);
        }
        // Acquiring or releasing many slots is spread over several calls of this function, so that
        // the leases are renewed in between.
        let until = clock.elapsed() + period;
        for slot in moves {
            if clock.elapsed() >= until {
                break;
            } else if let Some(lease) = self.held.get(&slot) {
                self.store.leases.release(lease).await?;
                self.held.remove(&slot);
            } else if share.is_wanted(&slot, self.held.keys()) {
                self.acquire(slot).await?;
            }
        }
        Ok(period.min(UNBALANCED_POLL))
    }

    /// Returns the free slots. The list starts at a different slot for each relay, so that few
    /// relays ask for the same slot.
    async fn list_free(&self) -> Result<Vec<PartitionId>> {
        let Placement { options, all, .. } = self.placement;
        let mut leases = self.store.leases.leases(&options.group).await?;
        leases.retain(|lease| !lease.remaining.is_zero() && lease.holder != options.relay);
        let taken: HashSet<_> =
            leases.iter().map(|lease| &lease.partition).chain(self.held.keys()).collect();
        let mut free: Vec<_> = all.iter().filter(|id| !taken.contains(id)).cloned().collect();
        let index = self.relays.iter().position(|relay| *relay == options.relay).unwrap_or(0);
        let first = free.len() * index / self.relays.len().max(1);
        free.rotate_left(first);
        Ok(free)
    }

    async fn acquire(&mut self, slot: PartitionId) -> Result<()> {
        let RelayOptions { group, relay, lease_ttl, .. } = &self.placement.options;
        let answer = self.store.leases.acquire(group, &slot, relay, *lease_ttl).await?;
        if let Acquired::Held(lease) = answer {
            self.held.insert(slot, lease);
        }
        Ok(())
    }

    async fn leave(&self) -> Result<()> {
        let RelayOptions { group, relay, .. } = &self.placement.options;
        self.store.leases.leave(group, relay).await?;
        for lease in self.held.values() {
            self.store.leases.release(lease).await?;
        }
        Ok(())
    }
}
