//! The state that readers, the stream and the checkpoints share.
//!
//! What lives here: the store, the hub and each consumer's ledger. What does not: the tasks that
//! use them, which `source.rs` starts.
//! Invariant: a consumer has one ledger here, that of its newest reader.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use postrider_core::{ConsumerName, Error, Result};
use postrider_store_postgres::internal::Database;
use tokio::sync::Notify;

use crate::hub::Hub;
use crate::ledger::{Base, Ledger};
use crate::position::WalPlace;
use crate::{WalConfig, adopted, counts, slot};

/// What readers, the stream and the checkpoints share.
pub(crate) struct Wal {
    pub(crate) store: Database,
    pub(crate) options: WalConfig,
    pub(crate) hub: Hub,
    pub(crate) books: Mutex<HashMap<ConsumerName, Arc<Books>>>,
    pub(crate) counts: counts::Counters,
}

impl Wal {
    pub(crate) fn publication(&self) -> slot::Publication<'_> {
        slot::Publication {
            connections: self.store.connections(),
            names: self.store.names(),
            name: &self.options.publication,
            of_messages: self.options.messages.is_some(),
        }
    }

    /// The application's own table, if the outbox is one and its rows are read.
    pub(crate) async fn adopted(&self) -> Result<Option<adopted::Adopted>> {
        if self.options.messages.is_some() {
            return Ok(None);
        }
        adopted::load(self.store.connections(), self.store.names()).await
    }

    /// The statement that takes a base; `$1` is the publication.
    pub(crate) fn base_sql(&self) -> String {
        slot::base_sql(self.store.names(), self.options.messages.is_some())
    }

    pub(crate) fn books(&self) -> MutexGuard<'_, HashMap<ConsumerName, Arc<Books>>> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where the database stands now, unless the publication passes rows over.
    pub(crate) async fn base(&self) -> Result<Base> {
        let publication = self.publication();
        publication.stands().await?;
        let sql = self.base_sql();
        let params = [(&self.options.publication.as_str() as _, tokio_postgres::types::Type::TEXT)];
        let rows = self.store.connections().query("take a base", &sql, &params).await?;
        let base = rows.first().map(slot::base).transpose()?.flatten();
        base.ok_or_else(|| Error::transient("the publication changes at this moment"))
    }
}

/// A consumer's ledger.
pub(crate) struct Books {
    pub(crate) ledger: Mutex<Ledger>,
    pub(crate) written: Notify,
}

impl Books {
    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the checkpoint stands at `place` or beyond. Cancel-safe.
    pub(crate) async fn settled(&self, place: WalPlace) {
        loop {
            let written = self.written.notified();
            tokio::pin!(written);
            written.as_mut().enable();
            let stands = self.ledger().delivered().place;
            if stands.is_some_and(|at| at.system == place.system && at.key() >= place.key()) {
                return;
            }
            written.await;
        }
    }
}
