//! The hosts of one address, tried in turn.
//!
//! What lives here: the order of attempts, their time limit, and one error for all hosts. What does
//! not: making a connection, which the caller does.
//! Invariant: the error for all hosts is `Transient` if the error of any host is.

use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result};
use postrider_transport::{Reloading, TlsConfig};
use tokio_postgres::Config;

use crate::address::{Address, Place};
use crate::login::{Login, LoginConfig};
use crate::tls::TlsMode;

/// The time to connect to one host for [`Hosts::from_url`], unless the URL sets it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// One server to connect to.
pub struct Host {
    /// Where it is. To log in, use [`load_config`](Self::load_config).
    pub place: Place,
    pub(crate) login: Reloading<Login>,
}

impl Host {
    /// Returns the driver's settings with the current user and password.
    pub fn load_config(&self) -> Config {
        self.login.get().place.config.clone()
    }
}

/// The servers of one address, in the order in which they are tried.
pub struct Hosts {
    hosts: Vec<Host>,
    writable: bool,
    connect_timeout: Duration,
}

impl Hosts {
    /// Reads the certificate files of `address`. Its own `connect_timeout` overrides the one given.
    ///
    /// # Errors
    /// `Permanent` if a certificate or key cannot be used.
    pub fn new(address: Address, connect_timeout: Duration) -> Result<Self> {
        let to_host = |(index, place): (usize, Place)| {
            let config =
                LoginConfig { url: address.url.clone(), files: address.files.clone(), index };
            Ok(Host { login: Reloading::new(config, &address.files)?, place })
        };
        Ok(Self {
            hosts: address.places.into_iter().enumerate().map(to_host).collect::<Result<_>>()?,
            writable: address.writable,
            connect_timeout: address.connect_timeout.unwrap_or(connect_timeout),
        })
    }

    /// Returns the hosts of a URL, with default TLS settings and 10 seconds to connect to each.
    ///
    /// # Errors
    /// As [`Address::parse`] and [`Self::new`].
    pub fn from_url(url: &str) -> Result<Self> {
        Self::new(Address::parse(url, &TlsConfig::default())?, CONNECT_TIMEOUT)
    }

    /// Returns whether the address asks for a server that accepts writes.
    pub fn needs_writable(&self) -> bool {
        self.writable
    }

    /// Refuses a read-only server, unless the address allows one.
    ///
    /// # Errors
    /// `Transient`, because a failover may promote the server.
    pub fn check_writable(&self, host: &Host, is_writable: bool) -> Result<()> {
        if is_writable || !self.writable {
            return Ok(());
        }
        Err(Error::transient(format!(
            "connect to {}: the server is read-only (a standby); wait for the fail-over, or name \
             the primary",
            host.place.name
        )))
    }

    /// Calls `connect` for each host, within the time limit, and returns the first success.
    ///
    /// # Errors
    /// One error that lists the failure of every host.
    pub async fn connect_first<'a, T, F>(&'a self, connect: impl Fn(&'a Host) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut errors = Vec::new();
        for host in &self.hosts {
            match tokio::time::timeout(self.connect_timeout, connect(host)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => errors.push(error),
                Err(_) => errors.push(no_answer(&host.place)),
            }
        }
        Err(of_all(errors))
    }
}

fn no_answer(place: &Place) -> Error {
    let tls = match place.tls {
        TlsMode::Disable => "",
        TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => " and TLS",
    };
    Error::transient(format!(
        "connect to {}: no answer in time; look at the server{tls}, and at a firewall in between",
        place.name
    ))
}

/// One error for all hosts: worth another try if one of them is.
fn of_all(mut errors: Vec<Error>) -> Error {
    let passing = errors.iter().position(|error| error.kind() == ErrorKind::Transient);
    let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
    match (errors.len(), passing) {
        (0, _) => Error::permanent("url: name the host"),
        (1, _) => errors.remove(0),
        (_, Some(one)) => Error::transient(texts.join("; ")).with_source(errors.remove(one)),
        (_, None) => Error::new(errors[0].kind(), texts.join("; ")).with_source(errors.remove(0)),
    }
}
