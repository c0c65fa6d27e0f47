//! A folder, a database in it, and the binary started there.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use postrider_app::Outbox;
use postrider_core::{
    ContentType, EventId, EventType, Headers, Key, NewEvent, TRACEPARENT, Topic, TraceContext,
};
use postrider_servers::receiver;
use postrider_servers::relay::{Log, RelayProcess, remove_settings};
pub(crate) use postrider_servers::wait::{DEADLINE, eventually};
use postrider_store_sqlite::rusqlite::{Connection, TransactionBehavior};

/// For a child whose environment is cleared: what `.cargo/config.toml` sets for all others.
pub(crate) const NO_CLOUD_METADATA: [(&str, &str); 2] =
    [("AWS_EC2_METADATA_DISABLED", "true"), ("COSMOS_DISABLE_IMDS", "1")];

/// A folder in which the binary is started.
pub(crate) struct Home {
    folder: tempfile::TempDir,
}

/// What a finished process left.
pub(crate) struct ProcessOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl ProcessOutput {
    /// Fails the test unless the process ended with `code`; shows what it said.
    #[track_caller]
    pub(crate) fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "out: {}\nerr: {}", self.out, self.err);
        self
    }

    /// Fails the test unless standard error has all of `parts`.
    #[track_caller]
    pub(crate) fn expect_stderr(self, parts: &[&str]) -> Self {
        for part in parts {
            assert!(self.err.contains(part), "{part:?} is not in:\n{}", self.err);
        }
        self
    }

    /// Standard output as JSON.
    #[track_caller]
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).expect("one JSON document")
    }

    /// Standard output as JSON lines.
    #[track_caller]
    pub(crate) fn json_lines(&self) -> Vec<serde_json::Value> {
        self.out.lines().map(|line| serde_json::from_str(line).expect("a JSON line")).collect()
    }
}

impl Home {
    pub(crate) fn new() -> Self {
        Self { folder: tempfile::tempdir().expect("a temporary folder") }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), text).expect("written");
    }

    /// Returns the complete lines of a file that a relay may be writing, or nothing without it.
    pub(crate) fn read_lines(&self, name: &str) -> String {
        let mut text = std::fs::read(self.path(name)).unwrap_or_default();
        text.truncate(text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        String::from_utf8(text).expect("UTF-8")
    }

    /// The binary with nothing of this test run's environment that it would read.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        self.prepare(Command::new(env!("CARGO_BIN_EXE_postrider")), args)
    }

    /// Starts the binary after a command of the shell, such as `ulimit` or `umask`.
    pub(crate) fn start_after(&self, setup: &str, args: &[&str]) -> RunningProcess {
        RunningProcess::spawn(self.command_after(setup, args))
    }

    /// The binary after a command of the shell.
    pub(crate) fn command_after(&self, setup: &str, args: &[&str]) -> Command {
        let mut shell = Command::new("sh");
        let script = format!("{setup} && exec \"$0\" \"$@\"");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_postrider")]);
        self.prepare(shell, args)
    }

    fn prepare(&self, mut command: Command, args: &[&str]) -> Command {
        command.args(args).current_dir(self.folder.path()).stdin(Stdio::null());
        remove_settings(command.env_remove("SUDO_USER"));
        command
    }

    /// Runs the binary to its end.
    pub(crate) fn postrider(&self, args: &[&str]) -> ProcessOutput {
        let output = self.command(args).output().expect("started");
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
        ProcessOutput {
            code: output.status.code(),
            out: text(output.stdout),
            err: text(output.stderr),
        }
    }

    /// An initialised outbox in `app.db`.
    pub(crate) fn with_outbox() -> Self {
        let home = Self::new();
        home.postrider(&["init", "--source", "app.db"]).expect(0);
        home
    }

    /// Appends one event for each `(key, type)` in one transaction.
    pub(crate) fn append(&self, events: &[(&str, &str)]) {
        append(&self.path("app.db"), events);
    }

    /// Starts the binary and goes on; its lines are collected.
    pub(crate) fn start(&self, args: &[&str]) -> RunningProcess {
        RunningProcess::spawn(self.command(args))
    }
}

/// Appends one event for each `(key, type)` in one transaction.
pub(crate) fn append(database: &Path, events: &[(&str, &str)]) {
    append_traced(database, events, None);
}

/// The same, within the caller's trace.
pub(crate) fn append_traced(
    database: &Path,
    events: &[(&str, &str)],
    trace: Option<&TraceContext>,
) {
    let mut headers = Headers::new();
    if let Some(trace) = trace {
        headers.insert(TRACEPARENT, &trace.traceparent).expect("valid");
    }
    let events: Vec<NewEvent> = events
        .iter()
        .map(|(key, event_type)| {
            NewEvent::builder(
                Key::new(*key).expect("valid"),
                Topic::new("orders").expect("valid"),
                EventType::new(*event_type).expect("valid"),
            )
            .payload(
                ContentType::new("application/json").expect("valid"),
                format!("{{\"of\":\"{event_type}\"}}"),
            )
            .headers(headers.clone())
            .build()
            .expect("valid")
        })
        .collect();
    save(database, &events);
}

/// Returns an event of the type `OrderPlaced`.
pub(crate) fn build_event(key: &str, topic: &str, payload: (&str, String)) -> NewEvent {
    let (content_type, payload) = payload;
    NewEvent::builder(
        Key::new(key).expect("valid"),
        Topic::new(topic).expect("valid"),
        EventType::new("OrderPlaced").expect("valid"),
    )
    .payload(ContentType::new(content_type).expect("valid"), payload)
    .build()
    .expect("valid")
}

/// Appends these events in one transaction, and returns their ids.
pub(crate) fn save(database: &Path, events: &[NewEvent]) -> Vec<EventId> {
    let mut connection = Connection::open(database).expect("opened");
    connection.busy_timeout(Duration::from_secs(30)).expect("set");
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).expect("begun");
    let ids = Outbox::new().append_blocking(&tx, events).expect("appended");
    tx.commit().expect("committed");
    ids
}

/// A process that goes on; killed when dropped.
pub(crate) struct RunningProcess {
    process: RelayProcess,
    lines: mpsc::Receiver<String>,
    seen: Arc<Mutex<String>>,
}

impl RunningProcess {
    /// Starts a command and collects its lines.
    pub(crate) fn spawn(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = RelayProcess::spawn(&mut command, Log::Off).expect("started");
        let (sender, lines) = mpsc::channel();
        let out = process.child().stdout.take().expect("piped");
        let err = process.child().stderr.take().expect("piped");
        let seen = Arc::new(Mutex::new(String::new()));
        for stream in [Box::new(out) as Box<dyn Read + Send>, Box::new(err)] {
            let sender = sender.clone();
            let seen = Arc::clone(&seen);
            std::thread::spawn(move || {
                for line in BufReader::new(stream).lines().map_while(Result::ok) {
                    let mut seen = seen.lock().expect("not poisoned");
                    let _ = writeln!(seen, "{line}");
                    let _ = sender.send(line);
                }
            });
        }
        RunningProcess { process, lines, seen }
    }

    /// Waits for a line that has `part`.
    #[track_caller]
    pub(crate) fn wait_for_line(&self, part: &str) -> String {
        let until = Instant::now() + DEADLINE;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) if line.contains(part) => return line,
                Ok(_) => {}
                Err(_) => panic!("no line with {part:?}; seen:\n{}", self.output()),
            }
        }
    }

    /// Everything it said until now.
    pub(crate) fn output(&self) -> String {
        self.seen.lock().expect("not poisoned").clone()
    }

    /// Returns the most memory that it has had, in KiB, where the system reports that.
    pub(crate) fn read_peak_kib(&self) -> Option<u64> {
        self.process.read_peak_kib().ok()
    }

    #[cfg(unix)]
    pub(crate) fn send_signal(&self, signal: rustix::process::Signal) {
        self.process.send_signal(signal).expect("a signal");
    }

    /// Waits for its end.
    #[track_caller]
    pub(crate) fn wait_for_exit(mut self) -> Option<i32> {
        let code = self.process.wait_for_exit(DEADLINE).expect("ended").code();
        if code != Some(0) {
            eprintln!("{}", self.output());
        }
        code
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the process said:\n{}", self.output());
        }
    }
}

/// A plain HTTP request; the answer's status and body.
pub(crate) fn send_http(address: SocketAddr, request: &str, body: &str) -> (u16, String) {
    send_http_with(address, request, &format!("host: {address}"), body)
}

/// The same with these lines of headers in place of `host`.
pub(crate) fn send_http_with(
    address: SocketAddr,
    request: &str,
    headers: &str,
    body: &str,
) -> (u16, String) {
    let answer = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        write!(
            stream,
            "{request} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    };
    let answer = answer().expect("an answer");
    let status = answer.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body).to_owned();
    (status, body)
}

/// The socket address within an `http://…` URL of a line.
#[track_caller]
pub(crate) fn parse_address(line: &str) -> SocketAddr {
    let after = line.split("http://").nth(1).expect("a URL");
    let end = after.find(|c: char| !(c.is_ascii_alphanumeric() || ".:[]".contains(c)));
    after[..end.unwrap_or(after.len())].parse().expect("an address")
}

/// The header with which a receiver takes one request for each connection.
pub(crate) const CLOSE: &str = "connection: close\r\n";

/// What a webhook receiver got: one delivery.
#[derive(Debug, Clone)]
pub(crate) struct Delivery {
    pub(crate) id: String,
    pub(crate) path: String,
    pub(crate) body: String,
}

/// Which events a receiver refuses, and how.
#[derive(Clone)]
struct Refusal {
    part: Option<String>,
    status: u16,
    answer: Arc<[u8]>,
}

/// A webhook receiver whose answers the test controls.
pub(crate) struct Receiver {
    pub(crate) address: SocketAddr,
    accepted: Arc<Mutex<Vec<Delivery>>>,
    refuse: Arc<Mutex<Refusal>>,
}

impl Receiver {
    /// Starts a receiver. It accepts everything until a test sets a text to refuse.
    pub(crate) fn start() -> Self {
        let accepted: Arc<Mutex<Vec<Delivery>>> = Arc::default();
        let refuse = Arc::new(Mutex::new(Refusal { part: None, status: 422, answer: [].into() }));
        let got = Arc::clone(&accepted);
        let refused = Arc::clone(&refuse);
        let server = receiver::Receiver::start(move |request, connection| {
            let id = request.header("webhook-id").to_owned();
            let body = String::from_utf8(request.body).unwrap_or_default();
            let Refusal { part, status, answer } = refused.lock().expect("not poisoned").clone();
            if part.is_some_and(|part| body.contains(&part)) {
                return connection.answer(status, CLOSE, &answer);
            }
            got.lock().expect("not poisoned").push(Delivery { id, path: request.target, body });
            connection.answer(204, CLOSE, b"")
        });
        // Tests keep only the address, so it listens until their process ends.
        let address = std::mem::ManuallyDrop::new(server.expect("bound")).address();
        Self { address, accepted, refuse }
    }

    pub(crate) fn refuse_bodies_with(&self, text: Option<&str>) {
        self.refuse.lock().expect("not poisoned").part = text.map(str::to_owned);
    }

    /// Sets the status and the body of its refusals.
    pub(crate) fn set_answer(&self, status: u16, answer: impl AsRef<[u8]>) {
        let mut refusal = self.refuse.lock().expect("not poisoned");
        refusal.status = status;
        refusal.answer = answer.as_ref().into();
    }

    pub(crate) fn accepted(&self) -> Vec<Delivery> {
        self.accepted.lock().expect("not poisoned").clone()
    }
}
