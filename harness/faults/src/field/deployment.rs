//! One schedule's database, relay and receiver.
//!
//! Invariant: the relay has default settings and no more rights than the guides give it.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use postrider_app::Outbox;
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{ContentType, EventType, Key, NewEvent, Secret, Topic};
use postrider_servers::postgres::{Options, Server, Version};
use postrider_servers::wait::Wait;
use postrider_sink_webhook::verify::Verifier;
use postrider_store_sqlite::rusqlite::{Connection, TransactionBehavior};
use rand::RngExt;
use rand::rngs::StdRng;

use super::causes::{ADOPT, Cause, Step};
use super::rows::{KEYS, create_message};
use crate::answer::{AnswerPicker, CALM};
use crate::cosmos::account::{Account, CONTAINER, DATABASE};
use crate::destination::Destination;
use crate::disk::Disk;
use crate::relays::{NAMED_SLOT, Relay, build_command};
use crate::request::RELAY_HEADER;
use crate::schedule::create_rng;
use crate::sinks::webhook::Receiver;
use crate::sources::{COSMOS, POSTGRES_WAL, SQLITE, SourceKind};

/// The longest wait for anything that must happen.
pub(super) const PATIENCE: Duration = Duration::from_secs(90);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Ranges of a container, and the events of one of its batches, which holds 100 documents.
const RANGES: u32 = 4;
const BATCH_EVENTS: usize = 50;
const SQLITE_FILE: &str = "disk/app.db";
const TIMEOUTS_MS: RangeInclusive<u32> = 50..=5_000;
const SIGNING_KEY: &str = "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYX";
pub(super) const HBA: &str =
    "host all courier all scram-sha-256\nhost all,replication all all trust\n";
const PREPARE: &str = "CREATE ROLE courier LOGIN REPLICATION PASSWORD 'first';
    CREATE TABLE events (id uuid PRIMARY KEY, aggregateid text NOT NULL,
        aggregatetype text NOT NULL, type text NOT NULL, payload jsonb);
    CREATE TABLE accounts (key text PRIMARY KEY, number int NOT NULL);
    SELECT pg_reload_conf()";
/// The keys of `postgres-changes`. After a copy, the first waits for `init`; the second does not.
const CHANGES: [&str; 2] = [
    "[[source.table]]\nname = 'public.accounts'\n",
    "snapshot = 'when_needed'\n[[source.table]]\nname = 'public.accounts'\n",
];

pub(super) struct Deployment {
    /// With its admin address. First, so that it is dropped before its servers.
    relay: Option<(Relay, SocketAddr)>,
    /// The relay of another database in the same cluster.
    pub neighbour: Option<Relay>,
    pub receiver: Receiver,
    pub server: Option<Server>,
    /// The server that gets a copy.
    pub spare: Option<Server>,
    pub database: &'static str,
    /// The relay's role.
    pub role: &'static str,
    /// How often the relay has asked for `init`.
    pub inits: usize,
    account: Option<Account>,
    disk: Option<Disk>,
    pub source: SourceKind,
    outbox: &'static str,
    changes_keys: &'static str,
    /// After a copy, the relay may end.
    is_copy: bool,
    starts: usize,
    /// How much of the newest relay's log the operator has read.
    read_bytes: usize,
    pub binary: PathBuf,
    pub folder: PathBuf,
}

impl Deployment {
    /// Creates the outbox and starts the first relay.
    pub(super) fn start(
        source: SourceKind,
        cause: &Cause,
        binary: &Path,
        folder: &Path,
        rng: &mut StdRng,
    ) -> Result<Self> {
        let verifier = Verifier::new(&[Secret::new(SIGNING_KEY)])?;
        let needs_tls = cause.fault.contains(&Step::Trust { is_right: false });
        let is_older = needs_tls || cause.is_copy() && rng.random();
        let options = Options::new(if is_older { Version::V15 } else { Version::V18 });
        let options = if needs_tls { options.tls() } else { options };
        let options = options.setting("synchronous_commit = on");
        let is_postgres = ![SQLITE, COSMOS].contains(&source);
        let disk = folder.join("disk");
        fs::create_dir(&disk).context("make a folder")?;
        let mut deployment = Self {
            relay: None,
            neighbour: None,
            spare: None,
            database: "postgres",
            role: "courier",
            inits: 0,
            is_copy: cause.is_copy(),
            starts: 0,
            read_bytes: 0,
            receiver: Receiver::start(verifier, AnswerPicker::new(CALM, create_rng(0, 0, "calm")))?,
            server: is_postgres.then(|| options.launch()).transpose()?,
            account: (source == COSMOS).then(|| Account::start(RANGES, &[])).transpose()?,
            disk: cause.needs_small_disk().then(|| Disk::mount(&disk, c"size=48m")).transpose()?,
            source,
            outbox: "outbox",
            changes_keys: CHANGES[usize::from(cause.is_copy() && rng.random())],
            binary: binary.to_owned(),
            folder: folder.to_owned(),
        };
        if let Some(server) = &deployment.server {
            fs::write(server.data().join("pg_hba.conf"), HBA)?;
            deployment.run_sql(PREPARE)?;
        }
        deployment.run_init()?;
        if cause.is_adopted {
            deployment.run_sql(ADOPT)?;
            deployment.outbox = "events";
            deployment.run_init()?;
        }
        if deployment.server.is_some() {
            deployment.run_sql("SELECT postrider.grant_relay('courier')")?;
            deployment.grant_select()?;
            deployment.write_ca_file(true)?;
            deployment.write_url("first")?;
        }
        deployment.restart()?;
        Ok(deployment)
    }

    pub(super) fn apply(&mut self, step: Step, rng: &mut StdRng) -> Result<()> {
        match step {
            Step::Sql(sql) => {
                let timeout_ms: u32 = rng.random_range(TIMEOUTS_MS);
                self.run_sql(&sql.replace("$MS", &timeout_ms.to_string()))?;
            }
            Step::Password(password) => self.write_url(password)?,
            Step::Trust { is_right } => self.write_ca_file(is_right)?,
            Step::Refuse(statuses) => {
                let index: usize = rng.random_range(0..statuses.len());
                self.receiver.refuse_all(statuses[index]);
            }
            Step::Answer(answer) => {
                let account = self.account.as_ref().context("only Cosmos DB has an account")?;
                // The application only sends batches to its own container.
                for requests in [r#""path": "/leases""#, r#""operation": "changeFeed""#] {
                    let fault = format!(r#"{{{requests}, "count": 1000000, "answer": {answer}}}"#);
                    account.emulator.add_fault(&fault)?;
                }
            }
            Step::Heal => {
                self.receiver.heal()?;
                self.account.iter().try_for_each(|account| account.emulator.clear_faults())?;
            }
            Step::FillDisk => self.disk.as_ref().context("no small disk")?.fill()?,
            Step::FreeDisk => self.disk.as_ref().context("no small disk")?.free()?,
            Step::Restart => self.restart()?,
            Step::ReplaceFile => {
                let copy = self.folder.join("copy.db");
                self.run_sql(&format!("VACUUM INTO '{}'", copy.display()))?;
                let file = self.folder.join(SQLITE_FILE);
                fs::rename(copy, &file)?;
                fs::remove_file(file.with_extension("db-wal"))?;
                fs::remove_file(file.with_extension("db-shm"))?;
            }
            Step::Append | Step::Drain | Step::Copying(_) | Step::Attend => {
                bail!("this step is the timeline's");
            }
        }
        Ok(())
    }

    /// Commits the events with these numbers, and returns what must arrive.
    pub(super) fn append(&self, numbers: Range<usize>) -> Result<Vec<ReceivedMessage>> {
        let mut messages = Vec::new();
        if let Some(account) = &self.account {
            for key in 0..KEYS {
                let own: Vec<usize> = numbers.clone().filter(|n| n % KEYS == key).collect();
                for batch in own.chunks(BATCH_EVENTS) {
                    let last = (batch[0] / KEYS) as u64;
                    let count = batch.len() as u64;
                    messages.extend(account.append(&format!("key-{key}"), last, count)?);
                }
            }
            return Ok(messages);
        }
        let mut sql = "BEGIN;".to_owned();
        for number in numbers {
            let message = create_message(number);
            let ReceivedMessage { id, key, .. } = &message;
            let values = format!("'{key}', 'orders', 'Placed', '{number}'");
            sql += &match self.outbox {
                _ if self.source.profile().has_replica => format!(
                    "INSERT INTO accounts VALUES ('{key}', {number})
                    ON CONFLICT (key) DO UPDATE SET number = excluded.number;"
                ),
                "outbox" => format!("SELECT postrider.append({values}::json, id => '{id}');"),
                table => format!("INSERT INTO {table} VALUES ('{id}', {values});"),
            };
            messages.push(message);
        }
        match self.server {
            Some(_) => self.run_sql(&(sql + "COMMIT;")).context("append")?,
            None => self.append_to_sqlite(&messages)?,
        }
        Ok(messages)
    }

    /// The library prepares its statement once. That takes milliseconds, so unprepared appends
    /// would outlast the leases.
    fn append_to_sqlite(&self, messages: &[ReceivedMessage]) -> Result<()> {
        let mut connection = self.open_sqlite()?;
        let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        for message in messages {
            let ReceivedMessage { id, key, topic, event_type, content_type, payload, .. } =
                message.clone();
            let event =
                NewEvent::builder(Key::new(key)?, Topic::new(topic)?, EventType::new(event_type)?)
                    .id(id)
                    .payload(ContentType::new(content_type)?, payload)
                    .build()?;
            Outbox::new().append_blocking(&tx, &[event])?;
        }
        tx.commit().context("write to SQLite")
    }

    /// Counts the leases that the relays have lost so far, by their logs.
    pub(super) fn count_lost_leases(&self) -> Result<usize> {
        let mut count = 0;
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|destination| destination == "log") {
                count += String::from_utf8_lossy(&fs::read(path)?).matches("LeaseLost").count();
            }
        }
        Ok(count)
    }

    /// Asks `/readyz`. A relay that has ended is an error, except after a copy.
    pub(super) fn is_ready(&self) -> Result<bool> {
        let answer = match self.ask_ready() {
            Err(_) if self.is_copy => return Ok(false),
            answer => answer?,
        };
        match answer.split(' ').nth(1) {
            Some("200") => Ok(true),
            Some("503") => Ok(false),
            _ => bail!("/readyz answered {answer:?}"),
        }
    }

    fn ask_ready(&self) -> Result<String> {
        let (_, admin) = self.relay.as_ref().context("no relay was started")?;
        let mut stream = TcpStream::connect(admin).context("the relay has ended")?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let request = format!("GET /readyz HTTP/1.1\r\nhost: {admin}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).context("ask /readyz")?;
        Ok(answer)
    }

    /// Returns what the newest relay has logged since the last call, and its answer at `/readyz`.
    pub(super) fn read_news(&mut self) -> Result<String> {
        let log = fs::read(self.folder.join(format!("relay-{}.log", self.starts)))?;
        let news = &log[std::mem::replace(&mut self.read_bytes, log.len())..];
        Ok(String::from_utf8_lossy(news).into_owned() + &self.ask_ready().unwrap_or_default())
    }

    pub(super) fn has_relay(&mut self) -> Result<bool> {
        let Some((relay, _)) = &mut self.relay else { return Ok(false) };
        Ok(relay.try_wait()?.is_none())
    }

    /// Stops the relay with SIGTERM.
    pub(super) fn stop(&mut self) -> Result<()> {
        if self.is_copy && !self.has_relay()? {
            return Ok(());
        }
        let Some((mut relay, _)) = self.relay.take() else { return Ok(()) };
        relay.stop(PATIENCE)
    }

    fn restart(&mut self) -> Result<()> {
        ensure!(self.start_relay()?, "relay {} did not start", self.starts);
        Ok(())
    }

    /// Starts a relay, then stops the former one. Returns false if the new one ends instead.
    pub(super) fn start_relay(&mut self) -> Result<bool> {
        self.starts += 1;
        self.read_bytes = 0;
        let admin = postrider_servers::reserve_address()?;
        let file = self.write_config(self.starts, "file:url", &admin.to_string())?;
        let command = build_command(&self.binary, &file, "run");
        let mut relay = Relay::spawn(command, &self.folder, self.starts)?;
        let wait = Wait::new("the relay has started", PATIENCE).every(POLL_INTERVAL);
        while !relay.can_handle_signals()? {
            if relay.try_wait()?.is_some() {
                return Ok(false);
            }
            wait.pause()?;
        }
        self.stop()?;
        self.relay = Some((relay, admin));
        Ok(true)
    }

    /// Runs `init` as the superuser.
    pub(super) fn run_init(&self) -> Result<()> {
        let file = self.write_config(0, &self.format_owner_url().unwrap_or_default(), "off")?;
        let output = build_command(&self.binary, &file, "init").output()?;
        ensure!(output.status.success(), "init: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    pub(super) fn get_server(&self) -> Result<&Server> {
        self.server.as_ref().context("only PostgreSQL has a server")
    }

    pub(super) fn format_owner_url(&self) -> Result<String> {
        Ok(self.get_server()?.url("postgres", self.database))
    }

    /// Lets the relay read the application's table. That right is not Postrider's to repair.
    pub(super) fn grant_select(&self) -> Result<()> {
        self.run_sql("GRANT SELECT ON accounts TO courier")
    }

    pub(super) fn run_sql(&self, sql: &str) -> Result<()> {
        if let Some(server) = &self.server {
            server.psql(self.database, sql)?;
            return Ok(());
        }
        self.open_sqlite()?.execute_batch(sql).context("write to SQLite")
    }

    fn open_sqlite(&self) -> Result<Connection> {
        let connection = Connection::open(self.folder.join(SQLITE_FILE))?;
        connection.busy_timeout(PATIENCE)?;
        Ok(connection)
    }

    /// Returns `[admin]` and `[source]`. Only PostgreSQL uses `url`.
    pub(super) fn format_source(&self, url: &str, admin: &str) -> String {
        let keys = match (&self.server, &self.account) {
            (Some(_), _) => format!("url = '{url}'\noutbox = '{}'", self.outbox),
            (_, Some(account)) => format!(
                "url = '{}'\ndatabase = '{DATABASE}'\ncontainer = '{CONTAINER}'",
                account.emulator.connection_string()
            ),
            _ => format!("url = '{SQLITE_FILE}'"),
        };
        let more = if self.source.profile().has_replica {
            self.changes_keys
        } else if self.source == POSTGRES_WAL && !self.is_copy {
            NAMED_SLOT
        } else {
            ""
        };
        format!("[admin]\nlisten = '{admin}'\n[source]\nkind = '{}'\n{keys}\n{more}", self.source)
    }

    pub(super) fn format_sink(&self, keys: &str) -> String {
        let from = if self.source.profile().has_replica { "" } else { "from = 'oldest'" };
        format!("[[sink]]\nname = 'out'\n{from}\n{keys}\n")
    }

    fn write_config(&self, number: usize, url: &str, admin: &str) -> Result<PathBuf> {
        let sink = self.format_sink(&format!(
            "kind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\n\
             signing_keys = ['{SIGNING_KEY}']\nheaders = {{ {RELAY_HEADER} = '{number}' }}",
            self.receiver.address()
        ));
        let file = self.folder.join(format!("relay-{number}.toml"));
        fs::write(&file, self.format_source(url, admin) + &sink)?;
        Ok(file)
    }

    pub(super) fn write_url(&self, password: &str) -> Result<()> {
        let server = self.get_server()?;
        let Self { role, database, .. } = self;
        let mut url =
            format!("postgres://{role}:{password}@127.0.0.1:{}/{database}", server.port());
        if server.certificate_authority().is_some() {
            url = format!("{url}?sslrootcert={}", self.folder.join("ca.pem").display());
        }
        fs::write(self.folder.join("url"), url).context("write the URL")
    }

    /// Does nothing for a server without TLS.
    fn write_ca_file(&self, is_right: bool) -> Result<()> {
        let server = self.server.as_ref().context("SQLite has no certificate")?;
        let Some(authority) = server.certificate_authority() else { return Ok(()) };
        let file = if is_right { authority } else { server.data().join("server.crt") };
        fs::write(self.folder.join("ca.pem"), fs::read(file)?).context("write ca_file")
    }
}
