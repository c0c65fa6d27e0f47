//! Runs the two binaries in one folder, and judges what differs between their events.

use std::ffi::OsString;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::difference::{Delivered, list_differences};
use crate::harness::{Home, NO_CLOUD_METADATA, RunningProcess};
use crate::releases::build::{read_source, stop_relay};
use crate::releases::frozen::{Lines, Release};

/// Only a relay of `postgres-wal` needs the slot. With one each, no sink reads the table instead.
pub(super) const OWN_SLOT: &str = "slot = 'env:SINK'";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Build {
    Released,
    Current,
}

pub(super) struct Comparison {
    pub(super) home: Home,
    pub(super) release: Release,
    binary: OsString,
    /// Begins its lines in `exceptions.txt`.
    case: String,
    compared: usize,
    differences: Lines,
}

/// Returns the text of a file in this folder.
pub(super) fn read_workload(file: &str) -> String {
    read_source(&format!("crates/cli/tests/it/releases/events/{file}")).expect(file)
}

#[track_caller]
pub(super) fn assert_same(report: &str) {
    assert!(
        report.is_empty(),
        "\n{report}\nAn upgrade must change no event. Correct the code; releases/README.md says \
         which differences may be listed."
    );
}

impl Comparison {
    pub(super) fn new(case: &str) -> Self {
        let read = |variable| std::env::var_os(variable).expect(variable);
        let name = read("POSTRIDER_OLD_RELEASE");
        let release = Release::list_all().into_iter().find(|release| *release.name == name);
        Self {
            home: Home::new(),
            release: release.expect("POSTRIDER_OLD_RELEASE names a folder of releases/"),
            binary: read("POSTRIDER_OLD_BINARY"),
            case: case.to_owned(),
            compared: 0,
            differences: Lines::new(),
        }
    }

    /// Writes the file, with these keys of the source and further keys of the sink.
    pub(super) fn configure(&self, source: &str, sink: &str) {
        let config = format!(
            "[source]\n{source}\n[admin]\nlisten = 'off'\n[relay]\nretention = 'off'\n\
             [[sink]]\nkind = 'jsonl'\nname = 'env:SINK'\npath = 'events.jsonl'\n{sink}\n"
        );
        self.home.write("postrider.toml", config);
    }

    fn prepare(&self, build: Build, sink: &str, args: &[&str]) -> Command {
        let mut command = match build {
            Build::Released => Command::new(&self.binary),
            Build::Current => Command::new(env!("CARGO_BIN_EXE_postrider")),
        };
        command.args(args).current_dir(self.home.path("")).stdin(Stdio::null());
        let kept = std::env::vars_os().filter(|(name, _)| {
            ["SSL_CERT_FILE", "SSL_CERT_DIR", "LD_LIBRARY_PATH"].iter().any(|kept| name == kept)
        });
        command.env_clear().envs(kept).envs(NO_CLOUD_METADATA).env("SINK", sink);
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
        self.home.read_lines("events.jsonl")
    }

    /// Runs a relay until `wait` returns, and takes its events.
    pub(super) fn deliver(&self, build: Build, sink: &str, wait: impl FnOnce()) -> Vec<Delivered> {
        let relay = RunningProcess::spawn(self.prepare(build, sink, &["run"]));
        wait();
        assert_eq!(stop_relay(relay), Some(0));
        let events = self.read_output().lines().map(Delivered::parse).collect();
        self.home.write("events.jsonl", "");
        events
    }

    pub(super) fn compare(&mut self, old: &[Delivered], new: &[Delivered]) {
        assert!(!old.is_empty(), "{}: the release delivered nothing", self.case);
        self.compared += old.len();
        self.differences.extend(list_differences(old, new));
    }

    /// Prints the result. Returns the differences that are not listed, and needless exceptions.
    pub(super) fn judge(&self) -> String {
        let Self { case, compared, differences, release, .. } = self;
        let count = differences.len();
        eprintln!("{}, {case}: {compared} events compared, {count} differences", release.name);
        differences.iter().for_each(|line| eprintln!("  {line}"));
        release.judge("events", &format!("{case}: "), differences)
    }
}
