//! Opens the sink's connection, and judges the exchange and the queue before events use it.
//!
//! Invariant: no event is sent on a connection that has found the queue unsafe.

use std::sync::Arc;

use postrider_core::safety::refuse_unsafe;
use postrider_core::{Error, Notice, Result, lock};
use tokio::time::timeout;
use tracing::Dispatch;
use tracing::instrument::WithSubscriber;

use crate::codes;
use crate::connect::Connection;
use crate::publish::RabbitMq;
use crate::reach::try_each_server;

impl RabbitMq {
    /// Returns the connection, and opens a new one if it is not up.
    async fn ensure_connection(&self) -> Result<Arc<Connection>> {
        self.connection.get(|| self.open_connection()).await
    }

    /// Returns a connection for events. Fails while the queue is unsafe. A missing queue has no
    /// verdict, so each call looks again.
    pub(crate) async fn ensure_safe_connection(&self) -> Result<Arc<Connection>> {
        let connection = self.ensure_connection().await?;
        // Calls take turns, because each look needs a channel, and the broker may limit those.
        let mut verdict = connection.verdict.lock().await;
        if verdict.is_none() {
            // Without the cut, each waiting call would wait out its own timeout on a silent broker.
            *verdict = self.prepare_queue(&connection).await.inspect_err(|_| connection.cut())?;
        }
        if let Some(Err(refusal)) = &*verdict {
            // The next connection looks again, and declares the queue if it was deleted meanwhile.
            connection.close(self.config.timeout).await;
            return Err(refusal.clone());
        }
        drop(verdict);
        Ok(connection)
    }

    /// Creates what `declare` asks for, and returns the verdict on the queue, if that exists.
    async fn prepare_queue(&self, connection: &Connection) -> Result<Option<Result<()>>> {
        if self.topology.declare {
            self.finish_in_time(connection, self.topology.ensure(connection)).await?;
        }
        let risks = self.examine_queue(connection).await?;
        Ok(risks.map(|risks| refuse_unsafe(risks, &self.config.accept).map(drop)))
    }

    async fn open_connection(&self) -> Result<Connection> {
        let login = self.login.get();
        let channels = lock(&self.channel_limit).update(self.config.in_flight);
        let open = |address| {
            Connection::open(address, &login, self.config.in_flight, channels)
                .with_subscriber(Dispatch::none())
        };
        let connection =
            try_each_server(&login, &self.next_server, self.config.connect_timeout, open).await?;
        lock(&self.channel_limit).watch(connection.close_reason.clone());
        Ok(connection)
    }

    async fn examine_queue(&self, connection: &Connection) -> Result<Option<Vec<Notice>>> {
        self.finish_in_time(connection, self.topology.examine_queue(connection)).await
    }

    /// Returns the findings about the exchange and the queue, and the error if one is missing.
    pub(crate) async fn inspect(&self) -> Result<(Vec<Notice>, Option<Error>)> {
        let connection = self.ensure_connection().await?;
        let ensuring = self.topology.ensure(&connection);
        let (mut notices, missing) = match self.finish_in_time(&connection, ensuring).await {
            Err(error) if error.code() == Some(codes::SINK_DESTINATION) => (vec![], Some(error)),
            ensured => (ensured?, None),
        };
        notices.extend(self.examine_queue(&connection).await?.unwrap_or_default());
        if self.topology.declare && missing.is_none() {
            self.finish_in_time(&connection, self.topology.compare_types(&connection)).await?;
        }
        Ok((notices, missing))
    }

    /// Runs a check or declaration of the exchange and the queue within the sink's `timeout`.
    pub(crate) async fn finish_in_time<T>(
        &self,
        connection: &Connection,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let late = |_| Err(Error::transient("timed out checking the exchange and the queue"));
        let result = timeout(self.config.timeout, work).await.unwrap_or_else(late);
        result.map_err(|error| connection.explain(error))
    }
}
