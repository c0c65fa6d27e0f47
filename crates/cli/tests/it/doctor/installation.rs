//! A folder with a configuration, and what the doctor says about it.
//!
//! Invariant: every report is checked for secrets, and against its exit code.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value as Json;

use crate::harness::{Home, RunningProcess, eventually, parse_address};

/// The password wherever a test needs one.
pub(super) const SECRET: &str = "hunter2";
pub(super) const SQLITE: &str = "kind = 'sqlite'\nurl = 'app.db'";
pub(super) const TO_FILE: &str = "kind = 'jsonl'\npath = 'events.jsonl'";
/// Checks whose result depends on the host that runs the tests.
const OF_HOST: [&str; 4] = ["process.", "file.space", "file.volatile", "file.network"];
/// Each poll starts a process, so there is a pause between polls.
const PAUSE: std::time::Duration = std::time::Duration::from_millis(300);

pub(super) struct Installation {
    pub(super) home: Home,
    /// Further arguments of the doctor.
    pub(super) args: Vec<&'static str>,
}

/// The entries of one run's `checks`.
pub(super) struct Report(pub(super) Vec<Json>);

impl Report {
    pub(super) fn read(mut command: Command) -> Self {
        let output = command.output().expect("started");
        let all = String::from_utf8([output.stdout.clone(), output.stderr].concat()).expect("text");
        assert!(!all.contains(SECRET), "{all}");
        let report: Json = serde_json::from_slice(&output.stdout).expect(&all);
        let checks = report["checks"].as_array().expect("a list").clone();
        let has_problem = checks.iter().any(|check| check["result"] == "problem");
        assert_eq!(
            (output.status.code(), &report["ok"]),
            (Some(has_problem.into()), &(!has_problem).into())
        );
        Self(checks)
    }

    /// Returns the problems and warnings.
    pub(super) fn list_alarms(&self) -> Vec<&Json> {
        let is_alarm = |one: &&Json| one["result"] == "problem" || one["result"] == "warning";
        let of_host = |one: &Json| OF_HOST.iter().any(|id| read(one, "id").starts_with(id));
        self.0.iter().filter(is_alarm).filter(|one| !of_host(one)).collect()
    }

    /// Returns a field of the first entry of this check that has it.
    #[track_caller]
    pub(super) fn get(&self, id: &str, field: &str) -> &str {
        let mut own = self.0.iter().filter(|one| one["id"] == id);
        read(own.find(|one| one[field].is_string()).expect(id), field)
    }
}

fn read<'a>(entry: &'a Json, field: &str) -> &'a str {
    entry[field].as_str().unwrap_or_else(|| panic!("no {field} in {entry}"))
}

/// Returns the part of a remedy from `start` up to `end`, or up to its end.
#[track_caller]
pub(super) fn extract_between<'a>(remedy: &'a str, start: &str, end: &str) -> &'a str {
    let rest = &remedy[remedy.find(start).expect(remedy)..];
    if end.is_empty() { rest } else { rest.find(end).map_or(rest, |at| &rest[..at]) }
}

pub(super) fn stop(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

pub(super) fn format_config(source: &str, sink: &str) -> String {
    format!("[source]\n{source}\n[admin]\nlisten = 'off'\n[[sink]]\nfrom = 'oldest'\n{sink}\n")
}

/// Fails unless a remedy says what the test is about to do.
#[track_caller]
pub(super) fn assert_says(remedy: &str, words: &str) {
    assert!(remedy.contains(words), "{words:?} is not in: {remedy}");
}

impl Installation {
    pub(super) fn new(home: Home) -> Self {
        Self { home, args: Vec::new() }
    }

    pub(super) fn configure(&self, source: &str, sink: &str) {
        self.home.write("postrider.toml", format_config(source, sink));
    }

    /// Writes a file with this mode.
    pub(super) fn write_with_mode(&self, name: &str, text: &str, mode: u32) {
        self.home.write(name, text);
        std::fs::set_permissions(self.home.path(name), PermissionsExt::from_mode(mode))
            .expect("set");
    }

    /// Runs a remedy in a shell, in which `postrider` is the binary.
    #[track_caller]
    pub(super) fn run_shell(&self, remedy: &str) {
        let script = format!("postrider() {{ \"$0\" \"$@\"; }} && {remedy}");
        let output = self.home.command_after(&script, &["--version"]).output().expect("started");
        assert!(output.status.success(), "{remedy}: {output:?}");
    }

    pub(super) fn examine(&self) -> Report {
        Report::read(self.home.command(&[&["doctor", "--json"], &self.args[..]].concat()))
    }

    /// Fails unless exactly these checks raise an alarm.
    #[track_caller]
    pub(super) fn expect_all(&self, ids: &[&str]) -> Report {
        let report = self.examine();
        let alarms = report.list_alarms();
        let found: Vec<_> = alarms.iter().map(|one| read(one, "id")).collect();
        assert_eq!(found, ids, "{alarms:#?}");
        report
    }

    /// Fails unless this check alone raises an alarm. Returns its remedy.
    #[track_caller]
    pub(super) fn expect(&self, id: &str) -> String {
        let report = self.expect_all(&[id]);
        read(report.list_alarms()[0], "remedy").to_owned()
    }

    /// The same for a remedy in words, which the test then follows.
    #[track_caller]
    pub(super) fn expect_saying(&self, id: &str, words: &str) {
        assert_says(&self.expect(id), words);
    }

    #[track_caller]
    pub(super) fn expect_clean(&self) -> Report {
        self.expect_all(&[])
    }

    /// Fails if any check raises an alarm, or is not run.
    #[track_caller]
    pub(super) fn expect_healthy(&self) -> Report {
        let report = self.expect_clean();
        let is_left_out = |one: &&Json| one["result"] == "not-made" && one["subject"] != "process";
        assert_eq!(report.0.iter().find(is_left_out), None);
        report
    }

    /// Waits until a relay has removed every cause.
    #[track_caller]
    pub(super) fn await_clean(&self) {
        eventually("no alarm", || {
            std::thread::sleep(PAUSE);
            self.examine().list_alarms().is_empty().then_some(())
        });
    }

    /// Starts a relay and waits until the checkpoints count this many events.
    #[track_caller]
    pub(super) fn deliver(&self, count: u64) -> RunningProcess {
        let relay = self.home.start(&["run"]);
        self.await_published(count);
        relay
    }

    /// Starts a relay with an admin listener after a command of the shell, and tells the doctor
    /// where the listener is.
    pub(super) fn start_listening(
        &self,
        setup: &str,
        source: &str,
        sink: &str,
    ) -> (RunningProcess, SocketAddr) {
        let config = format_config(source, sink);
        let listen = |at: &str| self.home.write("postrider.toml", config.replacen("off", at, 1));
        listen("127.0.0.1:0");
        let relay = self.home.start_after(setup, &["run"]);
        let address = parse_address(&relay.wait_for_line("metrics and health at"));
        listen(&address.to_string());
        (relay, address)
    }

    #[track_caller]
    pub(super) fn await_published(&self, count: u64) {
        eventually("the events are confirmed", || {
            std::thread::sleep(PAUSE);
            let status = self.home.postrider(&["status", "--json"]).expect(0).json();
            (status["consumers"][0]["published"] == count).then_some(())
        });
    }

    /// Waits until a check has a finding.
    #[track_caller]
    pub(super) fn await_finding(&self, id: &str) -> Report {
        eventually(id, || {
            std::thread::sleep(PAUSE);
            let has_it = |one: &Json| one["id"] == id && one["remedy"].is_string();
            Some(self.examine()).filter(|report| report.0.iter().any(has_it))
        })
    }
}
