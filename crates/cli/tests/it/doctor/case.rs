//! A running relay whose sink refuses an event.
//!
//! Invariant: the relay has its default retries and timeouts, so it stays ready for 20 s of a
//! stall.

use std::net::SocketAddr;
use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::{ContentType, EventType, Key, NewEvent, Topic};
use postrider_store_sqlite::rusqlite::{Connection, TransactionBehavior};

use super::installation::{Installation, SQLITE, assert_says, stop};
use super::sinks::start;
use crate::harness::{DEADLINE, RunningProcess, eventually, send_http};

/// Checks that say only that events wait.
const SYMPTOMS: [&str; 3] = ["consumer.stalled", "letters.parked", "relay.retry-after"];

pub(super) struct Case {
    pub(super) installation: Installation,
    relay: RunningProcess,
    address: SocketAddr,
}

/// Runs the cases side by side, because each of them mostly waits.
pub(super) fn run_all(cases: &[&(dyn Fn() + Sync)]) {
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(case);
        }
    });
}

fn is_ready(address: SocketAddr) -> bool {
    std::thread::sleep(Duration::from_millis(300));
    send_http(address, "GET /readyz", "").0 == 200
}

pub(super) fn await_unready(address: SocketAddr) {
    eventually("the relay is not ready", || (!is_ready(address)).then_some(()));
}

impl Case {
    /// Starts a relay, and waits until the doctor is silent.
    pub(super) fn start(sink: &str) -> Self {
        Self::start_after(start(sink), ":", sink)
    }

    pub(super) fn start_after(installation: Installation, setup: &str, sink: &str) -> Self {
        installation.write_with_mode("key", &format!("whsec_{}", "QUJD".repeat(11)), 0o600);
        let (relay, address) = installation.start_listening(setup, SQLITE, sink);
        eventually("the relay is ready", || is_ready(address).then_some(()));
        installation.await_clean();
        Self { installation, relay, address }
    }

    /// Restarts the relay with this sink.
    pub(super) fn restart(self, sink: &str) -> Self {
        stop(self.relay);
        let (relay, address) = self.installation.start_listening(":", SQLITE, sink);
        Self { installation: self.installation, relay, address }
    }

    /// Appends an event of this size, and waits until it is a dead letter or the relay is stalled.
    pub(super) fn send(&self, bytes: usize) {
        let mut database = Connection::open(self.installation.home.path("app.db")).expect("opened");
        database.busy_timeout(DEADLINE).expect("set");
        // Postrider's own table takes no row over the limit, but an adopted one does.
        database.execute_batch("PRAGMA ignore_check_constraints = on").expect("set");
        let key = Key::new("a").expect("valid");
        let topic = Topic::new("orders").expect("valid");
        let event = NewEvent::builder(key, topic, EventType::new("First").expect("valid"))
            .payload(ContentType::new("application/octet-stream").expect("valid"), "");
        let tx = database.transaction_with_behavior(TransactionBehavior::Immediate).expect("begun");
        Outbox::new().append_blocking(&tx, &[event.build().expect("valid")]).expect("appended");
        let grow = format!("UPDATE postrider_outbox SET payload = zeroblob({bytes})");
        tx.execute_batch(&grow).expect("grown");
        tx.commit().expect("committed");
        eventually("the relay has evidence", || {
            let any = "SELECT count(*) > 0 FROM postrider_dead_letter";
            let has_letter: bool = database.query_row(any, [], |row| row.get(0)).expect("counted");
            (has_letter || !is_ready(self.address)).then_some(())
        });
    }

    /// Sends an event, and fails unless `id` is the only cause that is named. Returns its remedy.
    #[track_caller]
    pub(super) fn expect(&self, bytes: usize, id: &str) -> String {
        self.send(bytes);
        let report = self.installation.await_finding(id);
        let mut alarms = report.list_alarms();
        alarms.retain(|one| one["id"] == id || !SYMPTOMS.iter().any(|other| one["id"] == *other));
        assert!(alarms.len() == 1 && alarms[0]["id"] == id, "{id}: {alarms:#?}");
        report.get(id, "remedy").to_owned()
    }

    /// Runs the remedy's last command if it has one, and waits for the event and a silent doctor.
    #[track_caller]
    pub(super) fn finish(&self, remedy: &str) {
        if let Some(start) = remedy.rfind("postrider dead-letters") {
            self.installation.run_shell(&format!("{} --yes", &remedy[start..]));
        }
        self.installation.await_published(1);
        self.installation.await_clean();
    }

    /// The whole case for a remedy in `words`, which `apply` follows.
    #[track_caller]
    pub(super) fn follow(&self, bytes: usize, id: &str, words: &str, apply: impl FnOnce()) {
        let remedy = self.expect(bytes, id);
        assert_says(&remedy, words);
        apply();
        self.finish(&remedy);
    }
}
