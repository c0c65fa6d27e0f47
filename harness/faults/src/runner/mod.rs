//! The processes of one schedule, and what each fault does to them.
//!
//! Invariant: a relay that ends is started again, as any supervisor would; only a death that was
//! asked for, or the code for "not ready", is taken as normal.

mod busy_keys;
mod feed;
mod finish;
mod mysql;
mod postgres;

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_servers::relay::create_child_command;
use rustix::process::Signal;

use crate::allowance::{Incidents, Pause, Replacement};
use crate::deliveries::Mark;
use crate::destination::Destination;
use crate::fixture::{FeedPosition, Fixture};
use crate::relays::{Failpoint, NOT_READY, RESTART_AFTER, Relay, Setup};
use crate::schedule::{Fault, Schedule, Side, WireFault};
use crate::writer::volume::{FaultClock, Volume};

/// The state of one relay.
enum RelayState {
    /// It runs.
    Up(Relay),
    /// It was stopped by SIGSTOP.
    Stopped(Relay),
    /// It was signalled to stop.
    Leaving(Relay),
    /// It is dead; its start is due.
    Down,
}

/// A scheduled action.
enum Action {
    Begin(Fault),
    Start {
        slot: usize,
        failpoint: Option<Failpoint>,
    },
    Resume {
        slot: usize,
    },
    FreeDisk,
    EndOutage,
    /// Put a way to the database right.
    Restore {
        whose: Side,
        how: WireFault,
    },
    /// Look whether the copy stands.
    AwaitCopy {
        lag: Duration,
    },
    Replace,
}

/// Runs one schedule's processes.
pub struct Runner<'a> {
    schedule: &'a Schedule,
    fixture: &'a Fixture,
    /// Of each sink, in the order of the consumers.
    destinations: Vec<Box<dyn Destination>>,
    setup: Setup,
    slots: Vec<RelayState>,
    starts: usize,
    writers: Vec<Child>,
    /// Processes that hold a lock or a transaction for a while, and end by themselves.
    holders: Vec<Child>,
    due: Vec<(Duration, Action)>,
    begun: Instant,
    /// What the runner's own writers have committed, and the time that follows from it.
    pace: Option<(Volume, FaultClock)>,
    /// The moment of each take-over at each sink, by its number.
    marks: BTreeMap<i64, Vec<Mark>>,
    pauses: Vec<Pause>,
    replaced: Option<Replacement>,
    findings: Vec<String>,
    clock_seconds: i64,
    faults: usize,
    database_restarts: usize,
}

impl<'a> Runner<'a> {
    /// A stage with nobody on it.
    pub fn new(
        schedule: &'a Schedule,
        fixture: &'a Fixture,
        destinations: Vec<Box<dyn Destination>>,
        setup: Setup,
    ) -> Self {
        let steps = schedule.steps.iter();
        Self {
            schedule,
            fixture,
            destinations,
            setup,
            slots: Vec::new(),
            starts: 0,
            writers: Vec::new(),
            holders: Vec::new(),
            due: steps.map(|step| (step.at, Action::Begin(step.fault.clone()))).collect(),
            begun: Instant::now(),
            pace: None,
            marks: BTreeMap::new(),
            pauses: Vec::new(),
            replaced: None,
            findings: Vec::new(),
            clock_seconds: 0,
            faults: 0,
            database_restarts: 0,
        }
    }

    /// The schedule's fixture.
    pub fn fixture(&self) -> &Fixture {
        self.fixture
    }

    /// Each sink's end, in the order of the consumers.
    pub fn destinations(&self) -> &[Box<dyn Destination>] {
        &self.destinations
    }

    /// This moment at each sink, unless one of them can't tell.
    fn mark_all(&self) -> Result<Option<Vec<Mark>>> {
        self.destinations.iter().map(|destination| destination.mark()).collect()
    }

    /// The relays that are running.
    pub fn list_relays(&self) -> Vec<&Relay> {
        self.slots
            .iter()
            .filter_map(|slot| if let RelayState::Up(up) = slot { Some(up) } else { None })
            .collect()
    }

    /// How many faults were made.
    pub fn faults(&self) -> usize {
        self.faults
    }

    /// Starts everybody.
    ///
    /// # Errors
    /// When a process can't be started.
    pub fn open(&mut self, relays: usize, writers: usize) -> Result<()> {
        for slot in 0..relays {
            self.slots.push(RelayState::Down);
            self.start(slot, None)?;
        }
        self.await_feed()?;
        if writers > 0 {
            self.pace = Some((Volume::create()?, FaultClock::start(self.schedule.writing)));
        }
        for writer in 0..writers {
            let child = self.spawn_writer(writer)?;
            self.writers.push(child);
        }
        self.begun = Instant::now();
        Ok(())
    }

    fn spawn_writer(&self, writer: usize) -> Result<Child> {
        let own = std::env::current_exe().context("find the own binary")?;
        let mut command = create_child_command(&own);
        command.args(self.fixture.data().writer_role());
        if self.schedule.postgres.is_some_and(|plan| !plan.replaced) {
            command.arg("--retries");
        }
        command.args(self.schedule.busy_keys.then_some("--busy-keys"));
        command.arg("--largest").arg(self.schedule.largest_payload().to_string());
        command.arg("--length-ms").arg(self.schedule.writing.as_millis().to_string());
        if let Some(events) = self.schedule.events {
            let own = events.div_ceil(self.schedule.writers as u64);
            command.arg("--events").arg(own.to_string());
        }
        command.arg("--name").arg(format!("writer-{writer}"));
        command.arg("--seed").arg(self.schedule.seed.to_string());
        command.arg("--index").arg(self.schedule.index.to_string());
        if let Some(clock) = &self.setup.clock {
            clock.show_to(&mut command);
        }
        if let Some((volume, _)) = &self.pace {
            command.stdout(volume.to_output()?);
        }
        command.spawn().context("start a writer")
    }

    fn start(&mut self, slot: usize, failpoint: Option<Failpoint>) -> Result<()> {
        self.starts += 1;
        self.slots[slot] = RelayState::Up(self.setup.start(self.starts, slot, failpoint)?);
        Ok(())
    }

    fn schedule_action(&mut self, after: Duration, action: Action) {
        self.due.push((self.begun.elapsed() + after, action));
    }

    /// Returns whether anything is still to go wrong, or to be put right by itself.
    pub fn has_pending_faults(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns whether the writers commit nothing, although the schedule needs more events.
    pub fn has_blocked_writers(&self) -> bool {
        self.pace.as_ref().is_some_and(|(_, clock)| clock.is_blocked())
    }

    /// Fails unless the writers have committed enough events.
    pub fn check_volume(&self) -> Result<()> {
        self.pace.as_ref().map_or(Ok(()), |(volume, _)| volume.check())
    }

    /// Returns whether anybody still writes.
    ///
    /// # Errors
    /// The system's.
    pub fn has_running_writers(&mut self) -> Result<bool> {
        for writer in &mut self.writers {
            if writer.try_wait().context("look after a writer")?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Does what is due, and sees who died and which leases changed hands.
    ///
    /// # Errors
    /// The machine's.
    pub fn tick(&mut self) -> Result<()> {
        self.record_takeovers()?;
        self.destinations.iter().for_each(|destination| destination.observe());
        let now = self.begun.elapsed();
        let paced = self.pace.as_mut().map_or(now, |(volume, clock)| clock.read(volume));
        let is_due = |(at, action): &(Duration, Action)| {
            *at <= if matches!(action, Action::Begin(_)) { paced } else { now }
        };
        while let Some(at) = self.due.iter().position(is_due) {
            let (_, action) = self.due.remove(at);
            self.run_action(action)?;
        }
        for slot in 0..self.slots.len() {
            self.supervise(slot)?;
        }
        Ok(())
    }

    fn record_takeovers(&mut self) -> Result<()> {
        // A database that can't be read for a moment is looked at again at the next tick.
        let Ok(numbers) = self.fixture.data().read_takeover_numbers() else { return Ok(()) };
        self.mark(&numbers)
    }

    /// Marks what is not marked yet with this moment. While a sink can't tell it nothing arrives
    /// there, so a later one is as good.
    fn mark(&mut self, takeovers: &[i64]) -> Result<()> {
        if takeovers.iter().any(|number| !self.marks.contains_key(number))
            && let Some(now) = self.mark_all()?
        {
            for number in takeovers {
                self.marks.entry(*number).or_insert_with(|| now.clone());
            }
        }
        Ok(())
    }

    fn supervise(&mut self, slot: usize) -> Result<()> {
        let (RelayState::Up(relay) | RelayState::Leaving(relay)) = &mut self.slots[slot] else {
            return Ok(());
        };
        let Some(status) = relay.try_wait()? else { return Ok(()) };
        let number = relay.number;
        let relay_armed = relay.is_armed();
        let leaving = matches!(self.slots[slot], RelayState::Leaving(_));
        let killed = status.signal() == Some(Signal::KILL.as_raw());
        let expected = killed && relay_armed || leaving && status.success();
        if !expected && status.code() != Some(NOT_READY) {
            self.findings.push(format!("relay {number} ended with {status}"));
        }
        self.slots[slot] = RelayState::Down;
        let after = if leaving { Duration::ZERO } else { RESTART_AFTER };
        self.schedule_action(after, Action::Start { slot, failpoint: None });
        Ok(())
    }

    fn run_action(&mut self, action: Action) -> Result<()> {
        match action {
            Action::Begin(fault) => {
                self.faults += 1;
                self.begin(fault)
            }
            Action::Start { slot, failpoint } => match self.slots[slot] {
                RelayState::Down => self.start(slot, failpoint),
                RelayState::Up(_) | RelayState::Stopped(_) | RelayState::Leaving(_) => Ok(()),
            },
            Action::Resume { slot } => self.resume(slot),
            Action::FreeDisk => self.fixture.free_disk(),
            Action::Restore { whose, how } => {
                match self.fixture.mysql() {
                    Some(data) => data.cluster().proxies.restore(whose, how),
                    None => self.fixture.postgres()?.cluster().proxies.restore(whose, how),
                }
                Ok(())
            }
            Action::AwaitCopy { lag } => self.await_copy(lag),
            Action::Replace => self.replace(),
            Action::EndOutage => {
                self.destinations.iter().try_for_each(|destination| destination.set_outage(None))
            }
        }
    }

    fn begin(&mut self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Kill { slot, down } => self.kill(slot, down, None),
            Fault::Failpoint { slot, name, count } => {
                self.kill(slot, Duration::ZERO, Some(Failpoint { name, count }))
            }
            Fault::Pause { slot, length } => self.stop(slot, length),
            Fault::HandOver { slot } => self.hand_over(slot),
            Fault::KillWriter { writer } => {
                self.writers[writer].kill().context("kill a writer")?;
                self.writers[writer].wait().context("wait for a killed writer")?;
                if self.check_volume().is_err() && !self.has_running_writers()? {
                    self.writers.push(self.spawn_writer(self.writers.len())?);
                }
                Ok(())
            }
            Fault::Lock { length } => self.hold_lock(length),
            Fault::FillDisk { length } => {
                self.fixture.fill_disk()?;
                self.schedule_action(length, Action::FreeDisk);
                Ok(())
            }
            Fault::MoveClock { by_seconds } => {
                self.clock_seconds += by_seconds;
                let clock = self.setup.clock.as_ref().context("the clock can be moved")?;
                clock.move_by(self.clock_seconds)
            }
            Fault::Requeue => {
                // Locked or full: whoever asked would ask again, and the healing does.
                let _ = self.fixture.data().requeue_all();
                Ok(())
            }
            Fault::TearLine => {
                self.destinations.iter().try_for_each(|destination| destination.tear_line())
            }
            Fault::Outage { kind, length } => {
                self.destinations
                    .iter()
                    .try_for_each(|destination| destination.set_outage(Some(kind)))?;
                self.schedule_action(length, Action::EndOutage);
                Ok(())
            }
            Fault::Operate { kind, length } => {
                self.schedule_action(length, Action::EndOutage);
                self.destinations[0].operate(kind)
            }
            fault if self.fixture.mysql().is_some() => self.disturb_mysql(fault),
            fault if self.schedule.postgres.is_none() => self.disturb_file(fault),
            of_a_server => self.disturb_server(of_a_server),
        }
    }

    fn kill(&mut self, slot: usize, down: Duration, failpoint: Option<Failpoint>) -> Result<()> {
        match &mut self.slots[slot] {
            RelayState::Up(relay) | RelayState::Stopped(relay) | RelayState::Leaving(relay) => {
                relay.kill()?
            }
            RelayState::Down => {}
        }
        self.slots[slot] = RelayState::Down;
        self.schedule_action(down, Action::Start { slot, failpoint });
        Ok(())
    }

    fn stop(&mut self, slot: usize, length: Duration) -> Result<()> {
        let RelayState::Up(relay) = &self.slots[slot] else { return Ok(()) };
        if relay.send_signal(Signal::STOP).is_err() {
            // It died a moment ago: the next tick finds it.
            return Ok(());
        }
        let number = relay.number;
        let process_id = relay.process_id();
        // While the database can't say, anything may be in flight.
        let newest = self.fixture.data().read_newest_position().unwrap_or(FeedPosition::MAX);
        self.pauses.push(Pause { relay: number, process_id, newest });
        if let RelayState::Up(relay) = std::mem::replace(&mut self.slots[slot], RelayState::Down) {
            self.slots[slot] = RelayState::Stopped(relay);
        }
        self.schedule_action(length, Action::Resume { slot });
        Ok(())
    }

    fn resume(&mut self, slot: usize) -> Result<()> {
        match std::mem::replace(&mut self.slots[slot], RelayState::Down) {
            RelayState::Stopped(relay) => {
                relay.send_signal(Signal::CONT)?;
                self.slots[slot] = RelayState::Up(relay);
            }
            other => self.slots[slot] = other,
        }
        Ok(())
    }

    fn hand_over(&mut self, slot: usize) -> Result<()> {
        let RelayState::Up(relay) = &self.slots[slot] else { return Ok(()) };
        if !relay.can_handle_signals()? {
            self.schedule_action(RESTART_AFTER, Action::Begin(Fault::HandOver { slot }));
            self.faults -= 1;
            return Ok(());
        }
        if relay.send_signal(Signal::TERM).is_err() {
            return Ok(());
        }
        if let RelayState::Up(relay) = std::mem::replace(&mut self.slots[slot], RelayState::Down) {
            self.slots[slot] = RelayState::Leaving(relay);
        }
        Ok(())
    }

    fn hold_lock(&mut self, length: Duration) -> Result<()> {
        let own = std::env::current_exe().context("find the own binary")?;
        let mut command = create_child_command(&own);
        command.arg("hold-lock").arg(self.fixture.database()?);
        command.arg("--length-ms").arg(length.as_millis().to_string());
        self.holders.push(command.spawn().context("start the lock's holder")?);
        Ok(())
    }

    /// What was found on the way.
    pub fn take_findings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.findings)
    }

    /// What happened to leases, as it was for the sink with this number and name.
    ///
    /// # Errors
    /// The database's.
    pub fn collect_incidents(&mut self, sink: usize, name: &str) -> Result<Incidents> {
        self.record_takeovers()?;
        let mut takeovers = self.fixture.data().read_takeovers(name)?;
        if let Some(replaced) = &self.replaced {
            takeovers.retain(|takeover| takeover.number > replaced.past.shared_takeover);
        }
        let now = self.mark_all()?.context("every sink tells how far it is")?;
        let marked = takeovers.into_iter().map(|takeover| {
            let mark = self.marks.get(&takeover.number).unwrap_or(&now)[sink].clone();
            (takeover, mark)
        });
        Ok(Incidents {
            takeovers: marked.collect(),
            pauses: self.pauses.clone(),
            replaced: self.replaced.take(),
        })
    }
}

impl Drop for Runner<'_> {
    fn drop(&mut self) {
        for child in self.writers.iter_mut().chain(&mut self.holders) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
