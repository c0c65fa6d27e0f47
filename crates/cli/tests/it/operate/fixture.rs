//! A fleet of SQLite files that delivers to one webhook, and calls of its admin listener.

use std::net::SocketAddr;

use serde_json::Value;

use crate::harness::{
    Home, ProcessOutput, Receiver, RunningProcess, append, eventually, parse_address,
    send_http_with,
};

pub(crate) const OPERATOR: &str = "operator-0123456789abcdef0123456789";
pub(crate) const VIEWER: &str = "viewer-0123456789abcdef0123456789";
pub(crate) const CONTROL: &str = "slots = 16\n[fleet.control]\nurl = 'control.db'";

pub(crate) struct Tenants {
    pub(crate) home: Home,
    /// Refuses events whose type has `Refund`.
    pub(crate) receiver: Receiver,
}

impl Tenants {
    /// Writes the members `t00`, `t01` and so on. `settings` are further lines of `[fleet]`.
    pub(crate) fn new(count: usize, settings: &str) -> Self {
        let home = Home::new();
        let receiver = Receiver::start();
        receiver.refuse_bodies_with(Some("Refund"));
        let config = format!(
            "[fleet]\nfolder = 'members'\nrefresh_every = '1s'\nsleep_after = '2s'\n\
             max_backoff = '1s'\n{settings}\n\
             [source]\nkind = 'sqlite'\nurl = '{{member}}.db'\npartitions = 1\n\
             [admin]\nlisten = '127.0.0.1:0'\npublic_metrics = true\n\
             viewer_token = '{VIEWER}'\noperator_token = '{OPERATOR}'\n[log]\nformat = 'json'\n\
             [[sink]]\nkind = 'webhook'\nurl = 'http://{}/{{member}}'\nallow_private = true\n\
             unsigned = true\nfrom = 'oldest'\n",
            receiver.address
        );
        home.write("postrider.toml", config);
        std::fs::create_dir(home.path("members")).expect("a folder");
        for number in 0..count {
            let labels = format!("[labels]\nregion = '{}'", ["eu", "us"][number % 2]);
            home.write(&format!("members/t{number:02}.toml"), labels);
        }
        Self { home, receiver }
    }

    /// Prepares the members, and parks one event in each of `parked`. No relay is left running.
    pub(crate) fn with_parked(count: usize, parked: &[&str]) -> Self {
        let fleet = Self::new(count, "");
        fleet.run("init").expect(0);
        for member in parked {
            fleet.append(member, "Refund");
            fleet.run(&format!("run --once --member {member}")).expect(6);
        }
        fleet
    }

    pub(crate) fn run(&self, words: &str) -> ProcessOutput {
        self.home.postrider(&Vec::from_iter(words.split(' ')))
    }

    pub(crate) fn append(&self, member: &str, event_type: &str) {
        append(&self.home.path(&format!("{member}.db")), &[(event_type, event_type)]);
    }

    /// Replaces a part of the main file.
    pub(crate) fn edit(&self, old: &str, new: &str) {
        let config = std::fs::read_to_string(self.home.path("postrider.toml")).expect("a file");
        assert!(config.contains(old), "{config}");
        self.home.write("postrider.toml", config.replace(old, new));
    }

    /// Returns the path of each request that the receiver has accepted.
    pub(crate) fn list_paths(&self) -> Vec<String> {
        self.receiver.accepted().into_iter().map(|delivery| delivery.path).collect()
    }

    /// Adds a member whose file is no database.
    pub(crate) fn add_damaged(&self, member: &str) {
        self.home.write(&format!("{member}.db"), "not a database; ".repeat(100));
        self.home.write(&format!("members/{member}.toml"), "");
    }

    #[track_caller]
    pub(crate) fn wait_for_deliveries(&self, count: usize) {
        eventually("the events arrive", || (self.receiver.accepted().len() == count).then_some(()));
    }

    pub(crate) fn start(&self) -> Relay {
        self.run("init --allow-failures").expect(0);
        Relay::start(&self.home)
    }
}

pub(crate) struct Relay {
    pub(crate) process: RunningProcess,
    pub(crate) address: SocketAddr,
}

impl Relay {
    pub(crate) fn start(home: &Home) -> Self {
        let process = home.start(&["run"]);
        let address = parse_address(&process.wait_for_line("console at"));
        Self { process, address }
    }

    pub(crate) fn call(&self, token: &str, request: &str, body: &str) -> (u16, String) {
        let headers = format!("host: {}\r\nauthorization: Bearer {token}", self.address);
        send_http_with(self.address, request, &headers, body)
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Value {
        let (status, body) = self.call(VIEWER, &format!("GET {path}"), "");
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).expect("JSON")
    }

    #[track_caller]
    pub(crate) fn change(&self, member: &str, path: &str, body: &str) {
        let answer = self.call(OPERATOR, &format!("POST /members/{member}/api/v1/{path}"), body);
        assert_eq!(answer.0, 200, "{path}: {}", answer.1);
    }

    #[track_caller]
    pub(crate) fn wait_for_state(&self, state: &str, count: usize) {
        let path = format!("/api/v1/members?state={state}");
        eventually(&path, || (self.get(&path)["matching"] == count).then_some(()));
    }

    #[track_caller]
    pub(crate) fn wait_for_sample(&self, line: &str) -> String {
        eventually(line, || Some(self.call("", "GET /metrics", "").1).filter(|t| t.contains(line)))
    }
}

/// Returns one field of each member in an answer.
pub(crate) fn list_field(answer: &Value, field: &str) -> Vec<Value> {
    answer["members"].as_array().expect("members").iter().map(|one| one[field].clone()).collect()
}
