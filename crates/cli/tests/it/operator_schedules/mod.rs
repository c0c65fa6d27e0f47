//! Seeded schedules in which an operator works beside kills and outages, with two real relays.
//!
//! `POSTRIDER_SCHEDULES` is the number of schedules of a long test. `POSTRIDER_SCHEDULE_BINARY`
//! names another build to run them with.

mod model;
mod outbox;

use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use postrider_servers::{mysql, postgres};
use rustix::process::Signal;
use serde_json::{Value as Json, json};

use crate::harness::{Home, NO_CLOUD_METADATA, Receiver, RunningProcess, eventually};
use model::Model;
use outbox::Outbox;

/// The receiver refuses each body that has this text.
const POISON: &str = "poison";
const STEPS_OF_A_SCHEDULE: usize = 4;
/// A schedule mostly waits, so several run at once.
const THREADS: usize = 4;

/// A name for the log, and what the operator or a fault does.
type Step = (&'static str, fn(&mut Schedule));

const STEPS: [Step; 9] = [
    ("add", Schedule::add_sink),
    ("rename", Schedule::rename_sink),
    ("pause", Schedule::pause_and_skip),
    ("kill", Schedule::kill_relay),
    ("move", Schedule::move_sink),
    ("park", Schedule::settle_dead_letter),
    ("intrude", Schedule::start_intruder),
    ("outage", Schedule::fail_receiver),
    ("remove", Schedule::remove_sink),
];

#[derive(Clone)]
struct Sink {
    name: String,
    path: String,
    from: &'static str,
}

struct Schedule {
    /// They end before their database does.
    relays: Vec<RunningProcess>,
    outbox: Outbox,
    home: Home,
    receiver: Receiver,
    sinks: Vec<Sink>,
    model: Model,
    /// The number of the newest event.
    events: u64,
    random: u64,
}

impl Schedule {
    fn start(outbox: Outbox, seed: u64) -> Self {
        let sinks = vec![Sink { name: "first".into(), path: "first".into(), from: "oldest" }];
        let (home, receiver, model) = (Home::new(), Receiver::start(), Model::default());
        receiver.refuse_bodies_with(Some(POISON));
        let mut this = Self {
            relays: Vec::new(),
            outbox,
            home,
            receiver,
            sinks,
            model,
            events: 0,
            random: seed,
        };
        this.write_file();
        this.run(&["init"]);
        this.relays = vec![this.start_relay(), this.start_relay()];
        this.append();
        // A partition counts no event as pending before its first checkpoint.
        eventually("every partition with events has a checkpoint", || {
            let rows = this.run(&["consumers", "list"]).remove(0)["consumers"].take();
            let counts = rows.as_array()?.iter().filter_map(|row| row["published"].as_u64());
            (counts.sum::<u64>() >= this.events).then_some(())
        });
        this.settle();
        this
    }

    /// Returns a number below `bound`, by SplitMix64.
    fn pick(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed >> 33) as usize % bound
    }

    fn format_file(&self, sinks: &[Sink]) -> String {
        let sinks = sinks.iter().map(|Sink { name, path, from }| {
            format!(
                "[[sink]]\nname = '{name}'\nkind = 'webhook'\nurl = 'http://{}/{path}'\n\
                 allow_private = true\nunsigned = true\nfrom = '{from}'\n",
                self.receiver.address
            )
        });
        let fixed = "[relay]\nlease_ttl = '3s'\n[admin]\nlisten = 'off'\n";
        [self.outbox.format_source(), fixed.to_owned(), sinks.collect()].concat()
    }

    fn write_file(&self) {
        self.home.write("postrider.toml", self.format_file(&self.sinks));
    }

    fn command(&self, args: &[&str]) -> Command {
        let other = std::env::var_os("POSTRIDER_SCHEDULE_BINARY");
        let mut command = Command::new(other.unwrap_or(env!("CARGO_BIN_EXE_postrider").into()));
        command.args(args).current_dir(self.home.path("")).env_clear().envs(NO_CLOUD_METADATA);
        command
    }

    fn try_run(&self, args: &[&str]) -> Result<Vec<Json>, String> {
        let output = self.command(args).arg("--json").output().expect("started");
        let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        let error = || String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then(|| values.flatten().collect()).ok_or_else(error)
    }

    fn run(&self, args: &[&str]) -> Vec<Json> {
        self.try_run(args).unwrap_or_else(|error| panic!("{args:?}: {error}"))
    }

    /// Sometimes starts a command, and kills it at a random moment.
    fn interrupt(&mut self, args: &[&str]) {
        if self.pick(2) == 0 {
            let command = RunningProcess::spawn(self.command(args));
            std::thread::sleep(Duration::from_millis(self.pick(150) as u64));
            drop(command);
        }
    }

    /// Runs a command until it says that the relays act on it.
    fn run_until_done(&mut self, args: &[&str]) {
        self.interrupt(args);
        eventually("the relays obey", || (self.run(args)[0]["result"] != "waits").then_some(()));
    }

    fn start_relay(&self) -> RunningProcess {
        let relay = RunningProcess::spawn(self.command(&["run"]));
        relay.wait_for_line("delivering");
        relay
    }

    /// Replaces the older relay by one with the present file.
    fn replace_relay(&mut self) {
        let old = self.relays.remove(0);
        old.send_signal(Signal::TERM);
        assert_eq!(old.wait_for_exit(), Some(0));
        self.relays.push(self.start_relay());
    }

    /// Gives the file to both relays: by a reload, or one after the other with events between.
    fn roll_out(&mut self) {
        if self.pick(3) == 0 {
            eventually("both relays reload", || self.try_run(&["reload"]).ok());
            return;
        }
        for _ in 0..2 {
            self.replace_relay();
            self.append();
        }
    }

    /// Appends an event for each key, which every sink must get. Returns their numbers.
    fn append_bodies(&mut self, keys: std::ops::Range<u64>, text: &str) -> Vec<u64> {
        let numbers = Vec::from_iter((self.events + 1..).take(keys.clone().count()));
        let events = keys
            .zip(&numbers)
            .map(|(k, n)| (format!("key-{k}"), json!({ "k": k, "n": n, "t": text })));
        self.outbox.append(&self.home, &Vec::from_iter(events));
        self.events += numbers.len() as u64;
        for sink in &self.sinks {
            self.model.paths.entry(sink.path.clone()).or_default().due.extend(&numbers);
        }
        numbers
    }

    fn append(&mut self) -> Vec<u64> {
        self.append_bodies(0..12, "")
    }

    fn forbid(&mut self, path: &str, numbers: &[u64]) {
        self.model.paths.entry(path.to_owned()).or_default().due.retain(|n| !numbers.contains(n));
    }

    fn check(&self) -> Vec<(&str, u64)> {
        self.model.list_missing(&self.receiver.accepted())
    }

    /// Waits until all due events have arrived, and the checkpoints have passed them.
    fn settle(&mut self) {
        eventually("every due event arrives", || self.check().is_empty().then_some(()));
        eventually("nothing is pending", || {
            let rows = self.run(&["consumers", "list"]).remove(0)["consumers"].take();
            let rows = rows.as_array()?;
            (!rows.is_empty() && rows.iter().all(|row| row["pending"] == 0)).then_some(())
        });
        self.model.settle(self.receiver.accepted().len(), self.events);
    }

    fn add_sink(&mut self) {
        let name = format!("added-{}", self.events);
        self.sinks.push(Sink { name: name.clone(), path: name.clone(), from: "now" });
        self.write_file();
        // A log has one reader, so the sink may deliver only when both relays have it.
        let first = if matches!(self.outbox, Outbox::Log(_)) { 2 } else { 1 };
        (0..first).for_each(|_| self.replace_relay());
        eventually("the new sink delivers", || {
            let probes = self.append();
            self.forbid(&name, &probes);
            self.model.paths.entry(name.clone()).or_default().optional.extend(probes);
            std::thread::sleep(Duration::from_millis(400));
            self.receiver.accepted().iter().any(|it| it.path[1..] == name).then_some(())
        });
        self.append();
        (first..2).for_each(|_| self.replace_relay());
    }

    fn rename_sink(&mut self) {
        let at = self.pick(self.sinks.len());
        let (old, new) = (self.sinks[at].name.clone(), format!("renamed-{}", self.events));
        let mut pairs = vec![(&old, &new)];
        pairs.extend([(&new, &old), (&old, &new)].into_iter().take(self.pick(3)));
        for (from, to) in pairs {
            self.interrupt(&["consumers", "rename", from, to]);
            self.run(&["consumers", "rename", from, to]);
            self.append();
            self.sinks[at].name.clone_from(to);
        }
        self.write_file();
        self.roll_out();
    }

    fn move_sink(&mut self) {
        let at = self.pick(self.sinks.len());
        self.sinks[at].path = format!("moved-{}", self.events);
        self.write_file();
        self.run_until_done(&["config", "apply"]);
        self.append();
        self.roll_out();
    }

    fn remove_sink(&mut self) {
        if self.sinks.len() == 1 {
            self.add_sink();
            self.settle();
        }
        let at = self.pick(self.sinks.len());
        let Sink { name, .. } = self.sinks.remove(at);
        self.write_file();
        self.run_until_done(&["config", "apply"]);
        let remove = ["consumers", "remove", &name, "--yes"];
        assert!(self.try_run(&remove).is_err(), "the relays still have the sink");
        (0..2).for_each(|_| self.replace_relay());
        self.append();
        self.interrupt(&remove);
        eventually("the sink is removed", || {
            self.try_run(&remove).err().is_none_or(|it| it.contains("no consumer")).then_some(())
        });
    }

    fn pause_and_skip(&mut self) {
        let at = self.pick(self.sinks.len());
        let Sink { name, path, .. } = self.sinks[at].clone();
        self.run_until_done(&["pause", "--sink", &name]);
        let mut held = self.append();
        self.forbid(&path, &held);
        if self.outbox.has_positions() {
            let at = self.pick(held.len());
            let part = format!("\"n\":{},", held.remove(at));
            let event = eventually("the event is in the feed", || {
                let all = self.run(&["tail", "--from", "oldest", "--no-follow", "--payload"]);
                all.into_iter()
                    .find(|it| it["payload"].as_str().is_some_and(|it| it.contains(&part)))
            });
            let [partition, position] =
                ["partition", "position"].map(|it| event[it].as_str().expect(it));
            let skip = ["skip", "--sink", &name, "--partition", partition, "--position", position];
            self.run(&[&skip[..], &["--reason", "test"]].concat());
        }
        self.kill_relay();
        std::thread::sleep(Duration::from_millis(500));
        self.check();
        self.model.paths.entry(path).or_default().due.extend(held);
        self.interrupt(&["resume", "--sink", &name]);
        self.run(&["resume", "--sink", &name]);
    }

    fn settle_dead_letter(&mut self) {
        let poison = self.append_bodies(0..1, POISON);
        self.append();
        let verb = ["requeue", "skip", "drop"][self.pick(3)];
        eventually("every sink parks the event", || {
            let parked = self.run(&["dead-letters", "list", "--state", "parked"]);
            (parked.len() == self.sinks.len()).then_some(())
        });
        // A relay that is stopped has saved its checkpoint, so it cannot read the event again.
        (0..2).for_each(|_| self.replace_relay());
        if verb != "requeue" {
            self.sinks.clone().iter().for_each(|sink| self.forbid(&sink.path, &poison));
        }
        self.receiver.refuse_bodies_with(None);
        let args = ["dead-letters", verb, "--state", "parked", "--yes"];
        self.interrupt(&args);
        self.run(&args);
        self.settle();
        self.receiver.refuse_bodies_with(Some(POISON));
    }

    fn kill_relay(&mut self) {
        drop(self.relays.remove(0));
        self.relays.push(self.start_relay());
    }

    fn fail_receiver(&mut self) {
        self.receiver.set_answer(503, "");
        self.receiver.refuse_bodies_with(Some(""));
        self.append();
        self.kill_relay();
        std::thread::sleep(Duration::from_millis(self.pick(1_500) as u64));
        self.receiver.refuse_bodies_with(Some(POISON));
        self.receiver.set_answer(422, "");
    }

    /// Starts a relay that has another destination for a sink, or another name for it.
    fn start_intruder(&mut self) {
        let mut sinks = self.sinks.clone();
        let field = if self.pick(2) == 0 { &mut sinks[0].path } else { &mut sinks[0].name };
        "intruder".clone_into(field);
        self.home.write("intruder.toml", self.format_file(&sinks));
        let intruder = RunningProcess::spawn(self.command(&["run", "--config", "intruder.toml"]));
        self.append();
        intruder.wait_for_line("postrider config apply");
    }
}

fn play(outbox: Outbox, seed: u64, steps: Option<&[Step]>) {
    let mut schedule = Schedule::start(outbox, seed);
    let drawn = Vec::from_iter((0..STEPS_OF_A_SCHEDULE).map(|_| STEPS[schedule.pick(STEPS.len())]));
    for (name, step) in steps.unwrap_or(&drawn) {
        eprintln!("seed {seed}: {name}");
        step(&mut schedule);
        schedule.append();
        schedule.settle();
    }
}

fn play_many(open: impl Fn() -> Outbox + Sync) {
    let count = std::env::var("POSTRIDER_SCHEDULES").map_or(40, |it| it.parse().expect("a number"));
    let next = AtomicU64::new(0);
    let work = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        seeds.take_while(|seed| *seed < count).for_each(|seed| play(open(), seed, None));
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
}

fn open_postgres() -> postgres::Database {
    postgres::shared(postgres::Version::V18).expect("a server")
}

#[test]
fn every_step_of_an_operator_agrees_with_the_model() {
    std::thread::scope(|scope| {
        for steps in STEPS.chunks(3) {
            scope.spawn(move || play(Outbox::Sqlite, 1, Some(steps)));
        }
    });
}

#[test]
#[ignore = "slow"]
fn schedules_on_sqlite_agree_with_the_model() {
    play_many(|| Outbox::Sqlite);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn schedules_on_postgres_feed_agree_with_the_model() {
    play_many(|| Outbox::Feed(open_postgres()));
}

#[test]
#[ignore = "slow, needs: postgres"]
fn schedules_on_postgres_log_agree_with_the_model() {
    play_many(|| Outbox::Log(open_postgres()));
}

#[test]
#[ignore = "slow, needs: mysql"]
fn schedules_on_mysql_agree_with_the_model() {
    play_many(|| Outbox::MySql(mysql::shared(mysql::Version::V9).expect("a server")));
}

#[test]
#[ignore = "slow, needs: cosmos"]
fn schedules_on_cosmos_agree_with_the_model() {
    play_many(Outbox::start_cosmos);
}
