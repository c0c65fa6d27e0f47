//! Schedules from Azure Cosmos DB to Azure Service Bus: the article's system under faults.
//!
//! Invariant: the account is Microsoft's own emulator, the bus's messages are received by their own
//! SDK; the bus drops repetitions, so that no event at all may arrive twice.

pub(crate) mod account;
mod plan;
mod takeover;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use postrider_servers::wait::Wait;
use rustix::process::Signal;

use crate::allowance::Incidents;
use crate::deliveries::{Deliveries, Delivery};
use crate::destination::Destination;
use crate::driver::ScheduleOutcome;
use crate::fixture::{SINK, create_folder};
use crate::relays::{Failpoint, NOT_READY, RESTART_AFTER, Relay, RelaySource, STOP_WITHIN, Setup};
use crate::schedule::Schedule;
use crate::sinks::{SinkKind, servicebus};
use crate::writer::volume::{FaultClock, Volume};
use account::{Account, WriterTask};
use plan::{Fault, Plan, REGIONS};

pub(crate) use plan::THEMES;
pub use takeover::measure_takeovers;

/// A lease must outlast four answers, and a busy emulator needs over half a second for one. Each
/// freeze in `plan.rs` is longer.
const LEASE_TTL: Duration = Duration::from_secs(3);
/// Longest that healed relays may need for everything left over, also on a busy machine.
const SETTLE_WITHIN: Duration = Duration::from_secs(90);
/// Longest wait for anything that is measured.
const PATIENCE: Duration = Duration::from_secs(60);
/// How often the relays are looked after.
const TICK: Duration = Duration::from_millis(10);
/// How often it is asked whether everything is settled.
const ASK_EVERY: Duration = Duration::from_millis(200);

/// The state of one relay.
enum RelayState {
    Up(Relay),
    /// Stopped by SIGSTOP, until then.
    Frozen(Relay, Instant),
    /// Signalled to stop; starts again so long after.
    Leaving(Relay, Duration),
    /// Starts again then.
    Down(Instant),
}

struct Runner<'a> {
    setup: Setup,
    account: &'a Account,
    destination: &'a dyn Destination,
    slots: Vec<RelayState>,
    starts: usize,
    outage_until: Option<Instant>,
    region_until: Option<Instant>,
    /// The container's ranges, in the order of their hashes.
    ranges: Vec<u32>,
    findings: Vec<String>,
    faults: usize,
    splits: usize,
}

/// Plays a schedule with the relay `binary`.
///
/// # Errors
/// When the machine refuses what the schedule needs; never for what the relay does.
pub fn run_schedule(schedule: &Schedule, sink: SinkKind, binary: &Path) -> Result<ScheduleOutcome> {
    ensure!(
        sink == servicebus::KIND || schedule.sink.is_feed(),
        "from cosmos, use --sink servicebus or --sink http-feed"
    );
    let mut plan = Plan::derive(schedule.seed, schedule.index);
    if schedule.sink.is_feed() {
        plan.adapt_to_feed(schedule);
    }
    let folder = create_folder("cosmos", schedule.index)?;
    // Readers of the HTTP feed must see no repetition, so they keep the default pages.
    let key = if schedule.sink.is_feed() { account::DEFAULT_KEY } else { account::OWN_KEY };
    let account = Account::start_with_key(plan.ranges, plan.regions(), key)?;
    let destination =
        sink.start(&Schedule { relays: plan.relays, ..schedule.clone() }, folder.path())?;
    let setup = build_setup(binary, folder.path(), &account, &*destination);
    let mut runner = Runner {
        setup,
        account: &account,
        destination: &*destination,
        slots: Vec::new(),
        starts: 0,
        outage_until: None,
        region_until: None,
        ranges: (0..plan.ranges).collect(),
        findings: Vec::new(),
        faults: 0,
        splits: 0,
    };
    let acted = runner.run(schedule, &plan);
    let findings = std::mem::take(&mut runner.findings);
    let faults = runner.faults;
    let mut counts = BTreeMap::new();
    if let Some(reader) = destination.as_reader() {
        let restarts = ("server_restarts", runner.starts.saturating_sub(plan.relays));
        counts.extend(reader.count().into_iter().chain([restarts, ("splits", runner.splits)]));
    }
    drop(runner);
    let source_state = account.read_source_state()?;
    let arrived = destination.read_deliveries()?;
    let mut evaluation = destination.evaluate(&source_state, &arrived, &Incidents::default());
    evaluation.findings.extend(findings);
    ScheduleOutcome::new(evaluation, faults, counts).conclude(acted, |evaluation| {
        let kept = folder.keep();
        let text = format!("{evaluation:#?}\n{plan:#?}\n");
        std::fs::write(kept.join("judgement.txt"), text).context("keep the judgement")?;
        std::fs::write(kept.join("arrived.txt"), format_deliveries(&arrived))
            .context("keep the messages")?;
        Ok(kept)
    })
}

/// A line for each message in the order of arrival: its key, the number of its event, its place.
fn format_deliveries(arrived: &Deliveries) -> String {
    let line = |delivery: &Delivery| {
        let data: serde_json::Value =
            serde_json::from_slice(&delivery.message.payload).unwrap_or_default();
        format!("{:?} {} {:?}\n", delivery.message.key, data["n"], delivery.place)
    };
    arrived.deliveries.iter().map(line).collect()
}

/// What all relays of a schedule share.
fn build_setup(
    binary: &Path,
    folder: &Path,
    account: &Account,
    destination: &dyn Destination,
) -> Setup {
    let mut settings = format!(
        "kind = \"cosmos\"\nurl = {:?}\ndatabase = \"shop\"\n\
         container = \"orders\"\npoll_interval = \"100ms\"\n",
        account.emulator.connection_string()
    );
    if account.key_property == account::OWN_KEY {
        settings += &format!("partition_key_paths = '/{}'\nmax_items = 1000\n", account::OWN_KEY);
    }
    let source = RelaySource { settings: vec![settings], from: "" };
    Setup::new(binary, folder, source, destination.list_targets(SINK), LEASE_TTL)
}

impl Runner<'_> {
    /// From the first process to the last.
    fn run(&mut self, schedule: &Schedule, plan: &Plan) -> Result<()> {
        for slot in 0..plan.relays {
            let failpoint = plan.failpoints.iter().find(|(of, ..)| *of == slot);
            let failpoint = failpoint.map(|(_, name, count)| Failpoint { name, count: *count });
            self.faults += usize::from(failpoint.is_some());
            let relay = self.start(slot, failpoint)?;
            if schedule.sink.is_feed() {
                relay.await_start()?;
            }
            self.slots.push(RelayState::Up(relay));
        }
        let account = self.account;
        let volume = &Volume::create()?;
        std::thread::scope(|scope| {
            let writers: Vec<_> = (0..plan.writers)
                .map(|writer| {
                    let Schedule { seed, index, .. } = *schedule;
                    let keys = plan.keys;
                    let length = plan.writing;
                    scope.spawn(move || {
                        account.write(&WriterTask { seed, index, writer, keys, length }, volume)
                    })
                })
                .collect();
            let mut clock = FaultClock::start(plan.writing);
            let mut faults = plan.faults.iter().peekable();
            while faults.peek().is_some() || writers.iter().any(|writer| !writer.is_finished()) {
                while let Some((_, fault)) = faults.next_if(|(at, _)| *at <= clock.read(volume)) {
                    self.begin(fault)?;
                }
                self.tick()?;
                std::thread::sleep(TICK);
            }
            for writer in writers {
                match writer.join() {
                    Ok(written) => drop(written?),
                    Err(_) => bail!("a writer panicked"),
                }
            }
            Ok(())
        })?;
        self.heal()?;
        self.settle()?;
        self.close()?;
        volume.check()
    }

    fn start(&mut self, slot: usize, failpoint: Option<Failpoint>) -> Result<Relay> {
        self.starts += 1;
        self.setup.start(self.starts, slot, failpoint)
    }

    fn begin(&mut self, fault: &Fault) -> Result<()> {
        self.faults += 1;
        let now = Instant::now();
        match fault {
            Fault::Kill { slot } => {
                let found = std::mem::replace(&mut self.slots[*slot], RelayState::Down(now));
                self.slots[*slot] = match found {
                    RelayState::Up(mut relay) | RelayState::Frozen(mut relay, _) => {
                        relay.kill()?;
                        RelayState::Down(now + RESTART_AFTER)
                    }
                    other => other,
                };
            }
            Fault::Freeze { slot, length } => {
                let found = std::mem::replace(&mut self.slots[*slot], RelayState::Down(now));
                self.slots[*slot] = match found {
                    RelayState::Up(relay) => {
                        // It may have died at its failpoint just now.
                        let _ = relay.send_signal(Signal::STOP);
                        RelayState::Frozen(relay, now + *length)
                    }
                    other => other,
                };
            }
            Fault::Leave { slot, away } => {
                let found = std::mem::replace(&mut self.slots[*slot], RelayState::Down(now));
                self.slots[*slot] = match found {
                    RelayState::Up(relay) if relay.can_handle_signals()? => {
                        let _ = relay.send_signal(Signal::TERM);
                        RelayState::Leaving(relay, *away)
                    }
                    other => other,
                };
            }
            Fault::Account(fault) => {
                self.account.emulator.add_fault(fault).context("trouble an account")?;
            }
            Fault::Split { at, locked } => {
                let at = at % self.ranges.len();
                let next = self.account.change("split", &self.ranges[at..=at], *locked)?;
                self.ranges.splice(at..=at, next);
                self.splits += 1;
            }
            Fault::Merge { at, locked } => {
                self.merge(*at, *locked)?;
            }
            Fault::Region { length } => {
                // The one that takes writes: the other one does then.
                let gone = self.account.emulator.take_region_offline(REGIONS[0]);
                gone.context("take a region away")?;
                self.region_until = Some(now + *length);
            }
            Fault::Outage { kind, length } => {
                self.destination.set_outage(Some(*kind))?;
                self.outage_until = Some(now + *length);
            }
        }
        Ok(())
    }

    /// Merges two neighbours, the next ones if the emulator can't merge those.
    fn merge(&mut self, at: usize, locked: Duration) -> Result<()> {
        let neighbours = self.ranges.len() - 1;
        for at in (at..at + neighbours).map(|at| at % neighbours) {
            match self.account.change("merge", &self.ranges[at..at + 2], locked) {
                Ok(next) => {
                    self.ranges.splice(at..at + 2, next);
                    return Ok(());
                }
                Err(error) if format!("{error:#}").contains(account::OUT_OF_ORDER) => {}
                Err(error) => return Err(error),
            }
        }
        // None was carried out.
        self.faults -= 1;
        Ok(())
    }

    /// Looks after the relays, as a supervisor does.
    fn tick(&mut self) -> Result<()> {
        let now = Instant::now();
        self.destination.observe();
        if self.outage_until.is_some_and(|until| until <= now) {
            self.destination.set_outage(None)?;
            self.outage_until = None;
        }
        if self.region_until.is_some_and(|until| until <= now) {
            self.restore_region()?;
        }
        for slot in 0..self.slots.len() {
            let found = std::mem::replace(&mut self.slots[slot], RelayState::Down(now));
            self.slots[slot] = match found {
                RelayState::Up(mut relay) => match relay.try_wait()? {
                    None => RelayState::Up(relay),
                    Some(status) => {
                        let expected = status.code() == Some(NOT_READY) || relay.is_armed();
                        if !expected {
                            let number = relay.number;
                            self.findings.push(format!("relay {number} ended with {status}"));
                        }
                        RelayState::Down(now + RESTART_AFTER)
                    }
                },
                RelayState::Frozen(relay, until) if until <= now => {
                    let _ = relay.send_signal(Signal::CONT);
                    RelayState::Up(relay)
                }
                RelayState::Leaving(mut relay, away) => match relay.try_wait()? {
                    None => RelayState::Leaving(relay, away),
                    Some(status) => {
                        if !status.success() && !relay.is_armed() {
                            let number = relay.number;
                            self.findings
                                .push(format!("relay {number} ended with {status} after SIGTERM"));
                        }
                        RelayState::Down(now + away)
                    }
                },
                RelayState::Down(at) if at <= now => RelayState::Up(self.start(slot, None)?),
                other => other,
            };
        }
        Ok(())
    }

    fn restore_region(&mut self) -> Result<()> {
        if self.region_until.take().is_some() {
            self.account.emulator.bring_region_online(REGIONS[0]).context("bring a region back")?;
        }
        Ok(())
    }

    fn heal(&mut self) -> Result<()> {
        self.restore_region()?;
        self.account.emulator.clear_faults().context("heal the account")?;
        self.destination.heal()?;
        self.outage_until = None;
        // A freeze lasts its whole time, so that the relay wakes without its leases.
        while self.slots.iter().any(|slot| matches!(slot, RelayState::Frozen(..))) {
            std::thread::sleep(TICK);
            self.tick()?;
        }
        Ok(())
    }

    /// Waits until nothing is pending and nothing is among the dead letters.
    fn settle(&mut self) -> Result<()> {
        let mut asked: Option<Instant> = None;
        Wait::new("everything is settled", SETTLE_WITHIN).every(TICK).until(|| {
            self.tick()?;
            if asked.is_none_or(|at| at.elapsed() >= ASK_EVERY) {
                let is_done = match self.destination.as_reader() {
                    // A query can time out on a busy machine. The next round asks again.
                    Some(reader) => {
                        reader.is_settled(&|| self.account.read_truth()).unwrap_or(false)
                    }
                    None => self.account.count_unsettled()? == 0,
                };
                if is_done {
                    return Ok(true);
                }
                if self.destination.as_reader().is_none() {
                    self.account.requeue_all()?;
                }
                asked = Some(Instant::now());
            }
            Ok(false)
        })
    }

    fn close(&mut self) -> Result<()> {
        let mut relays = Vec::new();
        for slot in std::mem::take(&mut self.slots) {
            let (RelayState::Up(relay)
            | RelayState::Frozen(relay, _)
            | RelayState::Leaving(relay, _)) = slot
            else {
                continue;
            };
            let _ = relay.send_signal(Signal::CONT);
            if relay.can_handle_signals()? {
                let _ = relay.send_signal(Signal::TERM);
                relays.push(relay);
            }
        }
        relays.iter_mut().try_for_each(|relay| relay.finish(STOP_WITHIN))
    }
}
