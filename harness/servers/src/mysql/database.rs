//! A fresh database for one test, asked through the server's own client programs.
//!
//! Invariant: no two values have the same name, whatever process made them.

use std::io::Write;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use super::session::Session;
use super::version::Version;
use crate::error::{Error, IoContext, Result};
use crate::programs;

/// The database that every server has.
pub(super) const HOME: &str = "mysql";

/// A server whose user `root` has no password.
#[derive(Clone, Copy)]
pub(super) struct Endpoint {
    pub version: Version,
    pub address: SocketAddr,
}

impl Endpoint {
    pub(super) fn url(self, database: &str) -> String {
        format!("mysql://root@{}/{database}", self.address)
    }

    pub(super) fn sql(self, database: &str, script: impl AsRef<[u8]>) -> Result<String> {
        let flags = ["--batch", "--raw", "--skip-column-names", "--comments", database];
        let rows = self.run_client("mysql", &flags, script.as_ref())?;
        Ok(String::from_utf8_lossy(&rows).trim_end_matches('\n').replace('\t', "|"))
    }

    pub(super) fn list_sessions(self) -> Result<Vec<Session>> {
        let flags = ["--batch", "--skip-column-names"];
        let rows = self.run_client("mysql", &flags, b"SHOW PROCESSLIST")?;
        Ok(String::from_utf8_lossy(&rows).lines().filter_map(Session::parse).collect())
    }

    fn run_client(self, name: &str, flags: &[&str], input: &[u8]) -> Result<Vec<u8>> {
        let mut command = Command::new(self.version.find_program(name)?);
        command.args(["--no-defaults", "--user=root", "--default-character-set=utf8mb4"]);
        command.arg(format!("--host={}", self.address.ip()));
        command.arg(format!("--port={}", self.address.port())).args(flags);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().during(|| format!("start {name}"))?;
        let pipe = child.stdin.take();
        let ran = std::thread::scope(|scope| {
            // A client that stops reading has failed, and says why.
            scope.spawn(move || pipe.map(|mut pipe| pipe.write_all(input)));
            child.wait_with_output().during(|| format!("wait for {name}"))
        })?;
        if !ran.status.success() {
            return Err(Error::failed(name, String::from_utf8_lossy(&ran.stderr).trim()));
        }
        Ok(ran.stdout)
    }
}

/// A fresh, empty database. It is dropped with this value, open sessions or not.
pub struct Database {
    server: Endpoint,
    name: String,
}

impl Database {
    pub(super) fn create(server: Endpoint) -> Result<Self> {
        let name = format!("test_{:016x}", programs::random());
        server.sql(HOME, format!("CREATE DATABASE {name}"))?;
        Ok(Self { server, name })
    }

    /// Its URL, as `root`.
    pub fn url(&self) -> String {
        self.server.url(&self.name)
    }

    /// Its URL for a user that the test made. Users belong to the server, so their names should
    /// begin with the database's.
    pub fn url_as(&self, user: &str, password: Option<&str>) -> String {
        let password = password.map(|password| format!(":{password}")).unwrap_or_default();
        format!("mysql://{user}{password}@{}/{}", self.address(), self.name)
    }

    /// Its name: 21 lower-case letters, digits and `_`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The server's version.
    pub fn version(&self) -> Version {
        self.server.version
    }

    /// Where the server listens.
    pub fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Runs a script as `root` and returns the rows, one a line, columns separated by `|`.
    ///
    /// # Errors
    ///
    /// If a statement fails.
    pub fn sql(&self, script: &str) -> Result<String> {
        self.server.sql(&self.name, script)
    }

    /// Returns the sessions of clients that use it.
    ///
    /// # Errors
    ///
    /// If the server is down.
    pub fn list_sessions(&self) -> Result<Vec<Session>> {
        let mut sessions = self.server.list_sessions()?;
        sessions.retain(|one| one.database == self.name && one.user != "system user");
        Ok(sessions)
    }

    /// Returns its tables and routines as `mysqldump` writes them, with further `flags`.
    ///
    /// # Errors
    ///
    /// If the program fails.
    pub fn dump(&self, flags: &[&str]) -> Result<Vec<u8>> {
        let mut all = vec!["--single-transaction", "--routines"];
        // A server refuses a dump that names transactions which it has executed.
        all.extend((!self.version().is_mariadb()).then_some("--set-gtid-purged=OFF"));
        all.extend(flags);
        all.push(&self.name);
        self.server.run_client("mysqldump", &all, &[])
    }

    /// Loads a dump of this or another database.
    ///
    /// # Errors
    ///
    /// If a statement fails.
    pub fn restore(&self, dump: &[u8]) -> Result<()> {
        self.server.sql(&self.name, dump).map(drop)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let name = &self.name;
        // The server may be stopped or gone, and then so is the database.
        let Ok(sessions) = self.list_sessions() else { return };
        let kills = String::from_iter(sessions.iter().map(|one| format!("KILL {};\n", one.id)));
        let script = format!("{kills}SET lock_wait_timeout = 5;\nDROP DATABASE {name};");
        // `--force` goes on after a session that has ended by itself.
        let _ = self.server.run_client("mysql", &["--force"], script.as_bytes());
    }
}
