//! Waits for the broker's answers on a connection that may end during the wait.
//!
//! Invariant: every wait that ends without an answer calls `Connection::mark_abandoned`, so that
//! the unanswered event cannot arrive after the events of a later connection.

use postrider_core::{Error, Result};
use tokio::time::{Instant, timeout_at};

use crate::connect::Connection;
use crate::error::{blocked_error, connection_lost_error};

/// Checks that an event may be sent on the connection now.
pub(crate) fn check_usable(connection: &Connection) -> Result<()> {
    if !connection.is_connected() {
        return Err(Error::transient(
            "the connection to RabbitMQ was lost before the event was sent",
        ));
    }
    if !connection.is_up() {
        return Err(Error::throttled(
            "the connection accepts no more events; the next attempt opens a new one",
        ));
    }
    connection.blocked_reason().map_or(Ok(()), |reason| Err(blocked_error(&reason)))
}

/// Waits for a future, or returns `None` if it is not ready by the deadline.
///
/// # Errors
/// If the connection ends first.
pub(crate) async fn wait_while_connected<T>(
    connection: &Connection,
    deadline: Instant,
    wait: impl Future<Output = T>,
) -> Result<Option<T>> {
    tokio::select! {
        biased;
        result = timeout_at(deadline, wait) => Ok(result.ok()),
        () = connection.wait_until_closed() => Err(connection_lost_error()),
    }
}

/// Notifies the connection if a wait ends without an answer, also when the wait is cancelled.
pub(crate) struct AnswerGuard<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) is_answered: bool,
}

impl Drop for AnswerGuard<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.connection.mark_abandoned();
        }
    }
}
