//! What `status`, `verify` and `prune` make of an outbox that was raised, or is only served.

use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Home, eventually, parse_address, send_http, send_http_with};

const SINK: &str = "[[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\nfrom = 'oldest'\n";
const OPEN: &str = "[serve]\nlisten = '127.0.0.1:0'\nopen = true\n";
const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const READER: &str = "[serve]\nlisten = '127.0.0.1:0'\nheartbeat_interval = '100ms'\n\
    [[serve.reader]]\nname = 'billing'\ntoken = '0123456789abcdef0123456789abcdef'\n";

#[cfg(feature = "postgres")]
const FEED: &str = "kind = 'postgres-feed'\npartitions = 2";

type Append = Box<dyn Fn(&Home, &[&str])>;

/// An outbox of any store.
struct Outbox {
    home: Home,
    source: String,
    append: Append,
}

impl Outbox {
    fn open(source: &str, append: Append) -> Self {
        let source = format!("[source]\n{source}\n");
        let outbox = Self { home: Home::new(), source, append };
        outbox.configure("");
        outbox.run(&["init"]);
        outbox
    }

    fn on_sqlite() -> Self {
        let append = |home: &Home, keys: &[&str]| {
            home.append(&Vec::from_iter(keys.iter().map(|key| (*key, "T"))));
        };
        Self::open("kind = 'sqlite'\nurl = 'app.db'\npartitions = 2", Box::new(append))
    }

    #[cfg(feature = "postgres")]
    fn on_postgres(keys: &str) -> Self {
        use postrider_servers::postgres::{Version, shared};
        let database = shared(Version::V15).expect("a server");
        let source = format!("{keys}\nurl = '{}'", database.url());
        let append = move |_: &Home, keys: &[&str]| {
            let calls = keys.iter().map(|key| format!("postrider.append('{key}', 't', 'T', 'x')"));
            database.psql(&format!("select {}", Vec::from_iter(calls).join(", "))).expect("done");
        };
        Self::open(&source, Box::new(append))
    }

    fn configure(&self, more: &str) {
        let config = format!("{}[admin]\nlisten = '127.0.0.1:0'\n{more}", self.source);
        self.home.write("postrider.toml", config);
    }

    fn append(&self, keys: &[&str]) {
        (self.append)(&self.home, keys);
    }

    fn run(&self, args: &[&str]) -> Value {
        self.home.postrider(&[args, &["--json"]].concat()).expect(0).json()
    }

    fn raise(&self, count: &str) {
        self.home.postrider(&["partitions", "raise", count, "--yes"]).expect(0);
    }

    fn deliver(&self, count: u64) {
        let relay = self.home.start(&["run"]);
        eventually("all is recorded", || {
            let status = self.run(&["status"]);
            let own = &status["consumers"][0];
            let is_open = |one: &Value| one["closed"] == false && one["lease"].is_object();
            let is_settled = status["partitions"].as_array()?.iter().all(is_open);
            (own["published"] == count && is_settled).then_some(())
        });
        relay.send_signal(Signal::TERM);
        assert_eq!(relay.wait_for_exit(), Some(0));
    }

    fn list_partitions(&self) -> Vec<String> {
        let status = self.run(&["status"]);
        let all = status["partitions"].as_array().expect("a list").iter();
        all.map(|one| one["partition"].as_str().expect("a name").to_owned()).collect()
    }

    /// Returns how many events `prune` leaves readable.
    fn prune(&self, options: &[&str]) -> usize {
        self.run(&[&["prune"], options].concat());
        let tail = ["tail", "--from", "oldest", "--no-follow", "--json"];
        self.home.postrider(&tail).expect(0).json_lines().len()
    }
}

fn check_pending_after_raises(outbox: &Outbox) {
    let home = &outbox.home;
    outbox.configure(SINK);
    outbox.append(&["a", "b"]);
    outbox.deliver(2);
    home.postrider(&["pause", "--sink", "jsonl"]).expect(0);
    outbox.raise("4");
    outbox.append(&["a", "b", "c"]);
    outbox.raise("8");
    outbox.append(&["c", "d"]);

    let relay = home.start(&["run"]);
    let admin = parse_address(&relay.wait_for_line("/metrics"));
    eventually("the metrics count the successors", || {
        let metrics = send_http(admin, "GET /metrics", "").1;
        let lines = metrics.lines().filter(|line| line.starts_with("postrider_pending_events{"));
        let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
        (values.sum::<u64>() == 5).then_some(())
    });
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    home.postrider(&["resume", "--sink", "jsonl"]).expect(0);

    let open = Vec::from_iter((0..8).map(|index| format!("{index}/8")));
    assert_eq!(outbox.list_partitions(), [vec!["0/2".into(), "1/2".into()], open.clone()].concat());
    assert_eq!(outbox.run(&["init"])["partitions"], 8);
    let sink = &outbox.run(&["status"])["consumers"][0];
    assert_eq!(sink["pendingWithSuccessors"], 5, "{sink}");
    let status = home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("no relay of group"), "{status}");
    let report = outbox.run(&["verify"]);
    assert_eq!(report["consumers"][0]["pending"], 5, "{report}");
    assert_eq!(report["feedEvents"], 7, "{report}");
    let text = home.postrider(&["verify"]).expect(0).out;
    assert!(text.contains("not checked: jsonl: 5 pending events"), "{text}");
    assert_eq!(home.postrider(&["tail", "--from", "now", "--no-follow"]).expect(0).out, "");

    outbox.deliver(7);
    assert_eq!(outbox.list_partitions(), open);
    home.postrider(&["status", "--check"]).expect(0);
    let sink = &outbox.run(&["verify"])["consumers"][0];
    assert_eq!((&sink["result"], &sink["pending"]), (&"balanced".into(), &0.into()));
}

#[test]
fn events_in_raised_partitions_are_pending_on_sqlite() {
    check_pending_after_raises(&Outbox::on_sqlite());
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "needs: postgres"]
fn events_in_raised_partitions_are_pending_on_postgres() {
    check_pending_after_raises(&Outbox::on_postgres(FEED));
}

/// `kept` is how many events the store never deletes.
fn check_pruning_without_consumers(outbox: &Outbox, kept: usize) {
    outbox.append(&["a", "b", "c"]);
    let text = outbox.home.postrider(&["prune", "--keep", "0s"]).expect(0).out;
    assert!(text.contains("no consumer"), "{text}");
    outbox.configure(&format!("{OPEN}{SINK}"));
    assert_eq!(outbox.prune(&["--keep", "0s"]), 3, "the sink has not run yet");
    outbox.configure(OPEN);
    assert_eq!(outbox.prune(&["--keep", "1h"]), 3);
    let dry_run = outbox.run(&["prune", "--keep", "0s", "--dry-run"]);
    assert_eq!(dry_run["events"], 3 - kept);
    assert_eq!(outbox.prune(&["--keep", "0s", "--dry-run"]), 3);
    assert_eq!(outbox.prune(&["--keep", "0s"]), kept);
    assert_eq!(outbox.run(&["consumers", "list"])["consumers"], serde_json::json!([]));
}

fn check_pruning_beside_consumers(outbox: &Outbox, kept: usize) {
    let home = &outbox.home;
    outbox.append(&["a", "b"]);
    outbox.raise("4");
    outbox.append(&["a", "b"]);
    assert_eq!(outbox.prune(&["--keep", "0s"]), kept, "across a raise");

    outbox.append(&["a", "b", "c"]);
    outbox.configure(READER);
    assert_eq!(outbox.prune(&["--keep", "0s"]), kept + 3, "the reader is not registered yet");
    home.start(&["serve"]).wait_for_line("feed at");
    outbox.configure(OPEN);
    assert_eq!(outbox.prune(&["--keep", "0s"]), kept + 3, "another server keeps a cursor");
    home.postrider(&["consumers", "remove", "feed:billing", "--yes"]).expect(0);

    outbox.configure(SINK);
    outbox.deliver(kept as u64 + 3);
    outbox.append(&["a", "b", "c"]);
    outbox.configure(OPEN);
    assert_eq!(outbox.prune(&["--keep", "0s"]), 3, "another relay's sink has not read them");
}

#[test]
#[ignore = "slow"]
fn an_outbox_that_is_only_served_is_pruned_on_sqlite() {
    let outbox = Outbox::on_sqlite();
    check_pruning_without_consumers(&outbox, 1);
    check_pruning_beside_consumers(&outbox, 1);
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "slow, needs: postgres"]
fn an_outbox_that_is_only_served_is_pruned_on_postgres() {
    let outbox = Outbox::on_postgres(FEED);
    check_pruning_without_consumers(&outbox, 0);
    check_pruning_beside_consumers(&outbox, 0);
    check_pruning_without_consumers(&Outbox::on_postgres("kind = 'postgres-wal'"), 0);
}

fn find_reader(outbox: &Outbox) -> Value {
    let status = outbox.run(&["status"]);
    let mut consumers = status["consumers"].as_array().expect("a list").iter();
    consumers.find(|one| one["consumer"] == "feed:billing").cloned().unwrap_or_default()
}

/// The relay and the server are separate processes, and only the server's file has the reader.
fn check_waiting_for_a_reader(outbox: &Outbox, kept: usize) {
    let home = &outbox.home;
    outbox.configure(READER);
    outbox.run(&["init"]);
    outbox.append(&["a", "b", "c"]);
    outbox.configure(SINK);
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(outbox.prune(&["--keep", "0s"]), 3, "the reader has never come");
    let reader = find_reader(outbox);
    assert!(reader["pending"] == 3 && reader["lagSeconds"].is_number(), "{reader}");
    let status = home.postrider(&["status"]).expect(0).out;
    assert!(status.contains("retention waits for reader") && !status.contains("is not a"));

    outbox.configure(READER);
    let server = home.start(&["serve"]);
    let address = parse_address(&server.wait_for_line("feed at"));
    let read = |cursor: &str| -> Vec<Value> {
        let request = format!("GET /feed/cloudevents?lastEventId={cursor}");
        let headers = format!("host: {address}\r\nauthorization: Bearer {TOKEN}");
        serde_json::from_str(&send_http_with(address, &request, &headers, "").1).expect("a batch")
    };
    assert!(read(read("_first")[2]["id"].as_str().expect("a cursor")).is_empty());
    eventually("the cursor is saved", || (find_reader(outbox)["pending"] == 0).then_some(()));
    outbox.configure(&format!("{READER}{SINK}"));
    home.postrider(&["verify"]).expect(0);
    // A sink of the log has passed only the ticks that were there when it ran.
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(outbox.prune(&["--keep", "0s"]), kept);

    outbox.configure(OPEN);
    let status = home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("is not a reader in"), "{status}");
    eventually("the server has released its lease", || {
        let removal = home.postrider(&["consumers", "remove", "feed:billing", "--yes"]);
        (removal.code == Some(0)).then_some(())
    });
    assert_eq!(find_reader(outbox), Value::Null);
}

#[test]
fn retention_waits_for_a_named_reader_on_sqlite() {
    check_waiting_for_a_reader(&Outbox::on_sqlite(), 1);
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "needs: postgres"]
fn retention_waits_for_a_named_reader_on_postgres() {
    for keys in [FEED, "kind = 'postgres-wal'"] {
        check_waiting_for_a_reader(&Outbox::on_postgres(keys), 0);
    }
}

#[test]
fn a_single_run_keeps_events_for_a_reader_who_is_late_only_after_the_retention_time() {
    let outbox = Outbox::on_sqlite();
    outbox.append(&["a", "b", "c"]);
    outbox.configure(&format!("{READER}{SINK}"));
    outbox.home.postrider(&["run", "--once"]).expect(0);
    let database = outbox.home.path("app.db");
    let database = postrider_store_sqlite::rusqlite::Connection::open(database).expect("opened");
    let pass_four_days = "UPDATE postrider_outbox SET at_ms = at_ms - 4 * 86400000;
        UPDATE postrider_checkpoint SET updated_ms = updated_ms - 4 * 86400000;
        DELETE FROM postrider_checkpoint WHERE consumer = 'jsonl'";
    outbox.configure(READER);
    database.execute_batch(pass_four_days).expect("changed");
    assert_eq!(find_reader(&outbox)["pending"], 3);
    outbox.home.postrider(&["status", "--check"]).expect(0);
    database.execute_batch(pass_four_days).expect("changed");
    let status = outbox.home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("has left events unacknowledged for over 7d"), "{status}");
}
