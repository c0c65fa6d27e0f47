//! A MySQL or MariaDB server, the proxies in front of it, and the copy that may replace it.
//!
//! Invariant: faults run on threads, so that take-overs are seen meanwhile. Relays and writers have
//! accounts of their own, with no more rights than `postrider_grant` gives.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postrider_servers::mysql::{Database, Options, Server, Version};
use postrider_servers::wait::Wait;
use postrider_store_mysql::mysql_async::{Conn, Opts, OptsBuilder};

use crate::cluster::join_job;
use crate::proxies::Proxies;
use crate::schedule::{Fault, Schedule, ShutdownMode, Side, WireFault, mysql};

/// Longest that something is tried again while the server is away.
const PATIENCE: Duration = Duration::from_secs(60);
const TRY_EVERY: Duration = Duration::from_millis(100);

/// Connects over TCP. By default the driver would go round a proxy, to the server's socket.
pub(crate) async fn connect(url: &str) -> Result<Conn> {
    let options = OptsBuilder::from_opts(Opts::from_url(url)?).prefer_socket(false);
    Conn::new(options).await.context("connect")
}

pub(crate) struct MySqlCluster {
    pub proxies: Proxies,
    pub server: Arc<Server>,
    spare: Option<Arc<Server>>,
    is_dumped: bool,
    copying: Option<JoinHandle<Result<()>>>,
    jobs: Vec<JoinHandle<Result<()>>>,
    /// On the first server. Its copy has the same name.
    database: Arc<Database>,
}

impl MySqlCluster {
    pub(crate) fn start(schedule: &Schedule, version: Version) -> Result<Self> {
        // The performance schema takes most of a start's time.
        let options = Options::new(version).setting("performance_schema=OFF");
        let server = Arc::new(options.clone().launch()?);
        let is_dumped = schedule.index % mysql::THEMES == mysql::DUMP;
        let has_copy = schedule.steps.iter().any(|it| matches!(it.fault, Fault::Replace { .. }));
        let launch = || if is_dumped { options.launch() } else { server.launch_replica() };
        Ok(Self {
            spare: has_copy.then(launch).transpose()?.map(Arc::new),
            proxies: Proxies::start(server.address(), schedule.relays)?,
            database: Arc::new(server.create_database()?),
            server,
            is_dumped,
            copying: None,
            jobs: Vec::new(),
        })
    }

    /// Runs `script`, creates the accounts, and waits until a replica has all that.
    pub(crate) fn prepare(&self, script: &str) -> Result<()> {
        self.database.sql(&format!("{script}\n{}", self.format_accounts()))?;
        match &self.spare {
            Some(replica) if !self.is_dumped => Ok(replica.catch_up(&self.server)?),
            _ => Ok(()),
        }
    }

    fn format_accounts(&self) -> String {
        let create = |role: &str, user: &str| {
            format!("CREATE USER {user}; CALL postrider_grant('{role}', '{user}', '%');\n")
        };
        let slots = 0..self.proxies.relays.len();
        String::from_iter(slots.map(|slot| create("relay", &format!("fault_relay{slot}"))))
            + &create("writer", "fault_writer")
            + "GRANT INSERT ON fault_truth TO fault_writer;"
    }

    pub(crate) fn name(&self) -> &str {
        self.database.name()
    }

    /// The URL without a proxy, for the harness.
    pub(crate) fn direct_url(&self) -> String {
        self.server.url(self.name())
    }

    pub(crate) fn relay_url(&self, slot: usize) -> String {
        let port = self.proxies.relays[slot].port();
        format!("mysql://fault_relay{slot}@127.0.0.1:{port}/{}", self.name())
    }

    pub(crate) fn writer_url(&self) -> String {
        format!("mysql://fault_writer@127.0.0.1:{}/{}", self.proxies.writers.port(), self.name())
    }

    /// Runs `job` with the server and the database's name. [`Self::heal`] waits for it.
    pub(crate) fn spawn(&mut self, job: impl FnOnce(&Server, &str) -> Result<()> + Send + 'static) {
        let server = Arc::clone(&self.server);
        let name = self.name().to_owned();
        self.jobs.push(std::thread::spawn(move || job(&server, &name)));
    }

    pub(crate) fn restart(&mut self, how: ShutdownMode, down: Duration) {
        self.spawn(move |server, _| {
            if how == ShutdownMode::Fast { server.stop() } else { server.kill() }?;
            std::thread::sleep(down);
            Ok(server.start()?)
        });
    }

    pub(crate) fn terminate(&mut self, whose: Side) {
        self.spawn(move |server, _| retry(|| kill_sessions(server, whose)).map(drop));
    }

    pub(crate) fn read_only(&mut self, length: Duration) {
        let seconds = length.as_secs_f64();
        let script =
            format!("SET GLOBAL read_only = ON; DO SLEEP({seconds}); SET GLOBAL read_only = OFF");
        self.spawn(move |server, name| Ok(server.sql(name, &script).map(drop)?));
    }

    /// Promotes the replica, or loads a dump into the spare server. The primary goes on meanwhile.
    pub(crate) fn begin_copy(&mut self) -> Result<()> {
        let spare = self.spare.clone().context("this schedule has no second server")?;
        let dumped = self.is_dumped.then(|| Arc::clone(&self.database));
        let accounts = self.format_accounts();
        self.copying = Some(std::thread::spawn(move || {
            let Some(database) = dumped else { return Ok(spare.promote()?) };
            let dump = String::from_utf8(database.dump(&["--hex-blob", "--databases"])?)?;
            Ok(spare.sql("mysql", &(dump + &accounts)).map(drop)?)
        }));
        Ok(())
    }

    pub(crate) fn is_copy_ready(&self) -> bool {
        self.copying.as_ref().is_some_and(JoinHandle::is_finished)
    }

    pub(crate) fn take_copy(&mut self) -> Result<Arc<Server>> {
        join_job(self.copying.take().context("a copy was begun")?)?;
        self.spare.take().context("this schedule has no second server")
    }

    /// Puts `copy` in place. Returns the former server, to which nobody writes any more.
    pub(crate) fn replace(&mut self, copy: Arc<Server>) -> Result<Arc<Server>> {
        self.proxies.switch_upstream(copy.address());
        let old = std::mem::replace(&mut self.server, copy);
        retry(|| {
            ensure!(kill_sessions(&old, Side::All)? == 0, "sessions of the replaced server go on");
            Ok(())
        })?;
        Ok(old)
    }

    /// Waits for the faults that were begun, and ends those of the proxies.
    pub(crate) fn heal(&mut self) -> Result<()> {
        self.proxies.restore(Side::All, WireFault::Close);
        self.jobs.drain(..).try_for_each(join_job)
    }
}

/// Tries until it succeeds, for as long as a server may be away.
pub(crate) fn retry<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    Wait::new("the server answers", PATIENCE).every(TRY_EVERY).retry(attempt)
}

/// Returns how many there were.
fn kill_sessions(server: &Server, whose: Side) -> Result<usize> {
    let is_chosen = |user: &str| match whose {
        Side::Relay(slot) => user == format!("fault_relay{slot}"),
        Side::Relays => user.starts_with("fault_relay"),
        Side::Writers => user == "fault_writer",
        Side::All => user.starts_with("fault_"),
    };
    let chosen = server.list_sessions()?.into_iter().filter(|one| is_chosen(&one.user));
    let kills = String::from_iter(chosen.map(|one| format!("KILL {};\n", one.id)));
    server.sql("mysql", &kills)?;
    Ok(kills.lines().count())
}
