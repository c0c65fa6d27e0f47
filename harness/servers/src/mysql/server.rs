//! A private server: its start, its end, and its next start on the same port.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::database::{Database, Endpoint};
use super::options::Options;
use super::session::Session;
use super::template;
use super::version::Version;
use crate::error::Result;
use crate::folder::Medium;
use crate::platform::Signal;
use crate::process::Process;
use crate::{certificate, ports, programs};

/// A start takes two processor seconds, which a busy machine gives slowly.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);

/// A server of a test's own. It ends with this value.
pub struct Server {
    pub(super) options: Options,
    pub(super) port: AtomicU16,
    pub(super) is_replica: AtomicBool,
    id: u64,
    process: Mutex<Process>,
}

impl Options {
    /// Starts the server, and waits until it takes connections.
    ///
    /// # Errors
    ///
    /// If it is not installed or does not start; the text has its log.
    pub fn launch(self) -> Result<Server> {
        let medium = if self.is_durable { Medium::Disk } else { Medium::Memory };
        let process = Process::create("mysql", medium)?;
        template::create_data(self.version, process.folder())?;
        if self.has_tls {
            let data = process.folder().join("data");
            certificate::make(&data, &data.join("ca.crt"))?;
        }
        let server = Server {
            options: self,
            port: ports::reserve_port()?.into(),
            is_replica: false.into(),
            id: 1 + programs::random() % u64::from(u32::MAX),
            process: Mutex::new(process),
        };
        server.start()?;
        Ok(server)
    }
}

impl Server {
    fn lock_process(&self) -> MutexGuard<'_, Process> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        Endpoint { version: self.version(), address: self.address() }
    }

    /// Its version.
    pub fn version(&self) -> Version {
        self.options.version
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port.load(Ordering::SeqCst)).into()
    }

    /// The URL of a database, as `root`.
    pub fn url(&self, database: &str) -> String {
        self.endpoint().url(database)
    }

    /// The file of the authority that signed its certificate, with [`Options::tls`].
    pub fn authority(&self) -> PathBuf {
        self.lock_process().folder().join("data/ca.crt")
    }

    /// What it has logged since its last start.
    pub fn log(&self) -> String {
        self.lock_process().log()
    }

    /// Makes a fresh database.
    ///
    /// # Errors
    ///
    /// If the server is down.
    pub fn create_database(&self) -> Result<Database> {
        Database::create(self.endpoint())
    }

    /// Runs a script in a database, as [`Database::sql`] does.
    ///
    /// # Errors
    ///
    /// If a statement fails.
    pub fn sql(&self, database: &str, script: &str) -> Result<String> {
        self.endpoint().sql(database, script)
    }

    /// Returns all its sessions.
    ///
    /// # Errors
    ///
    /// If the server is down.
    pub fn list_sessions(&self) -> Result<Vec<Session>> {
        self.endpoint().list_sessions()
    }

    /// Starts it unless it runs, and waits until it takes connections.
    ///
    /// # Errors
    ///
    /// If it does not start; the text has its log.
    pub fn start(&self) -> Result<()> {
        let mut process = self.lock_process();
        if process.is_running() {
            return Ok(());
        }
        let program = self.version().find_program("mysqld")?;
        let mut command = template::build_command(&program, process.folder());
        command.arg(format!("--port={}", self.address().port()));
        command.arg(format!("--server-id={}", self.id)).args(self.options.list_flags());
        if self.is_replica.load(Ordering::SeqCst) {
            command.arg(format!("--{}=ON", self.read_only_setting()));
        }
        process.spawn(&mut command)?;
        process.wait_until_ready(PATIENCE, "ready for connections", self.address())
    }

    /// MariaDB has no setting that also keeps `root` from writing.
    pub(super) fn read_only_setting(&self) -> &'static str {
        if self.version().is_mariadb() { "read_only" } else { "super_read_only" }
    }

    /// Shuts it down in order.
    ///
    /// # Errors
    ///
    /// The system's.
    pub fn stop(&self) -> Result<()> {
        self.lock_process().end(Signal::TERM)
    }

    /// Kills it. Its next start recovers from its logs.
    ///
    /// # Errors
    ///
    /// The system's.
    pub fn kill(&self) -> Result<()> {
        self.lock_process().end(Signal::KILL)
    }
}
