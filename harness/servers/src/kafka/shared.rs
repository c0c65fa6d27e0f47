//! The broker that tests share, and each test's names on it.
//!
//! Invariant: a test changes only topics, users and quotas with its own suffix.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

use super::admin::Admin;
use super::cluster::Kafka;
use super::settings::{Logins, Options};
use crate::error::{Error, Result};
use crate::programs;

/// Holds the plain address, then the fields of [`Logins`], with spaces between them.
const VARIABLE: &str = "POSTRIDER_TEST_KAFKA";
/// The broker never fails over, so a busy machine must not end its session.
const SETTINGS: &str = "broker.session.timeout.ms=600000\nnum.io.threads=4";

/// A broker of this process, for when the environment names none. It is never dropped: when the
/// process ends, its keeper ends it.
static OWN: Mutex<Option<SharedBroker>> = Mutex::new(None);

/// A broker for a whole test run, and what its test processes need in their environment.
pub struct SharedBroker(Option<Kafka>);

impl SharedBroker {
    /// Starts a broker unless the environment names one already.
    ///
    /// # Errors
    ///
    /// If it can't be started.
    pub fn start() -> Result<Self> {
        if std::env::var_os(VARIABLE).is_some() {
            return Ok(Self(None));
        }
        let options = Options { logins: true, settings: SETTINGS, ..Options::default() };
        Ok(Self(Some(Kafka::launch(&options)?)))
    }

    /// Returns the variable that names the broker, if it was started here.
    pub fn environment(&self) -> Option<(&'static str, String)> {
        let broker = self.0.as_ref()?;
        let logins = broker.logins().map(|Logins { sasl, tls, mutual_tls, certificates }| {
            format!(" {sasl} {tls} {mutual_tls} {}", certificates.display())
        });
        Some((VARIABLE, format!("{}{}", broker.address(), logins.unwrap_or_default())))
    }
}

/// One test's part of a broker.
#[derive(Debug, Clone)]
pub struct Tenant {
    /// Where clients connect without a login. A test may put a proxy's address here.
    pub address: SocketAddr,
    logins: Option<Logins>,
    admin: Admin,
    suffix: u64,
}

impl Tenant {
    /// Joins the broker that the environment names, or else one that this process starts and keeps.
    ///
    /// # Errors
    ///
    /// If there is no broker and none can be started.
    pub fn join_shared() -> Result<Self> {
        let mut own = OWN.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = match own.as_mut() {
            Some(shared) => shared,
            None => own.insert(SharedBroker::start()?),
        };
        if let Some(broker) = &shared.0 {
            return Ok(Self::join(broker));
        }
        let tenant = std::env::var(VARIABLE).ok().and_then(|text| Self::parse(&text));
        tenant.ok_or_else(|| Error::failed(VARIABLE, "copy it from `cargo xtask services run`"))
    }

    /// Joins a cluster of the test's own.
    pub fn join(cluster: &Kafka) -> Self {
        let address = cluster.address();
        let logins = cluster.logins().cloned();
        Self { address, logins, admin: cluster.admin(), suffix: programs::random() }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.splitn(5, ' ');
        let address = words.next()?.parse().ok()?;
        let mut parse_logins = || {
            Some(Logins {
                sasl: words.next()?.parse().ok()?,
                tls: words.next()?.parse().ok()?,
                mutual_tls: words.next()?.parse().ok()?,
                certificates: words.next()?.into(),
            })
        };
        let logins = parse_logins();
        let admin = Admin::new(vec![address]);
        Some(Self { address, logins, admin, suffix: programs::random() })
    }

    /// Returns this test's own form of a name.
    pub fn name(&self, name: &str) -> String {
        format!("{name}-{:016x}", self.suffix)
    }

    /// Returns an administrator of the broker.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// Returns the listeners with logins.
    ///
    /// # Errors
    ///
    /// If the broker has none.
    pub fn logins(&self) -> Result<&Logins> {
        self.logins.as_ref().ok_or_else(|| Error::missing("a Kafka broker with logins"))
    }
}
