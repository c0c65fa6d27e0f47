//! Holds the SDK's clients for the documents' container and the lease container. Recreates them
//! after a failover, or when the account key changes.
//!
//! Invariant: only the call that starts a reconnect waits for it. If the reconnect fails, the old
//! clients stay in use.
//!
//! The SDK learns of a new write region when the old region refuses a write. If the old region is
//! unreachable, the SDK learns it only at its next refresh of the account, up to five minutes
//! later. A new client reads the account's regions at once.

use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use postrider_core::{Error, Result, Secret};
use postrider_transport::{Reload, Reloading, TlsConfig};

use crate::client::connect;
use crate::client::connect::Containers;
use crate::client::health::AccountHealth;
use crate::config::CosmosConfig;

/// The timeout for one attempt to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait between two attempts to connect with a new account key that the account does not accept
/// yet.
const NEW_KEY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The store's settings, with the current content of the files that hold `url` and `key`.
struct Login(CosmosConfig);

impl Reload for Login {
    type Config = CosmosConfig;
    const ADAPTER: &'static str = "cosmos";

    fn list_secrets(config: &mut CosmosConfig) -> Vec<&mut Secret> {
        std::iter::once(&mut config.url).chain(&mut config.key).collect()
    }

    fn build(config: &CosmosConfig) -> Result<Self> {
        config.parse_account().map(|_| Self(config.clone()))
    }

    fn has_same_address(&self, other: &Self) -> bool {
        let [own, other] =
            [self, other].map(|login| login.0.parse_account().ok().map(|it| it.endpoint));
        own == other
    }
}

/// A store's connection to its account.
pub(crate) struct Connection {
    login: Reloading<Login>,
    health: Arc<AccountHealth>,
    /// The clients, and the `url` and `key` settings that they were created with.
    current: RwLock<(Containers, Arc<Login>)>,
    new_key_tried_at: Mutex<Option<Instant>>,
}

impl Connection {
    pub(crate) fn new(
        config: CosmosConfig,
        health: Arc<AccountHealth>,
        current: Containers,
    ) -> Result<Self> {
        let login = Reloading::new(config, &TlsConfig::new())?;
        let current = RwLock::new((current, login.get_recent()));
        Ok(Self { login, health, current, new_key_tried_at: Mutex::default() })
    }

    /// Returns the current clients.
    pub(crate) fn containers(&self) -> Containers {
        self.current.read().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// Recreates the clients if writes keep failing or the account key has changed. Call it before
    /// a write.
    pub(crate) async fn refresh_if_needed(&self) {
        if !self.health.is_reconnect_due() {
            return self.follow_key().await;
        }
        match self.replace(self.login.get_recent()).await {
            Ok(()) => tracing::info!(
                event = "cosmos_reconnected",
                "writes kept failing; reconnected to the account to find its current write region"
            ),
            Err(error) => tracing::debug!(
                event = "cosmos_reconnect_failed",
                error = %error.chain(),
                code = error.code_id(),
                "could not reconnect to the account; will retry"
            ),
        }
    }

    /// Recreates the clients if the file with the account key has changed. The old clients stay in
    /// use until the account accepts the new key.
    pub(crate) async fn follow_key(&self) {
        let login = self.login.get_recent();
        if self.is_new_key_due(&login)
            && let Err(error) = self.replace(login).await
        {
            tracing::debug!(
                event = "cosmos_key_reload_failed",
                error = %error.chain(),
                code = error.code_id(),
                "the new account key does not work yet; still using the old key"
            );
        }
    }

    fn is_new_key_due(&self, login: &Arc<Login>) -> bool {
        if Arc::ptr_eq(login, &self.current.read().unwrap_or_else(PoisonError::into_inner).1) {
            return false;
        }
        let mut tried_at = self.new_key_tried_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = tried_at.is_none_or(|at| at.elapsed() >= NEW_KEY_RETRY_INTERVAL);
        if is_due {
            *tried_at = Some(Instant::now());
        }
        is_due
    }

    async fn replace(&self, login: Arc<Login>) -> Result<()> {
        // This future is large. Without the box it would enlarge the future of every call of the
        // store.
        let reopen = Box::pin(connect::reopen_containers(&login.0, &self.health));
        let result = tokio::time::timeout(RECONNECT_TIMEOUT, reopen).await;
        let containers = result.map_err(|_| Error::transient("no answer"))??;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = (containers, login);
        Ok(())
    }
}
