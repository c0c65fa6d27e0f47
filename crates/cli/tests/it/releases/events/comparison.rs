//! Runs the two binaries in one folder, and judges what differs between their events.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::Command;

use serde_json::Value;

use super::difference::{Delivered, list_differences};
use crate::harness::{Home, RunningProcess};
use crate::releases::build::{prepare_program, stop};

/// Only a relay of `postgres-wal` needs the slot. With one each, no sink reads the table instead.
pub(super) const OWN_SLOT: &str = "slot = 'env:SINK'";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Build {
    Released,
    Current,
}

pub(super) struct Comparison {
    pub(super) home: Home,
    binary: OsString,
    case: String,
    compared: usize,
    differences: BTreeSet<String>,
}

/// Returns the text of a file in this folder.
pub(super) fn read_workload(file: &str) -> String {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/releases/events");
    std::fs::read_to_string(format!("{folder}/{file}")).expect(file)
}

#[track_caller]
pub(super) fn assert_same(report: &str) {
    assert!(report.is_empty(), "\n{report}\nAn upgrade must change no event. Correct the code.");
}

impl Comparison {
    pub(super) fn new(case: &str) -> Self {
        Self {
            home: Home::new(),
            binary: std::env::var_os("POSTRIDER_OLD_BINARY").expect("the release's binary"),
            case: case.to_owned(),
            compared: 0,
            differences: BTreeSet::new(),
        }
    }

    /// Writes the file, with these keys of the source and further keys of the sink.
    pub(super) fn configure(&self, source: &str, sink: &str) {
        let config = format!(
            "[source]\n{source}\n[admin]\nlisten = 'off'\n[relay]\nretention = 'off'\n\
             [[sink]]\nkind = 'jsonl'\nname = 'env:SINK'\npath = 'env:SINK_FILE'\n{sink}\n"
        );
        self.home.write("postrider.toml", config);
    }

    fn prepare(&self, build: Build, sink: &str, args: &[&str]) -> Command {
        let mut command = match build {
            Build::Released => prepare_program(&self.binary, &self.home),
            Build::Current => prepare_program(env!("CARGO_BIN_EXE_postrider"), &self.home),
        };
        // With one file, each sink would look like the other under a new name.
        command.args(args).env("SINK", sink).env("SINK_FILE", format!("{sink}.jsonl"));
        command
    }

    fn run(&self, build: Build, sink: &str, args: &[&str]) -> Vec<u8> {
        let output = self.prepare(build, sink, args).output().expect("started");
        let problem = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{}, {build:?}, {args:?}: {problem}", self.case);
        output.stdout
    }

    pub(super) fn initialise(&self, build: Build, sink: &str) {
        self.run(build, sink, &["init"]);
    }

    pub(super) fn read_status(&self, build: Build, sink: &str) -> Value {
        serde_json::from_slice(&self.run(build, sink, &["status", "--json"])).expect("JSON")
    }

    /// Returns what the running relay has written.
    pub(super) fn read_output(&self) -> String {
        ["a.jsonl", "b.jsonl"].map(|file| self.home.read_lines(file)).concat()
    }

    /// Runs a relay until `wait` returns, and takes its events.
    pub(super) fn deliver(&self, build: Build, sink: &str, wait: impl FnOnce()) -> Vec<Delivered> {
        let relay = RunningProcess::spawn(self.prepare(build, sink, &["run"]));
        wait();
        stop(relay);
        let events = self.read_output().lines().map(Delivered::parse).collect();
        self.home.write(&format!("{sink}.jsonl"), "");
        events
    }

    pub(super) fn compare(&mut self, old: &[Delivered], new: &[Delivered]) {
        assert!(!old.is_empty(), "{}: the release delivered nothing", self.case);
        self.compared += old.len();
        self.differences.extend(list_differences(old, new));
    }

    /// Prints the result, and returns a line for each difference.
    pub(super) fn judge(&self) -> String {
        let Self { case, compared, differences, .. } = self;
        eprintln!("{case}: {compared} events compared, {} differences", differences.len());
        differences.iter().map(|line| format!("{case}: {line}\n")).collect()
    }
}
