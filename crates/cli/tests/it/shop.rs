//! An outbox on PostgreSQL with its writers and relays, and receivers that fail on demand.
//!
//! Invariant: a key's events are committed in the order of their rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
use postrider_servers::postgres::{Options, Server, Version};
use postrider_servers::receiver::{Receiver, Request};
use postrider_servers::wait::Wait;
use sha2::Sha256;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::harness::{DEADLINE, Home, RunningProcess, eventually, parse_address, send_http};

pub(crate) const FEED: &str = "postgres-feed";
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// An event's key and round, which are also its payload.
type Event = (u32, u32);

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("not poisoned")
}

/// Fails the test unless `is_done` holds within `limit`. It asks seldom, because asking is costly.
#[track_caller]
pub(crate) fn wait_until(what: &str, limit: Duration, mut is_done: impl FnMut() -> bool) {
    let wait = Wait::new(what, limit).every(SECOND / 4);
    while !is_done() {
        wait.pause().expect("in time");
    }
}

/// Calls `repeat` once a second, until `work` returns or panics.
pub(crate) fn repeat_during<T>(repeat: impl Fn() + Send, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(SECOND) == Err(RecvTimeoutError::Timeout) {
                repeat();
            }
        });
        work()
    })
}

pub(crate) fn start_server() -> Server {
    let options = Options::new(Version::V15).setting("max_connections = 500");
    options.setting("max_slot_wal_keep_size = '1GB'").launch().expect("a server")
}

/// How an endpoint answers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Accept,
    Refuse(u16),
    /// Holds each request until another answer is set.
    Never,
    Slowly,
    /// Answers 503 to the first attempt of every tenth event.
    RefuseFew,
    /// Answers with this status to the events of [`POISON`] and later keys.
    RefusePoison(u16),
    /// Wants the path, the token, the signing key and the encoding of [`STRICT`].
    Strictly,
}

/// The first key whose events a receiver can be told to refuse.
pub(crate) const POISON: u32 = 1_000;
/// The settings that [`Answer::Strictly`] accepts, in place of `unsigned`.
pub(crate) const STRICT: &str = "signing_keys = ['whsec_QUJDQUJDQUJDQUJDQUJDQUJDQUJDQUJD']\n\
    headers = { authorization = 'Bearer right' }\nencoding = 'plain'";

/// Returns the status with which a careful receiver refuses a request.
fn find_mistake(request: &Request) -> Option<u16> {
    let mut mac = Hmac::<Sha256>::new_from_slice(&b"ABC".repeat(8)).expect("a key");
    let [id, time] = ["webhook-id", "webhook-timestamp"].map(|name| request.header(name));
    mac.update(&[format!("{id}.{time}.").as_bytes(), &request.body].concat());
    let signature = format!("v1,{}", BASE64.encode(mac.finalize().into_bytes()));
    let mistakes = [
        (404, request.target != "/"),
        (401, request.header("authorization") != "Bearer right"),
        (400, request.header("webhook-signature") != signature),
        (415, !request.body.starts_with(b"[")),
    ];
    mistakes.into_iter().find(|(_, is_made)| *is_made).map(|(status, _)| status)
}

/// The events that a destination has accepted, in the order of their arrival.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(Arc<Mutex<Vec<Event>>>);

impl Arrivals {
    /// Counts the events that first arrived after a later event of their key.
    fn count_inversions(&self) -> usize {
        let mut seen = BTreeSet::new();
        let mut newest = BTreeMap::new();
        let mut inversions = 0;
        for &(key, round) in lock(&self.0).iter().filter(|event| seen.insert(**event)) {
            let highest = newest.entry(key).or_insert(round);
            inversions += usize::from(round < *highest);
            *highest = round.max(*highest);
        }
        inversions
    }
}

/// One way to a destination: a receiver behind a proxy.
///
/// The test kit's proxy accepts every connection, so a webhook's check would always pass. This one
/// closes its port.
pub(crate) struct Endpoint {
    pub(crate) arrivals: Arrivals,
    address: SocketAddr,
    answer: Arc<Mutex<Answer>>,
    proxy: Mutex<Option<Runtime>>,
    receiver: Receiver,
}

impl Endpoint {
    pub(crate) fn start(arrivals: Arrivals) -> Self {
        let answer = Arc::new(Mutex::new(Answer::Accept));
        let receiver = start_receiver(arrivals.clone(), Arc::clone(&answer));
        let address = postrider_servers::reserve_address().expect("a port");
        let endpoint = Self { arrivals, address, answer, proxy: Mutex::default(), receiver };
        endpoint.repair();
        endpoint
    }

    pub(crate) fn describe_sink(&self, name: &str) -> String {
        format!(
            "[[sink]]\nname = '{name}'\nkind = 'webhook'\nurl = 'http://{}/'\nfrom = 'oldest'\n\
             allow_private = true\nunsigned = true\n",
            self.address
        )
    }

    /// Returns a sink whose address is the same for all endpoints, with this one as its proxy. So
    /// the relays of one group can have different ways to one receiver.
    pub(crate) fn describe_way(&self, name: &str) -> String {
        let address = self.address.to_string();
        self.describe_sink(name).replace(&address, "127.0.0.1:9")
            + &format!("proxy = 'http://{address}'\n")
    }

    pub(crate) fn set_answer(&self, answer: Answer) {
        *lock(&self.answer) = answer;
    }

    /// Closes the open connections, and refuses new ones.
    pub(crate) fn cut(&self) {
        *lock(&self.proxy) = None;
    }

    /// Accepts all connections and events from now on.
    pub(crate) fn repair(&self) {
        self.set_answer(Answer::Accept);
        lock(&self.proxy).get_or_insert_with(|| start_proxy(self.address, self.receiver.address()));
    }
}

fn start_receiver(arrivals: Arrivals, answer: Arc<Mutex<Answer>>) -> Receiver {
    let refused = Mutex::new(BTreeSet::<Event>::new());
    let receiver = Receiver::start(move |request, connection| {
        let is_strict = *lock(&answer) == Answer::Strictly;
        if let Some(status) = is_strict.then(|| find_mistake(&request)).flatten() {
            return connection.answer(status, "", b"");
        }
        let event: Event = serde_json::from_slice(&request.body).expect("a key and a round");
        let is_tenth = event.0 % 10 == event.1 % 10;
        while *lock(&answer) == Answer::Never {
            std::thread::sleep(SECOND / 10);
        }
        let chosen = *lock(&answer);
        match chosen {
            Answer::Refuse(status) => return connection.answer(status, "", b""),
            Answer::RefuseFew if is_tenth && lock(&refused).insert(event) => {
                return connection.answer(503, "", b"");
            }
            Answer::RefusePoison(status) if event.0 >= POISON => {
                return connection.answer(status, "", b"");
            }
            Answer::Slowly => std::thread::sleep(SECOND),
            _ => {}
        }
        lock(&arrivals.0).push(event);
        connection.answer(204, "", b"")
    });
    receiver.expect("a receiver")
}

/// Passes connections on until the runtime is dropped.
fn start_proxy(address: SocketAddr, upstream: SocketAddr) -> Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().build();
    let runtime = runtime.expect("a runtime");
    let listener = runtime.block_on(TcpListener::bind(address)).expect("the port is reserved");
    runtime.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(forward(client, upstream));
        }
    });
    runtime
}

async fn forward(mut client: TcpStream, upstream: SocketAddr) -> std::io::Result<(u64, u64)> {
    let mut server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await
}

/// A database with an outbox, and a role of the same name for its relays.
pub(crate) struct Shop<'a> {
    server: &'a Server,
    name: String,
    kind: &'static str,
    committed: Mutex<Vec<Event>>,
}

impl<'a> Shop<'a> {
    pub(crate) fn create(server: &'a Server, name: &str, kind: &'static str) -> Self {
        server.psql("postgres", &format!("CREATE DATABASE {name}")).expect("a database");
        let shop = Self { server, name: name.to_owned(), kind, committed: Mutex::default() };
        let home = Home::new();
        home.write("postrider.toml", shop.describe_source("postgres"));
        home.postrider(&["init"]).expect(0);
        let right = if kind == FEED { "" } else { "REPLICATION" };
        shop.run(&format!("CREATE ROLE $role LOGIN {right}"));
        shop.run("SELECT postrider.grant_relay('$role')");
        shop
    }

    fn describe_source(&self, role: &str) -> String {
        format!("[source]\nkind = '{}'\nurl = '{}'\n", self.kind, self.server.url(role, &self.name))
    }

    pub(crate) fn format_config(&self, sinks: &str) -> String {
        let rest = "[admin]\nlisten = '127.0.0.1:0'\n[log]\nformat = 'json'\n\
                    [relay]\nprune_every = '2s'\n";
        self.describe_source(&self.name) + rest + sinks
    }

    pub(crate) fn start_relay(&self, sinks: &str) -> Relay {
        let home = Home::new();
        home.write("postrider.toml", self.format_config(sinks));
        let process = home.start(&["run"]);
        let admin = parse_address(&process.wait_for_line("metrics and health at"));
        Relay { process: Mutex::new(process), admin, home }
    }

    /// Runs a script as the superuser. `$role` stands for the relays' role.
    pub(crate) fn run(&self, sql: &str) -> String {
        self.server.psql(&self.name, &sql.replace("$role", &self.name)).expect(sql)
    }

    /// Commits a round: one event for each key from 1 to `keys`.
    pub(crate) fn append(&self, keys: u32) {
        let mut committed = lock(&self.committed);
        let round = committed.last().map_or(1, |last| last.1 + 1);
        self.run(&format!(
            "SELECT count(postrider.append('k' || n, 't', 'T', format('[%s,{round}]', n)))
             FROM generate_series(1, {keys}) AS n"
        ));
        committed.extend((1..=keys).map(|key| (key, round)));
    }

    /// Commits an event of the key [`POISON`] plus `number`, which is not expected to arrive.
    pub(crate) fn append_poison(&self, number: u32) -> String {
        let key = POISON + number;
        self.run(&format!("SELECT postrider.append('k{key}', 't', 'T', '[{key},0]'::text)"))
    }

    /// Counts the dead letters in any state.
    pub(crate) fn count_dead_letters(&self) -> u32 {
        self.run("SELECT count(*) FROM postrider.dead_letter").trim().parse().expect("a count")
    }

    /// Fails the test unless all that is committed by now arrives within `limit`, and in order.
    #[track_caller]
    pub(crate) fn expect_delivery(&self, arrivals: &Arrivals, limit: Duration) {
        let mut missing = lock(&self.committed).clone();
        let wait = Wait::new("all events have arrived", limit).every(SECOND / 4);
        loop {
            let arrived = BTreeSet::from_iter(lock(&arrivals.0).clone());
            missing.retain(|event| !arrived.contains(event));
            if missing.is_empty() || wait.pause().is_err() {
                break;
            }
        }
        let found = (missing.len(), arrivals.count_inversions());
        assert_eq!(found, (0, 0), "missing and inversions; first missing: {:?}", missing.first());
    }
}

/// A running relay in a folder of its own.
pub(crate) struct Relay {
    process: Mutex<RunningProcess>,
    pub(crate) admin: SocketAddr,
    pub(crate) home: Home,
}

impl Relay {
    pub(crate) fn get(&self, path: &str) -> (u16, String) {
        send_http(self.admin, &format!("GET {path}"), "")
    }

    pub(crate) fn read_id(&self) -> String {
        let read = || serde_json::from_str::<serde_json::Value>(&self.get("/api/v1/overview").1);
        eventually("the relay has an id", || Some(read().ok()?["relay"].as_str()?.to_owned()))
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.get("/readyz").0 == 200
    }

    /// Returns the value of a gauge that counts something, if the relay has set it.
    pub(crate) fn read_gauge(&self, name: &str) -> Option<u32> {
        let (_, metrics) = self.get("/metrics");
        let line = metrics.lines().find(|line| line.split(['{', ' ']).next() == Some(name))?;
        line.rsplit(' ').next()?.trim_end_matches(".0").parse().ok()
    }

    pub(crate) fn count_partitions(&self) -> u32 {
        self.read_gauge("postrider_partitions_held").unwrap_or(0)
    }

    pub(crate) fn has_logged(&self, event: &str) -> bool {
        lock(&self.process).output().contains(&format!("\"{event}\""))
    }

    #[track_caller]
    pub(crate) fn wait_for_log(&self, event: &str) {
        wait_until(event, DEADLINE, || self.has_logged(event));
    }

    #[track_caller]
    pub(crate) fn stop(self) {
        let process = self.process.into_inner().expect("not poisoned");
        process.send_signal(rustix::process::Signal::TERM);
        assert_eq!(process.wait_for_exit(), Some(0));
    }
}

#[test]
fn an_overtaken_event_is_an_inversion_and_a_repeated_one_is_not() {
    let count =
        |events: &[Event]| Arrivals(Arc::new(Mutex::new(events.to_vec()))).count_inversions();
    assert_eq!(count(&[(1, 1), (1, 2), (2, 1), (1, 1), (1, 2)]), 0);
    assert_eq!(count(&[(1, 3), (1, 1), (1, 2)]), 2);
}
