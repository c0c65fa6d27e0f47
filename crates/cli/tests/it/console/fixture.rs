//! A relay with a webhook sink `billing` and a file sink `archive`, and calls of its API.

use std::net::SocketAddr;

use postrider_store_sqlite::rusqlite::Connection;
use serde_json::Value;

use crate::harness::{
    DEADLINE, Home, Receiver, RunningProcess, eventually, parse_address, send_http_with,
};

pub(super) const VIEWER: &str = "viewer-0123456789abcdef0123456789";
pub(super) const OPERATOR: &str = "operator-0123456789abcdef0123456789";
pub(super) const ANSWER: &str = r#"{"error":"vat_id is required"}"#;
/// An answer that would run a script, command a terminal and forge a line if it were not escaped.
pub(super) const HOSTILE_ANSWER: &str =
    "</pre>\"><script>document.title='run'</script><img src=/x>\0\u{1b}[2J\u{9b}\u{202e}\r\nforged";
pub(super) const ARCHIVE: &str = "[[sink]]\nname = 'archive'\nkind = 'jsonl'\npath = 'out.jsonl'\n";

pub(super) struct Fixture {
    pub(super) relay: RunningProcess,
    pub(super) address: SocketAddr,
    /// Refuses events whose type has `Refund`.
    pub(super) receiver: Receiver,
    pub(super) home: Home,
}

impl Fixture {
    pub(super) fn start() -> Self {
        Self::start_with("")
    }

    /// Starts with more settings of `billing`.
    pub(super) fn start_with(settings: &str) -> Self {
        let home = Home::with_outbox();
        let receiver = Receiver::start();
        receiver.refuse_bodies_with(Some("Refund"));
        receiver.set_answer(422, ANSWER);
        home.write("type", "secret-behind-a-reference");
        let config = format!(
            "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = '127.0.0.1:0'\n\
             viewer_token = '{VIEWER}'\noperator_token = '{OPERATOR}'\n\
             [trace]\nservice_name = 'file:type'\n{ARCHIVE}\
             [[sink]]\nname = 'billing'\nkind = 'webhook'\nurl = 'http://{}/secret-path'\n\
             allow_private = true\nunsigned = true\n{settings}",
            receiver.address
        );
        home.write("postrider.toml", config);
        let relay = home.start(&["run"]);
        let address = parse_address(&relay.wait_for_line("console at"));
        let fixture = Self { relay, address, receiver, home };
        eventually("it is ready", || (fixture.get("overview")["ready"] == true).then_some(()));
        fixture
    }

    /// Sends `METHOD PATH` with a token.
    pub(super) fn call(&self, token: &str, request: &str, body: &str) -> (u16, String) {
        let headers = format!("host: {}\r\nauthorization: Bearer {token}", self.address);
        send_http_with(self.address, request, &headers, body)
    }

    #[track_caller]
    pub(super) fn get(&self, path: &str) -> Value {
        let (_, body) = self.call(OPERATOR, &format!("GET /api/v1/{path}"), "");
        serde_json::from_str(&body).expect("JSON")
    }

    #[track_caller]
    pub(super) fn post(&self, path: &str, body: Value) -> (u16, Value) {
        let (status, body) =
            self.call(OPERATOR, &format!("POST /api/v1/{path}"), &body.to_string());
        (status, serde_json::from_str(&body).expect("JSON"))
    }

    #[track_caller]
    pub(super) fn wait_for_dead_letters(&self, query: &str, count: u64) {
        let path = format!("dead-letters?{query}");
        eventually(&path, || (self.get(&path)["total"] == count).then_some(()));
    }
}

pub(super) fn count_archived(home: &Home) -> usize {
    home.read_lines("out.jsonl").lines().count()
}

/// Parks dead letters of `archive` by SQL, each with a key of its own. It needs a delivered event.
pub(super) fn seed_dead_letters(home: &Home, count: u32) {
    let mut connection = Connection::open(home.path("app.db")).expect("opened");
    connection.busy_timeout(DEADLINE).expect("set");
    let find =
        "SELECT partition FROM postrider_checkpoint WHERE consumer = 'archive' AND published";
    let partition: String =
        eventually("a checkpoint", || connection.query_row(find, [], |row| row.get(0)).ok());
    let tx = connection.transaction().expect("begun");
    let insert = "INSERT INTO postrider_dead_letter (consumer, partition, position, state, reason,
            attempts, parked_ms, updated_ms, at_ms, id, key, topic, type, content_type, payload)
        VALUES ('archive', ?1, ?2, 'parked', 'the disk was full', 5, unixepoch() * 1000,
            unixepoch() * 1000, unixepoch() * 1000, ?2, ?3,
            'orders', 'Seeded', 'application/json', x'7b7d')";
    let mut insert = tx.prepare(insert).expect("valid");
    for number in 1..=u128::from(count) {
        let values = (&partition, number.to_be_bytes(), format!("invoice-{number}"));
        insert.execute(values).expect("inserted");
    }
    drop(insert);
    tx.commit().expect("committed");
}
