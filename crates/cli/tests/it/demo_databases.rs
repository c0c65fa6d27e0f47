//! `demo --database`: what it leaves on a user's server, and the set-ups with their buttons.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;

use postrider_servers::cosmos::Cosmos;
use postrider_servers::postgres::{Options, Server, Version};
use postrider_servers::servicebus_sdk::Sdk;
use rustix::process::Signal;
use serde_json::Value as Json;

use crate::harness::{Home, RunningProcess, eventually, parse_address, send_http};

const POSTGRES_STATE: &str = "SELECT (SELECT array_agg(nspname ORDER BY 1) FROM pg_namespace),
    (SELECT count(*) FROM pg_class), (SELECT count(*) FROM pg_proc),
    (SELECT count(*) FROM pg_roles), (SELECT array_agg(slot_name) FROM pg_replication_slots),
    (SELECT array_agg(pubname) FROM pg_publication), (SELECT count(*) FROM postrider.outbox)";

struct Demo {
    process: RunningProcess,
    greeting: Json,
    service: SocketAddr,
    console: SocketAddr,
}

impl Demo {
    fn start(home: &Home, flags: &[&str]) -> Self {
        let process = home.start(&[&["--json", "demo", "--listen", "127.0.0.1:0"], flags].concat());
        let greeting: Json = serde_json::from_str(&process.wait_for_line("\"url\"")).expect("JSON");
        let [service, console] =
            ["url", "admin"].map(|field| parse_address(greeting[field].as_str().expect("a URL")));
        let demo = Self { process, greeting, service, console };
        assert_eq!(demo.post("quiet=true"), 303);
        demo
    }

    fn post(&self, form: &str) -> u16 {
        let client = reqwest::blocking::Client::builder().no_proxy();
        let client = client.redirect(reqwest::redirect::Policy::none()).build().expect("a client");
        let request = client.post(format!("http://{}/demo", self.console)).body(form.to_owned());
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let request = request.header("origin", format!("http://{}", self.console));
        request.send().expect("an answer").status().as_u16()
    }

    fn press(&self, button: &str) {
        assert!(self.read_page().contains(&format!("value=\"{button}\"")));
        assert_eq!(self.post(&format!("press={button}")), 303);
        let said = self.process.wait_for_line("\"pressed\"");
        assert!(!said.contains("failed"), "{said}");
    }

    fn read_page(&self) -> String {
        let client = reqwest::blocking::Client::builder().no_proxy().build().expect("a client");
        let request = client.get(format!("http://{}/", self.console)).header("accept", "text/html");
        request.send().and_then(|answer| answer.text()).expect("a page")
    }

    fn wait_for_page(&self, part: &str) {
        eventually(part, || self.read_page().contains(part).then_some(()));
    }

    fn create_contacts(&self, count: usize) {
        let contact = r#"{"firstName":"Ada","lastName":"Lovelace","companyName":"Engines"}"#;
        for _ in 0..count {
            let (status, answer) = send_http(self.service, "POST /api/contacts", contact);
            assert_eq!(status, 201, "{answer}");
        }
    }

    /// Returns the payloads of each session, as Microsoft's client receives the first `count`.
    fn receive(&self, count: usize) -> BTreeMap<String, Vec<Json>> {
        let mut command = Command::new(Sdk::Python.find_program().expect("the SDK"));
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../samples/contacts/receive.py"));
        command.env("CONNECTION_STRING", self.greeting["bus"].as_str().expect("a bus"));
        command.env("SUBSCRIPTION", "receiver").env("PYTHONDONTWRITEBYTECODE", "1");
        let client = RunningProcess::spawn(command);
        let mut sessions = BTreeMap::<_, Vec<_>>::new();
        for line in std::iter::repeat_with(|| client.wait_for_line("  {")).take(count) {
            let parts = Vec::from_iter(line.splitn(3, "  "));
            let payload = serde_json::from_str(parts[2]).expect("JSON");
            sessions.entry(parts[0].to_owned()).or_default().push(payload);
        }
        sessions
    }

    fn stop(self, signal: Signal) {
        self.process.send_signal(signal);
        self.process.wait_for_line("\"removed\"");
        assert_eq!(self.process.wait_for_exit(), Some(0));
    }
}

/// A server on which the user has an outbox with an event.
fn start_postgres() -> (Server, String) {
    let server = Options::new(Version::V15).launch().expect("a server");
    let url = server.url("postgres", "postgres");
    let home = Home::new();
    home.write("postrider.toml", format!("[source]\nkind = 'postgres-feed'\nurl = '{url}'"));
    home.postrider(&["init"]).expect(0);
    server.psql("postgres", "SELECT postrider.append('k', 'orders', 'Real', '{}')").expect("done");
    (server, url)
}

/// Runs the demo to a Ctrl-C, and then kills another and removes what that has left.
fn check_guest(url: &str, read_state: impl Fn() -> String) {
    let home = Home::new();
    let before = read_state();
    let demo = Demo::start(&home, &["--database", url]);
    demo.create_contacts(1);
    demo.process.wait_for_line("ContactCreatedEvent");
    assert_eq!(demo.post("press=drop-slot"), 400);
    demo.stop(Signal::INT);
    assert_eq!(read_state(), before);

    let Demo { process, greeting, .. } = Demo::start(&home, &["--database", url]);
    process.send_signal(Signal::KILL);
    process.wait_for_exit();
    assert_ne!(read_state(), before);
    home.postrider(&["demo", "--database", url, "--remove", "postrider"]).expect(2);
    let name = greeting["name"].as_str().expect("a name");
    home.postrider(&["demo", "--database", url, "--remove", name]).expect(0);
    home.postrider(&["demo", "--database", url, "--remove", name]).expect(1);
    assert_eq!(read_state(), before);
}

#[test]
#[ignore = "needs: postgres"]
fn postgres_is_left_as_it_was() {
    let (server, url) = start_postgres();
    check_guest(&url, || server.psql("postgres", POSTGRES_STATE).expect("read"));
    server.psql("postgres", "CREATE PUBLICATION every FOR ALL TABLES").expect("created");
    let refused = Home::new().postrider(&["demo", "--database", &url]).expect(1);
    refused.expect_stderr(&["ALL TABLES", "the demo's tables", "run the demo on another"]);
}

#[test]
#[ignore = "needs: mysql"]
fn mysql_is_left_as_it_was() {
    let database = postrider_servers::mysql::shared(postrider_servers::mysql::Version::V9);
    let database = database.expect("a server");
    database.sql("CREATE TABLE orders (id int PRIMARY KEY)").expect("created");
    let state = "SHOW TABLES; SHOW DATABASES LIKE 'pr\\_demo%'";
    check_guest(&database.url(), || database.sql(state).expect("read"));
}

#[test]
#[ignore = "needs: postgres, python"]
fn the_log_reaches_service_bus_once_across_a_lost_slot_and_a_killed_relay() {
    let (server, url) = start_postgres();
    let before = server.psql("postgres", POSTGRES_STATE).expect("read");
    let home = Home::new();
    let demo = Demo::start(&home, &["--database", &url, "--wal"]);
    demo.create_contacts(2);
    demo.wait_for_page("received 2,");
    demo.press("drop-slot");
    demo.wait_for_page("Appended 7, received 7, missing 0, repeated 0");
    demo.press("kill");
    assert!(!demo.read_page().contains("received 127"));
    demo.wait_for_page("Appended 127, received 127, missing 0, repeated 0");
    let sessions = demo.receive(127);
    let rows = Vec::from_iter(sessions["import"].iter().map(|one| one["row"].as_u64()));
    assert_eq!(rows, Vec::from_iter((1..=5).chain(1..=120).map(Some)));
    assert_eq!(sessions.len(), 3);
    demo.stop(Signal::HUP);
    assert_eq!(server.psql("postgres", POSTGRES_STATE).expect("read"), before);
}

#[test]
#[ignore = "slow, needs: cosmos, python"]
fn cosmos_reaches_service_bus_in_order_across_splits() {
    let account = Cosmos::start().expect("the emulator starts");
    let home = Home::new();
    let flags = ["--database", account.connection_string(), "--servicebus", "--cosmos-emulator"];
    let wrong_key = account.connection_string().replace(account.key(), "AAAA");
    let refused = home.postrider(&["demo", "--database", &wrong_key]).expect(3);
    assert!(!refused.err.contains("--remove"), "{}", refused.err);
    let demo = Demo::start(&home, &flags);
    demo.create_contacts(6);
    let contacts = Vec::from_iter((0..6).map(|_| {
        let line: Json =
            serde_json::from_str(&demo.process.wait_for_line("\"contact\"")).expect("JSON");
        line["contact"].as_str().expect("a contact").to_owned()
    }));
    for turn in 0..5 {
        for id in &contacts {
            let name = format!(r#"{{"firstName":"turn {turn}","lastName":"King"}}"#);
            let request = format!("POST /api/contacts/{id}/update-name");
            assert_eq!(send_http(demo.service, &request, &name).0, 204);
        }
        demo.press("split");
    }
    demo.wait_for_page("Appended 36, received 36, missing 0, repeated 0");
    for (contact, events) in demo.receive(36) {
        let is_in_place =
            |turn: usize| events[turn + 1].to_string().contains(&format!("turn {turn}"));
        assert!(events.len() == 6 && (0..5).all(is_in_place), "{contact}: {events:?}");
    }
    let name = demo.greeting["name"].as_str().expect("a name").to_owned();
    demo.stop(Signal::INT);
    account.create_container(&name, "contacts", 1).expect("the demo's container is gone");
}

fn check_readers(home: &Home, flags: &[&str]) -> Demo {
    let demo = Demo::start(home, &[flags, &["--readers"]].concat());
    let list = |reader: &str| {
        let said = demo.process.output();
        let lines = said.lines().filter(|line| line.contains(&format!("\"reader\":\"{reader}\"")));
        Vec::from_iter(lines.map(|line| line.replace(reader, "")))
    };
    assert_eq!(demo.post("quiet=false"), 303);
    demo.wait_for_page("The slow reader has read");
    eventually("the fast reader is ahead", || {
        (list("fast").len() > list("slow").len() + 1).then_some(())
    });
    // New events of one partition could keep the slow reader from ever reaching the others.
    assert_eq!(demo.post("quiet=true"), 303);
    let first = eventually("the slow reader reads", || list("slow").first().cloned());
    eventually("both have read that event", || list("fast").contains(&first).then_some(()));
    assert_eq!(demo.post("press=rewind"), 303);
    let read_slow = || list("slow")[1..].contains(&first).then_some(());
    eventually("the slow reader reads its first event again", read_slow);
    demo
}

#[test]
fn two_readers_have_their_own_cursors() {
    let home = Home::new();
    let demo = check_readers(&home, &[]);
    demo.process.send_signal(Signal::INT);
    assert_eq!(demo.process.wait_for_exit(), Some(0));
}

#[test]
#[ignore = "needs the server that POSTRIDER_TEST_SQLSERVER names"]
fn two_readers_follow_the_feed_in_sql_server() {
    let url = std::env::var("POSTRIDER_TEST_SQLSERVER").expect("a connection string");
    check_readers(&Home::new(), &["--database", &url]).stop(Signal::INT);
}
