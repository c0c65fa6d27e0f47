//! Tries the hosts of one address in turn.
//!
//! Invariant: the combined error of all hosts is `Transient` if the error of any host is.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result};
use postrider_transport::connection_string::url_error;
use postrider_transport::{Reloading, SERVER_HEAD_START, TlsConfig, race_attempts};
use tokio_postgres::Config;

use crate::address::{Address, Place};
use crate::codes;
use crate::login::{Login, LoginConfig};
use crate::password_file::find_password;
use crate::tls::TlsMode;
use crate::token::TokenLogin;

/// The timeout for connecting to one host that [`Hosts::from_url`] uses, unless the URL has a
/// `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// One server to connect to.
pub struct Host {
    /// The server's address and settings. To log in, use [`log_in`](Self::log_in), which has the
    /// current password or token.
    pub place: Place,
    pub(crate) login: Reloading<Login>,
    password_file: Option<PathBuf>,
    tokens: Option<TokenLogin>,
}

impl Host {
    /// Returns the driver's settings with the current user and password.
    pub(crate) fn load_config(&self) -> Config {
        let place = &self.login.get().place;
        let mut config = place.config.clone();
        if !place.has_password()
            && let Some(file) = &self.password_file
            && let Some(password) = find_password(file, &config)
        {
            config.password(password);
        }
        config
    }

    /// Calls `attempt` with the driver's settings, which hold the current password or token. If the
    /// server refuses a token, calls `attempt` once more with a new token.
    ///
    /// # Errors
    /// The errors of `attempt`, and of fetching a token.
    pub async fn log_in<T, F>(&self, attempt: impl Fn(Config) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        match &self.tokens {
            Some(tokens) => tokens.log_in(self.load_config(), attempt).await,
            None => attempt(self.load_config()).await,
        }
    }
}

/// The servers of one address, in the order in which they are tried.
pub struct Hosts {
    hosts: Vec<Host>,
    /// The index of the host that accepted the last connection.
    preferred: AtomicUsize,
    needs_writable: bool,
    connect_timeout: Duration,
}

impl Hosts {
    /// Reads the certificate files of `address`. A `connect_timeout` in the URL overrides the
    /// argument.
    ///
    /// # Errors
    /// `Permanent` if a certificate or key cannot be used.
    pub fn new(address: Address, connect_timeout: Duration) -> Result<Self> {
        let connect_timeout = address.connect_timeout.unwrap_or(connect_timeout);
        let password_file = address.password_file().map(Path::to_owned);
        let to_host = |(index, place): (usize, Place)| {
            let config = LoginConfig {
                url: address.url.clone(),
                password: address.password.clone(),
                files: address.files.clone(),
                index,
            };
            Ok(Host {
                login: Reloading::new(config, &address.files)?,
                password_file: password_file.clone(),
                tokens: TokenLogin::new(&address.auth, &place, connect_timeout)?,
                place,
            })
        };
        Ok(Self {
            hosts: address.places.into_iter().enumerate().map(to_host).collect::<Result<_>>()?,
            preferred: AtomicUsize::new(0),
            needs_writable: address.needs_writable,
            connect_timeout,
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
        self.needs_writable
    }

    /// Fails for a read-only server, unless the address allows one.
    ///
    /// # Errors
    /// `Transient`, because a failover may promote the server.
    pub fn check_writable(&self, host: &Host, is_writable: bool) -> Result<()> {
        if is_writable || !self.needs_writable {
            return Ok(());
        }
        let name = &host.place.name;
        Err(Error::transient(format!("connect to {name}: the server is read-only (a standby)"))
            .with_remedy("wait for the failover, or connect to the primary")
            .with_code(codes::POSTGRES_READ_ONLY))
    }

    /// Calls `connect` for each host, with the timeout, and returns the first success. If the
    /// address needs a writable server, begins with the host that accepted the last connection, and
    /// also starts the next host after a second without an answer.
    ///
    /// # Errors
    /// One error that lists the failure of every host.
    pub async fn connect_first<'a, T, F>(&'a self, connect: impl Fn(&'a Host) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut attempts = Vec::new();
        for (at, host) in self.hosts.iter().enumerate().cycle().skip(first).take(self.hosts.len()) {
            let attempt = Box::pin(connect(host));
            attempts.push(async move {
                match tokio::time::timeout(self.connect_timeout, attempt).await {
                    Ok(connected) => connected.map(|connection| (at, connection)),
                    Err(_) => Err(timeout_error(&host.place)),
                }
            });
        }
        // If a standby is acceptable too, the hosts are tried strictly one after the other. Only
        // the URL's order then keeps connections on the primary.
        let head_start = if self.needs_writable { SERVER_HEAD_START } else { Duration::MAX };
        let (at, connection) = race_attempts(attempts, head_start).await.map_err(merge_errors)?;
        if self.needs_writable {
            self.preferred.store(at, Ordering::Relaxed);
        }
        Ok(connection)
    }
}

fn timeout_error(place: &Place) -> Error {
    let tls = match place.tls {
        TlsMode::Disable => "",
        TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => " and TLS",
    };
    Error::transient(format!("connect to {}: no answer in time", place.name))
        .with_remedy(format!("check the server{tls}, and any firewall in between"))
        .with_code(codes::NET_CONNECT)
}

/// Merges the errors of all hosts into one, which is transient if any of them is.
fn merge_errors(mut errors: Vec<Error>) -> Error {
    let transient = errors.iter().position(|error| error.kind() == ErrorKind::Transient);
    if errors.len() <= 1 {
        return errors.pop().unwrap_or_else(|| url_error("the host is missing"));
    }
    let problems = Vec::from_iter(errors.iter().map(Error::problem)).join("; ");
    let mut remedies = Vec::from_iter(errors.iter().filter_map(Error::remedy));
    remedies.dedup();
    let remedies = remedies.join("; ");
    let cause = errors.remove(transient.unwrap_or(0));
    Error::new(cause.kind(), problems).with_remedy(remedies).with_source(cause)
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns the seconds until a connection, if the hosts `a` and `b` take these seconds.
    async fn measure(hosts: &Hosts, a: u64, b: u64) -> u64 {
        let begun = Instant::now();
        let connected = hosts.connect_first(|host| {
            let seconds = if host.place.name.starts_with('a') { a } else { b };
            async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok(())
            }
        });
        connected.await.unwrap();
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_first_host_costs_one_second_once() {
        let hosts = Hosts::from_url("host=a,b user=u sslmode=require").unwrap();
        assert_eq!(measure(&hosts, 99, 0).await, 1);
        assert_eq!(measure(&hosts, 99, 0).await, 0);
        assert_eq!(measure(&hosts, 99, 8).await, 8, "a slow host keeps its time");
        assert_eq!(measure(&hosts, 0, 99).await, 1);

        let url = "host=a,b user=u sslmode=require target_session_attrs=any";
        let any = Hosts::from_url(url).unwrap();
        assert_eq!(measure(&any, 99, 0).await, 10);
        assert_eq!(measure(&any, 3, 0).await, 3, "a standby does not overtake the primary");
    }
}
