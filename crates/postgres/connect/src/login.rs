//! Builds one host's credentials and TLS settings again when their files change.
//!
//! Invariant: all connections to a host use the same database and the same `sslmode`.

use std::sync::Arc;

use postrider_core::{Result, Secret};
use postrider_transport::connection_string::url_error;
use postrider_transport::{Reload, TlsConfig};
use rustls::ClientConfig;

use crate::address::{Address, Place};
use crate::tls;

/// The settings from which one host's credentials are loaded.
pub(crate) struct LoginConfig {
    pub(crate) url: Secret,
    /// The password to use if the URL has none.
    pub(crate) password: Option<Secret>,
    pub(crate) files: TlsConfig,
    /// The host's index in the URL's list of hosts.
    pub(crate) index: usize,
}

/// The credentials and TLS settings for a new connection to one host.
pub(crate) struct Login {
    pub(crate) place: Place,
    pub(crate) tls: Arc<ClientConfig>,
}

impl Reload for Login {
    type Config = LoginConfig;
    const ADAPTER: &'static str = "postgres";

    fn list_secrets(config: &mut LoginConfig) -> Vec<&mut Secret> {
        [&mut config.url].into_iter().chain(&mut config.password).collect()
    }

    fn build(config: &LoginConfig) -> Result<Self> {
        let places = Address::parse_secret(&config.url, &config.files)?.places;
        let Some(mut place) = places.into_iter().nth(config.index) else {
            return Err(url_error("a host was removed").with_remedy("restart to use the new list"));
        };
        if !place.has_password()
            && let Some(password) = &config.password
        {
            place.config.password(password.expose());
        }
        Ok(Self { tls: Arc::new(tls::build_client_config(place.tls, &config.files)?), place })
    }

    fn has_same_address(&self, other: &Self) -> bool {
        let a = &self.place;
        let b = &other.place;
        a.name == b.name
            && a.tls == b.tls
            && a.config.get_hostaddrs() == b.config.get_hostaddrs()
            && get_database(a) == get_database(b)
    }
}

/// Returns the database of a login. If the URL names none, the server uses the user's name.
fn get_database(place: &Place) -> Option<&str> {
    place.config.get_dbname().or(place.config.get_user())
}
