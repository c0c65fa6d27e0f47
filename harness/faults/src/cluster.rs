//! A schedule's PostgreSQL server, and the proxies in front of it.
//!
//! Invariant: relays and writers come in through a proxy of theirs, whatever stands behind it now;
//! what takes long is done by threads, which healing waits for.

mod address;
pub mod monitor;
mod slot;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::pgbouncer::PgBouncer;
use postrider_servers::postgres::{Options, Server, Shutdown, Version};
use postrider_servers::proxy::Proxy;
use postrider_servers::wait::Wait;

use crate::disk::Disk;
use crate::proxies::Proxies;
use crate::schedule::{PostgresPlan, Schedule, ShutdownMode, Side, WireFault};
pub(crate) use address::SLOT;
use address::USER;
pub use address::{DATABASE, direct_url};
use monitor::SlotMonitor;

/// Names of sessions begin with it, save for the harness's own.
pub const SESSIONS: &str = "fault-";
/// Longest that SQL is tried again while a server is away.
const PATIENCE: Duration = Duration::from_secs(20);
const TRY_EVERY: Duration = Duration::from_millis(50);
/// A deadlock is found soon; a client that vanished in a transaction is given up within a schedule.
const SETTINGS: [&str; 2] =
    ["deadlock_timeout = 100ms", "idle_in_transaction_session_timeout = 6s"];
/// A reader of the log that vanished is given up within a schedule.
const WAL_SETTINGS: [&str; 1] = ["wal_sender_timeout = 4s"];
/// An idle server takes about 80 MB of it.
const SMALL_DISK: &std::ffi::CStr = c"size=200m";
/// Room for all sessions of a schedule, and a fresh try a second after the server was away.
const POOLER_SETTINGS: [&str; 2] = ["default_pool_size = 30", "server_login_retry = 1"];

/// Servers that are copied rather than made again for each schedule.
#[derive(Default)]
pub struct Templates {
    /// By version, durability, and whether the log is read.
    made: Mutex<HashMap<(u32, bool, bool), Arc<Server>>>,
}

impl Templates {
    /// A running server as planned, with an empty database.
    fn copy(&self, plan: PostgresPlan) -> Result<Server> {
        let template = {
            let mut made = self.made.lock().unwrap_or_else(PoisonError::into_inner);
            let which = (plan.version, plan.durable, plan.wal);
            match made.get(&which) {
                Some(template) => Arc::clone(template),
                None => {
                    let template = Arc::new(create_template(plan)?);
                    made.insert(which, Arc::clone(&template));
                    template
                }
            }
        };
        template.start_from_file_copy().context("copy a server")
    }
}

fn create_template(plan: PostgresPlan) -> Result<Server> {
    let version = if plan.version == 15 { Version::V15 } else { Version::V18 };
    let mut options = Options::new(version);
    let of_log = if plan.wal { &WAL_SETTINGS[..] } else { &[] };
    for setting in SETTINGS.iter().chain(of_log) {
        options = options.setting(*setting);
    }
    if plan.durable {
        options = options.durable();
    }
    let server = options.launch().context("start a server")?;
    server.psql("postgres", &format!("create database {DATABASE}")).context("make a database")?;
    server.stop(Shutdown::Fast).context("stop a server")?;
    Ok(server)
}

/// Moves a server's data to a disk of its own that can be filled.
fn move_to_small_disk(server: &Server) -> Result<Disk> {
    server.stop(Shutdown::Fast).context("stop a server")?;
    let data = server.data();
    let before = data.with_file_name("data-before");
    std::fs::rename(&data, &before).context("move the data")?;
    std::fs::create_dir(&data).context("make the disk's folder")?;
    let disk = Disk::mount(&data, SMALL_DISK)?;
    let moved = Command::new("cp").arg("-a").arg(before.join(".")).arg(&data).status();
    anyhow::ensure!(moved.context("start cp")?.success(), "the data could not be moved");
    std::fs::remove_dir_all(before).context("remove the data's old place")?;
    server.start().context("start the server on the small disk")?;
    Ok(disk)
}

type Job = JoinHandle<Result<()>>;

/// A server and its proxies.
pub struct Cluster {
    // Dropped first: fields drop in this order.
    monitor: Option<SlotMonitor>,
    server: Arc<Server>,
    _bouncer: Option<PgBouncer>,
    pub(crate) proxies: Proxies,
    restart: Option<Job>,
    jobs: Vec<Job>,
    copy: Option<JoinHandle<Result<Server>>>,
    /// It must go before the server's folder does.
    disk: Option<Disk>,
}

fn address(server: &Server) -> SocketAddr {
    ([127, 0, 0, 1], server.port()).into()
}

impl Cluster {
    /// Starts what the schedule needs.
    ///
    /// # Errors
    /// When a program is missing or does not start.
    pub fn start(schedule: &Schedule, templates: &Templates) -> Result<Self> {
        let plan = schedule.postgres.context("a schedule on PostgreSQL plans its server")?;
        let server = templates.copy(plan)?;
        let disk = plan.small_disk.then(|| move_to_small_disk(&server)).transpose()?;
        let bouncer = if plan.pooler {
            Some(
                PgBouncer::start(&server.url(USER, DATABASE), &POOLER_SETTINGS)
                    .context("start PgBouncer")?,
            )
        } else {
            None
        };
        let port = bouncer.as_ref().map_or(server.port(), PgBouncer::port);
        let upstream: SocketAddr = ([127, 0, 0, 1], port).into();
        Ok(Self {
            monitor: None,
            proxies: Proxies::start(upstream, schedule.relays)?,
            server: Arc::new(server),
            _bouncer: bouncer,
            restart: None,
            jobs: Vec::new(),
            copy: None,
            disk,
        })
    }

    /// The address that nothing stands in front of, for the harness.
    pub fn direct_url(&self) -> String {
        direct_url(&self.server)
    }

    /// The address of each relay's way.
    pub fn relay_urls(&self) -> Vec<String> {
        let slots = self.proxies.relays.iter().enumerate();
        slots.map(|(slot, proxy)| format_url(proxy, &format_session_name(slot))).collect()
    }

    /// The address of the writers' way.
    pub fn writer_url(&self) -> String {
        format_url(&self.proxies.writers, &format!("{SESSIONS}writer"))
    }

    /// The server that is in place now.
    pub fn server(&self) -> Arc<Server> {
        Arc::clone(&self.server)
    }

    /// Ends the server and starts it again; says whether it does, for it may be at that already.
    pub fn restart(&mut self, how: ShutdownMode, down: Duration) -> bool {
        if self.restart.as_ref().is_some_and(|job| !job.is_finished()) {
            return false;
        }
        let server = self.server();
        self.jobs.extend(self.restart.take());
        self.restart = Some(std::thread::spawn(move || {
            match how {
                ShutdownMode::Fast => server.stop(Shutdown::Fast),
                ShutdownMode::Immediate => server.stop(Shutdown::Immediate),
                ShutdownMode::Kill => server.kill(),
            }
            .context("end the server")?;
            std::thread::sleep(down);
            server.start().context("start the server again")
        }));
        true
    }

    /// Runs SQL, again and again while the server can't.
    fn spawn_sql_with_retry(&mut self, sql: Vec<(String, Duration)>) {
        let server = self.server();
        self.jobs.push(std::thread::spawn(move || {
            for (sql, pause) in sql {
                run_sql_with_retry(&server, &sql)?;
                std::thread::sleep(pause);
            }
            Ok(())
        }));
    }

    /// Ends sessions.
    pub fn terminate(&mut self, whose: Side) {
        let name = match whose {
            Side::Relay(slot) => format_session_name(slot),
            Side::Relays => format!("{SESSIONS}relay-%"),
            Side::Writers => format!("{SESSIONS}writer"),
            Side::All => format!("{SESSIONS}%"),
        };
        self.spawn_sql_with_retry(vec![(terminate_sql(&name), Duration::ZERO)]);
    }

    /// Lets the server take no writes for a while.
    pub fn read_only(&mut self, length: Duration) {
        let set = |value: &str| format!("alter system set default_transaction_read_only = {value}");
        let reload = || "select pg_reload_conf()".to_owned();
        let steps = [(set("on"), Duration::ZERO), (reload(), length)];
        let back = [(set("off"), Duration::ZERO), (reload(), Duration::ZERO)];
        self.spawn_sql_with_retry(steps.into_iter().chain(back).collect());
    }

    /// Fills the server's disk to the last byte.
    ///
    /// # Errors
    /// When it has none of its own.
    pub fn fill_disk(&self) -> Result<()> {
        let disk = self.disk.as_ref().context("this schedule's server has no small disk")?;
        disk.fill()
    }

    /// Makes room again, and lets whoever minds servers look after this one.
    ///
    /// # Errors
    /// When the disk was not filled.
    pub fn free_disk(&mut self) -> Result<()> {
        let disk = self.disk.as_ref().context("this schedule's server has no small disk")?;
        disk.free()?;
        let server = self.server();
        self.jobs.push(std::thread::spawn(move || {
            // It may still be about to end, or to recover.
            let answer = begin_wait("the server answers")
                .retry(|| server.start().and_then(|()| server.psql(DATABASE, "select 1")));
            answer.map(drop).context("start the server that had no room")
        }));
        Ok(())
    }

    /// Doubles the partitions.
    pub fn raise_partitions(&mut self) {
        // A read-only server refuses it unless the session overrides that.
        let sql = "set default_transaction_read_only = off; select postrider.outbox_raise(
            (select 2 * max(partitions) from postrider.generation))";
        self.spawn_sql_with_retry(vec![(sql.to_owned(), Duration::ZERO)]);
    }

    /// Begins to make a copy that is promoted once it stands.
    pub fn begin_copy(&mut self) {
        let server = self.server();
        self.copy = Some(std::thread::spawn(move || {
            let copy = server.start_standby().context("copy the server")?;
            copy.promote().context("promote the copy")?;
            Ok(copy)
        }));
    }

    /// Returns whether the copy is promoted.
    pub fn is_copy_promoted(&self) -> bool {
        self.copy.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// The promoted copy.
    ///
    /// # Errors
    /// When it could not be made.
    pub fn take_copy(&mut self) -> Result<Server> {
        join_job(self.copy.take().context("a copy was begun")?)
    }

    /// Puts another server in place, and returns the one that stood there, which nobody reaches any
    /// more.
    ///
    /// # Errors
    /// When its sessions do not end.
    pub fn replace(&mut self, copy: Server) -> Result<Arc<Server>> {
        let old = std::mem::replace(&mut self.server, Arc::new(copy));
        if let Some(monitor) = &self.monitor {
            monitor.switch_server(self.server());
        }
        self.proxies.switch_upstream(address(&self.server));
        let sessions = format!("{SESSIONS}%");
        begin_wait("the replaced server has no sessions").until(|| {
            let ended =
                old.psql(DATABASE, &terminate_sql(&sessions)).context("end the sessions")?;
            anyhow::Ok(ended == "0")
        })?;
        Ok(old)
    }

    /// Waits for what was begun, and puts every way right.
    ///
    /// # Errors
    /// What a thread met.
    pub fn heal(&mut self) -> Result<()> {
        for job in self.restart.take().into_iter().chain(self.jobs.drain(..)) {
            join_job(job)?;
        }
        self.proxies.restore(Side::All, WireFault::Close);
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.monitor = None;
        for job in self.restart.take().into_iter().chain(self.jobs.drain(..)) {
            // Healing would have reported its errors.
            let _ = join_job(job);
        }
        let _ = self.copy.take().map(join_job);
        if let Some(_disk) = self.disk.take() {
            let _ = self.server.stop(Shutdown::Immediate);
        }
    }
}

/// Runs SQL, again and again while the server can't, and returns the rows.
fn run_sql_with_retry(server: &Server, sql: &str) -> Result<String> {
    let rows = begin_wait("the SQL runs").retry(|| server.psql(DATABASE, sql));
    rows.with_context(|| format!("run {sql:?}"))
}

fn begin_wait(what: &str) -> Wait<'_> {
    Wait::new(what, PATIENCE).every(TRY_EVERY)
}

pub(crate) fn join_job<T>(job: JoinHandle<Result<T>>) -> Result<T> {
    job.join().map_err(|_| anyhow::anyhow!("a thread that disturbs the server panicked"))?
}

/// Ends sessions by their name and says how many there were.
fn terminate_sql(name: &str) -> String {
    format!(
        "select count(pg_terminate_backend(pid)) from pg_stat_activity \
         where application_name like '{name}'"
    )
}

fn format_session_name(slot: usize) -> String {
    format!("{SESSIONS}relay-{slot}")
}

fn format_url(proxy: &Proxy, name: &str) -> String {
    let port = proxy.port();
    format!(
        "postgres://{USER}@127.0.0.1:{port}/{DATABASE}?application_name={name}&connect_timeout=2"
    )
}
