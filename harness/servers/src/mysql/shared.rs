//! The servers that ordinary tests share.
//!
//! Invariant: without a server there is an error, never a skipped test.

use std::sync::{Mutex, PoisonError};

use super::database::{Database, Endpoint, HOME};
use super::options::Options;
use super::server::Server;
use super::version::Version;
use crate::error::{Error, Result};

/// Servers of this process. When it ends, their keepers end them.
static OWN: Mutex<Vec<Server>> = Mutex::new(Vec::new());

/// Makes a fresh database on the server that [`Version::shared_variable`] names, or else on one
/// that this process starts and keeps.
///
/// # Errors
///
/// If there is no server and none can be started.
pub fn shared(version: Version) -> Result<Database> {
    let version = version.or_stand_in();
    let variable = version.shared_variable();
    if let Ok(url) = std::env::var(variable) {
        let parse = || url.strip_prefix("mysql://root@")?.split('/').next()?.parse().ok();
        let refuse = || Error::failed(variable, "expected mysql://root@IP:PORT/mysql");
        return Database::create(Endpoint { version, address: parse().ok_or_else(refuse)? });
    }
    let mut own = OWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(server) = own.iter().find(|server| server.version() == version) {
        return server.create_database();
    }
    let server = Options::new(version).launch()?;
    let database = server.create_database();
    own.push(server);
    database
}

/// Servers for a whole test run. They end with this value.
pub struct SharedServers(Vec<(Version, Server)>);

impl SharedServers {
    /// Starts each of these versions that the environment does not name already.
    ///
    /// # Errors
    ///
    /// If one can't be started.
    pub fn start(versions: &[Version]) -> Result<Self> {
        let wanted = versions.iter().filter(|it| std::env::var_os(it.shared_variable()).is_none());
        let started = wanted.map(|version| Ok((*version, Options::new(*version).launch()?)));
        started.collect::<Result<_>>().map(Self)
    }

    /// What a test process needs in its environment to find them.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let servers = self.0.iter();
        servers.map(|(version, server)| (version.shared_variable(), server.url(HOME))).collect()
    }
}
