//! What the requests of one server share, and one admitted request.
//!
//! Invariant: a `Call` exists only for a known reader within its limits.

use std::collections::HashMap;
use std::sync::Arc;

use axum::http::HeaderMap;
use postrider_core::{Clock, ConsumerName};
use postrider_encoding::Encoder;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::{OpenRequest, Reader, Readers};
use crate::config::ServeConfig;
use crate::consumers::Consumer;
use crate::cursor::CursorCodec;
use crate::database::Database;
use crate::pages::Pages;
use crate::query::Query;
use crate::watch::Watches;

/// What the requests of one server share.
pub(crate) struct State {
    pub(crate) config: ServeConfig,
    pub(crate) readers: Readers,
    pub(crate) pages: Arc<Pages>,
    pub(crate) watches: Watches,
    pub(crate) consumers: HashMap<ConsumerName, Arc<Consumer>>,
    pub(crate) cursors: CursorCodec,
    pub(crate) encoder: Encoder,
    pub(crate) clock: Arc<dyn Clock>,
    /// Ends streams and long polls.
    pub(crate) stop: CancellationToken,
    /// The tasks that save the readers' cursors, and the one that moves delayed events into the
    /// feed when they are due. The server does that itself, because there may be no relay.
    pub(crate) _tasks: JoinSet<Option<()>>,
}

impl State {
    pub(crate) fn database(&self) -> &Database {
        &self.pages.database
    }
}

/// One request that has passed authentication and its reader's limits.
pub(crate) struct Call {
    pub(crate) state: Arc<State>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    pub(crate) arrived: Instant,
    pub(crate) _open: OpenRequest,
}

impl Call {
    /// Returns the reader's consumer, if retention waits for the reader.
    pub(crate) fn find_consumer(&self) -> Option<&Arc<Consumer>> {
        self.state.consumers.get(self.reader.consumer.as_ref()?)
    }
}
