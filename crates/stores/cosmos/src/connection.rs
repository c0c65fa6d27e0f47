//! The clients of both containers, made anew when the account has failed over.
//!
//! What lives here: the clients in use, and replacing them. What
//! does not: making the first ones (`connect.rs`).
//! Invariant: nothing waits for a replacement but the write that needs it, one at a time, and what
//! can't be replaced stays in use.
//!
//! The SDK learns of another region that takes writes when one refuses a write, and else at its
//! next look at the account, which may be five minutes later. When the region that took writes
//! can't be reached at all there is nobody to refuse: a client that is made anew looks at once.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use postrider_core::Result;

use crate::config::CosmosConfig;
use crate::connect;
use crate::connect::Containers;
use crate::health::Health;

/// Longest time for one look.
const LOOK_WITHIN: Duration = Duration::from_secs(10);

/// A store's way to its account.
pub(crate) struct Connection {
    config: CosmosConfig,
    health: Arc<Health>,
    current: RwLock<Containers>,
}

impl Connection {
    pub(crate) fn new(config: CosmosConfig, health: Arc<Health>, current: Containers) -> Self {
        Self { config, health, current: RwLock::new(current) }
    }

    /// The clients in use now.
    pub(crate) fn containers(&self) -> Containers {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Makes the clients anew where writes fail for long; to be called before a write.
    pub(crate) async fn mend(&self) {
        if !self.health.is_due() {
            return;
        }
        let made = tokio::time::timeout(LOOK_WITHIN, self.made_anew()).await;
        match made {
            Ok(Ok(containers)) => {
                *self.current.write().unwrap_or_else(PoisonError::into_inner) = containers;
                tracing::info!("writes kept failing: the account was looked at again");
            }
            Ok(Err(error)) => {
                tracing::debug!(error = %error.chain(), "the account can't be looked at for now");
            }
            Err(_) => tracing::debug!("the account can't be looked at for now: no answer"),
        }
    }

    async fn made_anew(&self) -> Result<Containers> {
        connect::containers_anew(&self.config, &self.health).await
    }
}
