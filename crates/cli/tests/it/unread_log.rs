//! A log that nobody reads stops neither the delivery nor the exit.

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::process::{Child, ChildStderr, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Home, eventually, parse_address, send_http};

const DROPPED: &str = "postrider_log_lines_dropped_total ";

/// A relay whose log the test reads only when it wants to. It is killed when it is dropped.
struct Relay {
    home: Home,
    child: Child,
    log: BufReader<ChildStderr>,
    address: SocketAddr,
}

impl Relay {
    /// Starts a relay, stops reading its log, and makes it log until it drops lines.
    fn start_and_flood() -> Self {
        let home = Home::with_outbox();
        // Each reload of a broken file logs the invalid value.
        let config = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = '127.0.0.1:0'\n\
            [[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\n";
        home.write("postrider.toml", config);
        let mut child = home.command(&["run"]).stderr(Stdio::piped()).spawn().expect("started");
        let mut log = BufReader::new(child.stderr.take().expect("piped"));
        let mut lines = log.by_ref().lines().map(|line| line.expect("a line"));
        let address = parse_address(&lines.find(|line| line.contains("http://")).expect("listens"));
        let relay = Self { home, child, log, address };
        relay.deliver("First");
        let level = format!("a={}", "x".repeat(200_000));
        relay.home.write("postrider.toml", format!("{config}[log]\nlevel = '{level}'\n"));
        eventually("lines are dropped", || {
            relay.send_signal(Signal::HUP);
            (relay.count_dropped() > 0).then_some(())
        });
        relay
    }

    fn deliver(&self, event_type: &str) {
        self.home.append(&[("a", event_type)]);
        eventually("the event arrives", || {
            self.home.read_lines("events.jsonl").contains(event_type).then_some(())
        });
    }

    fn send_signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a signal");
    }

    fn count_dropped(&self) -> u64 {
        let (_, metrics) = send_http(self.address, "GET /metrics", "");
        let count = metrics.lines().find_map(|line| line.strip_prefix(DROPPED));
        count.expect("the metric").parse().expect("a number")
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_relay_delivers_answers_and_exits_while_nobody_reads_its_log() {
    let mut relay = Relay::start_and_flood();
    relay.deliver("Second");
    assert_eq!(send_http(relay.address, "GET /healthz", "").0, 200);
    relay.send_signal(Signal::TERM);
    let status = eventually("the relay exits", || relay.child.try_wait().expect("asked"));
    assert_eq!(status.code(), Some(0));
}

#[test]
fn a_reader_that_returns_learns_of_the_gap_and_gets_the_last_line() {
    let mut relay = Relay::start_and_flood();
    let mut lines = relay.log.by_ref().lines().map(|line| line.expect("a line"));
    let report = lines.find(|line| line.contains("log_lines_dropped")).expect("a report");
    assert!(report.contains("lines="), "{report}");
    relay.send_signal(Signal::TERM);
    let mut rest = String::new();
    relay.log.read_to_string(&mut rest).expect("the rest");
    assert!(rest.contains("drained and stopped"));
}
