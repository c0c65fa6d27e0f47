//! Carries out the schedule's decisions, and reports their results back to the schedule.
//!
//! The supervisor is one event loop. It handles a [`Message`], asks the schedule for actions, and
//! spawns a task for each check or run. The `schedule` module describes a member's states.
//!
//! Invariant: the loop never waits for a member, and a member has at most one task at a time. So a
//! changed member starts only after its old relay has ended; two relays would claim the same files
//! and producers.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use postrider_core::Notice;
use postrider_relay::find_slot;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::board::{Concern, Row};
use super::context::{CheckOutcome, Context, Message};
use super::member::LocalMember;
use super::metrics::{MergedGauges, export_board, list_unplanned_lags, retain_lasting};
use super::roster::ConfigWatcher;
use super::schedule::{Action, Entry, Id, Phase, Role, Schedule, WorkSummary};
use super::servers::Servers;
use super::spec::{Roster, Spec};
use super::summary::MemberState;
use crate::config::Deployment;
use crate::owner::is_removal;
use crate::start::{Observer, RouteOptions};

/// How often running relays are observed, and timers are checked.
const TICK: Duration = Duration::from_millis(200);
/// How often the metrics are exported. A single relay uses the same interval.
const EXPORT_EVERY: Duration = Duration::from_secs(1);
/// How often a member whose settings failed is tried again, as when a secret's file appears late.
const ADMIT_AGAIN_EVERY: Duration = Duration::from_secs(5);
/// The time limit for adding, updating and removing members in one pass of the loop. Adding a
/// member reads files, so a long list is handled in parts.
const RECONCILE_FOR: Duration = Duration::from_millis(20);
/// The deliveries to one sink that sleeping members remember, in equal shares. They take 16 MB.
const SLEEPING_DELIVERIES: usize = 500_000;

pub(super) struct Supervisor {
    context: Arc<Context>,
    options: RouteOptions,
    observer: Arc<dyn Observer>,
    inbox: mpsc::UnboundedReceiver<Message>,
    schedule: Schedule,
    servers: Servers,
    /// The members that should exist.
    roster: Roster,
    /// The members that this relay serves now, by their ids in the schedule.
    members: BTreeMap<Id, LocalMember>,
    ids: BTreeMap<String, Id>,
    /// The names of the members whose state in `members` may differ from what `roster` and the
    /// board's slots ask for.
    unreconciled: BTreeSet<String>,
    /// The names of the members whose settings could not be used, and which are tried again at
    /// `admit_at`.
    unadmitted: BTreeSet<String>,
    /// The reservations that wait for connections, each with the channel that grants it.
    reservations: BTreeMap<Id, oneshot::Sender<()>>,
    tasks: JoinSet<Message>,
    gauges: MergedGauges,
    started_at: Instant,
    tick_at: Instant,
    export_at: Instant,
    admit_at: Instant,
}

impl Supervisor {
    pub(super) fn new(watcher: &ConfigWatcher, inbox: mpsc::UnboundedReceiver<Message>) -> Self {
        let context = Arc::clone(&watcher.context);
        let watch_every = match &watcher.first {
            Deployment::Fleet(fleet) => fleet.settings.watch_every,
            _ => Duration::MAX,
        };
        let started_at = Instant::now();
        Self {
            schedule: Schedule::new(context.limits),
            servers: Servers::new(Arc::clone(&context), watch_every),
            context,
            options: watcher.options.clone(),
            observer: Arc::clone(&watcher.observer),
            inbox,
            roster: Roster::default(),
            members: BTreeMap::new(),
            ids: BTreeMap::new(),
            unreconciled: BTreeSet::new(),
            unadmitted: BTreeSet::new(),
            reservations: BTreeMap::new(),
            tasks: JoinSet::new(),
            gauges: MergedGauges::default(),
            started_at,
            tick_at: started_at,
            export_at: started_at,
            admit_at: started_at,
        }
    }

    // --- The event loop ---

    /// Runs until `stop`, and then drains all members at once.
    pub(super) async fn run(mut self, stop: &CancellationToken) {
        while let Some(first) = stop.run_until_cancelled(self.receive()).await {
            self.handle(first);
            // A decision scans all members, so first handle every message that is ready.
            for _ in 0..self.inbox.len() + self.tasks.len() {
                let Some(message) = self.receive().now_or_never() else { break };
                self.handle(message);
            }
            for (id, action) in self.decide() {
                self.apply(id, action);
            }
        }
        let asked_at = Instant::now();
        self.context.board().unready = Some("the relay is stopping");
        self.list_awake().into_iter().for_each(|id| self.stop(id));
        while self.members.values().any(|member| member.awake.is_some()) {
            if let message @ (Message::RunEnded(..) | Message::Tick) = self.receive().await {
                self.handle(message);
            }
        }
        self.export();
        let published = self.context.board().count_published();
        let took = asked_at.elapsed();
        tracing::info!(event = "fleet_stopped", ?took, published, "drained and stopped");
    }

    /// Waits for the next message, the end of a task, or the next tick. Cancel-safe.
    pub(super) async fn receive(&mut self) -> Message {
        tokio::select! {
            Some(message) = self.inbox.recv() => message,
            Some(Ok(message)) = self.tasks.join_next() => message,
            () = tokio::time::sleep_until(self.tick_at) => Message::Tick,
        }
    }

    /// Applies a message to the schedule, and to the status that the console and the metrics show.
    pub(super) fn handle(&mut self, message: Message) {
        let now = self.started_at.elapsed();
        match message {
            Message::Tick => self.tick(),
            Message::RosterChanged(roster) => self.take_roster(roster),
            Message::SlotsChanged(slots) => {
                let mut board = self.context.board();
                board.set_problem(Concern::Placement, slots.problem.clone());
                self.unreconciled.extend(self.roster.specs.keys().cloned());
                board.slots = Some(slots);
            }
            Message::ChangeTokens(tokens) => {
                for (id, token) in tokens {
                    if let Some(member) = self.members.get_mut(&id) {
                        member.is_written |= self.schedule.entry(id).record_token(token, now);
                    }
                }
            }
            Message::CheckEnded(id, check) => self.end_check(id, check),
            Message::RunEnded(id, result) => self.end_run(id, result),
            Message::Wake(name) => {
                if let Some(id) = self.ids.get(&name) {
                    self.schedule.entry(*id).wake(now);
                }
            }
            Message::Reserve { server, need, granted, done } => {
                let id = self.schedule.add(server, need, Role::Reservation, now);
                self.reservations.insert(id, granted);
                let ended = done.cancelled_owned();
                self.tasks.spawn(ended.map(move |()| Message::ReservationEnded(id)));
            }
            Message::ReservationEnded(id) => {
                self.reservations.remove(&id);
                self.schedule.remove(id);
            }
        }
    }

    /// Adds, updates and removes members to match the list for a limited time, and returns the
    /// schedule's next actions.
    pub(super) fn decide(&mut self) -> Vec<(Id, Action)> {
        let until = Instant::now() + RECONCILE_FOR;
        while let Some(name) = self.unreconciled.pop_first() {
            self.reconcile(name);
            if Instant::now() >= until {
                self.tick_at = Instant::now() + Duration::from_millis(1);
                break;
            }
        }
        self.schedule.decide(self.started_at.elapsed())
    }

    /// Carries out one action of the schedule.
    pub(super) fn apply(&mut self, id: Id, action: Action) {
        if let Some(granted) = self.reservations.remove(&id) {
            // If the requester has given up, its guard has already ended the reservation.
            let _ = granted.send(());
            return;
        }
        match action {
            Action::Check => {
                self.context.board().checks += 1;
                self.spawn(id, self.members[&id].check(), Message::CheckEnded);
            }
            Action::Start => self.start(id),
            Action::Stop => self.stop(id),
        }
    }

    fn tick(&mut self) {
        let now = Instant::now();
        self.tick_at = now + TICK;
        self.list_awake().into_iter().for_each(|id| self.observe(id));
        if now >= self.admit_at {
            self.admit_at = now + ADMIT_AGAIN_EVERY;
            self.unreconciled.append(&mut self.unadmitted);
        }
        if now >= self.export_at {
            self.export_at = now + EXPORT_EVERY;
            self.export();
        }
    }

    fn export(&mut self) {
        for member in self.members.values_mut() {
            member.flush_metrics();
            self.gauges.add(&member.gauges);
            if member.spec.member().is_some() {
                self.gauges.add(&list_unplanned_lags(&member.gauges));
            }
        }
        let mut board = self.context.board();
        board.connections = self.schedule.count_connections();
        board.track_outdated(Instant::now());
        self.gauges.export(board.is_fleet);
        export_board(&board, self.schedule.measure_longest_wait(self.started_at.elapsed()));
    }

    // --- Which members this relay serves ---

    /// Replaces the list of members that should exist, logs how it has changed, and marks every
    /// member to be compared with the new list.
    fn take_roster(&mut self, new: Roster) {
        let mut board = self.context.board();
        let members = new.specs.len();
        let added = new.specs.keys().filter(|name| !self.roster.specs.contains_key(*name)).count();
        let removed = self.roster.specs.len() + added - members;
        if board.unready.take().is_some() {
            tracing::info!(event = "fleet_started", members, "delivering");
        } else if added + removed > 0 {
            tracing::info!(event = "fleet_changed", members, added, removed, "members changed");
        }
        for (member, spec) in &new.specs {
            let Some(old) = self.roster.specs.get(member) else { continue };
            if old.member() != spec.member() || old.address() != spec.address() {
                tracing::info!(event = "member_changed", member, "the member has new values");
            }
        }
        for (name, row) in &board.rows {
            if self.roster.has_entry(name) && !new.has_entry(name) {
                row.report_removal();
            }
        }
        for name in new.specs.keys().chain(new.refused.keys()) {
            let row = board.rows.entry(name.clone()).or_default();
            row.snapshot.name.clone_from(name);
            row.spec = new.specs.get(name).cloned();
            row.refusal = new.refused.get(name).cloned();
        }
        self.unreconciled.extend(board.rows.keys().cloned());
        self.roster = new;
    }

    /// Takes one step to add, update or remove the member `name`. A member should be served here if
    /// it is listed, and this relay leases its slot or has no control database.
    fn reconcile(&mut self, name: String) {
        let is_here = self.context.board().slots.as_ref().is_none_or(|it| it.has_member(&name));
        let spec = if is_here { self.roster.specs.get(&name).cloned() } else { None };
        if let Some(&id) = self.ids.get(&name) {
            return self.reconcile_existing(id, spec);
        }
        let admitted = spec.map(|spec| self.admit(&name, spec));
        let mut board = self.context.board();
        if !self.roster.has_entry(&name)
            && let Some(row) = board.rows.remove(&name)
        {
            board.published_of_removed += row.snapshot.published;
        }
        let slot = board.slots.as_ref().map(|slots| find_slot(&name, slots.count));
        let Some(row) = board.rows.get_mut(&name) else { return };
        row.snapshot.slot = slot;
        let Some(admitted) = admitted else { return row.show_elsewhere() };
        if let Err(notice) = admitted {
            row.failure = Some(notice);
            self.unadmitted.insert(name);
        }
        row.show(MemberState::Waiting);
    }

    /// Updates a member to `spec` in place. If that is impossible, or there is no `spec`, the
    /// member is stopped and dropped. Dropping it puts its name into `unreconciled`, so that a
    /// later pass adds it again with `spec`.
    fn reconcile_existing(&mut self, id: Id, spec: Option<Spec>) {
        let member = self.members.get_mut(&id).expect("a name has its member");
        if !member.is_leaving {
            let limits = &self.context.limits;
            member.is_leaving = !spec.is_some_and(|spec| member.try_update(&spec, limits));
        }
        if member.is_leaving && member.awake.is_some() {
            return self.stop(id);
        }
        self.update(id, |_, _, _| {});
    }

    /// Adds a member to the schedule, and if it can sleep, to the task that detects writes on its
    /// server.
    fn admit(&mut self, name: &str, spec: Spec) -> Result<(), Notice> {
        let member = LocalMember::new(name, spec, &self.context.limits)?;
        let role = if member.checker.is_some() { Role::OnDemand } else { Role::AlwaysOn };
        let server = Arc::clone(&member.server);
        let id = self.schedule.add(server, member.need, role, self.started_at.elapsed());
        if let Some(checker) = &member.checker {
            self.servers.add(&member.server, id, Arc::clone(checker));
        }
        self.ids.insert(name.to_owned(), id);
        self.members.insert(id, member);
        Ok(())
    }

    /// Applies `change` to a member, and updates the status that the console shows. Drops the
    /// member if it is leaving and has no task.
    fn update(&mut self, id: Id, change: impl FnOnce(&mut LocalMember, &mut Entry, &mut Row)) {
        let member = self.members.get_mut(&id).expect("a member outlives its tasks");
        let entry = self.schedule.entry(id);
        let mut board = self.context.board();
        let row = board.rows.get_mut(&member.name).expect("a row outlives its member");
        change(member, entry, row);
        let running = if entry.phase() == Phase::Running { member.awake.as_ref() } else { None };
        row.route = running.map(|awake| awake.route.clone());
        row.snapshot.connections = entry.count_connections();
        row.show(match entry.phase() {
            Phase::Running | Phase::Stopping => MemberState::Awake,
            _ if entry.is_asleep() && !member.is_leaving => MemberState::Asleep,
            _ => MemberState::Waiting,
        });
        drop(board);
        if member.is_leaving && matches!(entry.phase(), Phase::Inactive | Phase::Queued) {
            self.schedule.remove(id);
            self.servers.remove(&member.server, id);
            self.ids.remove(&member.name);
            self.unreconciled.extend(self.members.remove(&id).map(|member| member.name));
        }
    }

    // --- One member's checks and runs ---

    /// Spawns a member's check or run. `report` turns the result, or a panic, into a message.
    fn spawn<T: 'static>(
        &mut self,
        id: Id,
        task: BoxFuture<'static, Result<T, Notice>>,
        report: fn(Id, Result<T, Notice>) -> Message,
    ) {
        let panicked =
            |_| Err(Notice::new(None, "its task panicked").with_remedy("see the relay's log"));
        let task = AssertUnwindSafe(task).catch_unwind();
        let task = task.map(move |result| report(id, result.unwrap_or_else(panicked)));
        self.tasks.spawn(task.instrument(self.members[&id].create_span()));
    }

    fn end_check(&mut self, id: Id, check: Result<CheckOutcome, Notice>) {
        let now = self.started_at.elapsed();
        let context = Arc::clone(&self.context);
        self.update(id, |member, entry, row| match check {
            Ok(CheckOutcome::Found(found)) => {
                member.has_tables = row.failure.is_none();
                if member.take_reload_request(&found.wanted.controls) {
                    context.reload.notify_one();
                }
                if found.pending.is_empty() {
                    retain_lasting(&mut member.gauges, false);
                    let counts = &mut row.snapshot.counts;
                    (counts.pending, counts.lag) = (0, Duration::ZERO);
                }
                entry.end_check(member.summarize_work(&found), &context.limits, now);
                let is_written = std::mem::take(&mut member.is_written);
                if entry.is_asleep() {
                    row.failure = None;
                    let may_change = !found.pending.is_empty() || row.source_problem.is_some();
                    row.is_count_due |= is_written && may_change;
                }
            }
            // The check could not tell, so assume that there is work. A member with outdated
            // settings is dropped instead, and admitted again.
            Ok(other) => {
                member.has_tables = false;
                member.is_leaving |= matches!(other, CheckOutcome::Outdated);
                let found = WorkSummary { has_work: true, ..WorkSummary::default() };
                entry.end_check(found, &context.limits, now);
            }
            Err(notice) => {
                row.failure = Some(notice);
                entry.back_off(&context.limits, now);
            }
        });
    }

    fn start(&mut self, id: Id) {
        let member = self.members.get_mut(&id).expect("a member outlives its entry");
        tracing::debug!(event = "member_woke", member = member.name, "starting its relay");
        let deliveries = Some(self.context.board().rows[&member.name].deliveries.clone());
        let options = RouteOptions { deliveries, ..self.options.clone() };
        match member.wake(options, Arc::clone(&self.observer)) {
            Ok(run) => self.spawn(id, run, Message::RunEnded),
            Err(notice) => return self.end_run(id, Err(notice)),
        }
        self.context.board().wakes += 1;
        self.update(id, |_, _, row| row.snapshot.wakes += 1);
    }

    /// Tells the schedule what a member's running relay is doing.
    fn observe(&mut self, id: Id) {
        let now = self.started_at.elapsed();
        let context = Arc::clone(&self.context);
        self.update(id, |member, entry, row| {
            let Some(awake) = &mut member.awake else { return };
            let Some(observation) = awake.observe(row) else { return };
            if entry.phase() != Phase::Running {
                return;
            }
            if entry.record_activity(observation.activity, now) {
                row.failure = None;
            }
            member.is_removed =
                observation.controls.as_ref().is_some_and(|all| all.iter().any(is_removal));
            // While the database is down, retry it with checks instead of a running relay. A check
            // needs only one connection, and does not log each failure.
            if member.is_removed || (observation.is_disconnected && member.checker.is_some()) {
                awake.stop.cancel();
                entry.begin_stop(now);
            }
            if observation.controls.is_some_and(|controls| member.take_reload_request(&controls)) {
                context.reload.notify_one();
            }
        });
    }

    fn stop(&mut self, id: Id) {
        let now = self.started_at.elapsed();
        self.update(id, |member, entry, row| {
            if let Some(awake) = &mut member.awake {
                awake.observe(row);
                awake.stop.cancel();
                entry.begin_stop(now);
            }
        });
    }

    fn end_run(&mut self, id: Id, result: Result<(), Notice>) {
        let now = self.started_at.elapsed();
        let limits = self.context.limits;
        let share = SLEEPING_DELIVERIES / self.roster.specs.len().max(1);
        self.update(id, |member, entry, row| {
            tracing::debug!(event = "member_slept", member = member.name, "its relay has ended");
            member.flush_metrics();
            retain_lasting(&mut member.gauges, true);
            if let Some(mut awake) = member.awake.take() {
                awake.observe(row);
            }
            row.deliveries.shrink(share);
            member.has_tables = result.is_ok();
            match result {
                Ok(()) => entry.end_run(&limits, now),
                Err(notice) => {
                    row.failure = Some(notice);
                    entry.back_off(&limits, now);
                }
            }
        });
    }

    fn list_awake(&self) -> Vec<Id> {
        let awake = self.members.iter().filter(|(_, member)| member.awake.is_some());
        awake.map(|(id, _)| *id).collect()
    }
}
