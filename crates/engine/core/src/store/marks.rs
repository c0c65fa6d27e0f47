//! The rows that one attempt at an event writes. docs/appendix/drivers.md says what users see.
//!
//! An attempt writes two marks with the id, and deletes them once the handler has returned. One
//! says that the event is unfinished, and the other shows whether this attempt was rolled back.
//! With them, a new event takes five statements. Under PostgreSQL's SERIALIZABLE it takes seven, so
//! that deleting the marks takes no predicate locks, which would fail concurrent handlers.
//!
//! Invariant: an event is handled if the inbox has its id, and no mark says that it is unfinished.

use std::pin::Pin;
use std::time::Duration;

use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::application_codes::{INBOX_LOCKED, INBOX_TRANSACTION};
use crate::{Error, EventId, Result};

/// The id of every mark.
pub const MARK_ID: EventId = EventId::from_uuid(Uuid::nil());

/// The wait for another attempt's handler, which has committed and may be about to return.
pub const UNFINISHED_PAUSE: Duration = Duration::from_secs(1);
/// One wait is usual. Each further one needs another attempt that has come first.
const MAX_PAUSES: u32 = 5;

/// Returns the name of one of the inbox's own rows. All languages make the same names.
pub fn name_row(kind: &str, consumer: &str, detail: &str) -> String {
    let hash = Sha256::digest(format!("{consumer}\n{detail}"));
    let digits = String::from_iter(hash.iter().map(|byte| format!("{byte:02x}")));
    format!("postrider:{kind}:{digits}")
}

/// A row of the inbox with a name of its own, and [`MARK_ID`].
pub struct Mark {
    /// What the row has in place of a consumer.
    pub name: String,
    /// The row's place, under PostgreSQL's SERIALIZABLE. There, a search by name takes predicate
    /// locks that fail other handlers.
    pub ctid: Option<String>,
}

/// A statement that is under way, and says whether it has changed a row.
pub type RowChange<'a> = Pin<Box<dyn Future<Output = Result<bool>> + Send + 'a>>;

/// The inbox's table, in the transaction of one attempt.
pub trait InboxRows {
    /// Adds a row unless it is there. It waits for an open transaction that has the same row.
    fn add_id<'a>(&'a mut self, consumer: &'a str, id: EventId) -> RowChange<'a>;

    /// Does the same for a mark.
    fn add_mark<'a>(&'a mut self, mark: &'a mut Mark) -> RowChange<'a> {
        self.add_id(&mark.name, MARK_ID)
    }

    /// Removes a mark if it is there, also after the handler has ended the transaction.
    fn remove_mark<'a>(&'a mut self, mark: &'a Mark) -> RowChange<'a>;
}

/// What an attempt found in the inbox.
#[derive(PartialEq, Eq)]
pub enum Claim {
    /// The handler must run. Duplicates wait for this transaction.
    Won,
    /// The event was handled before.
    Repeated,
    /// Another attempt's handler has committed, and may be about to return. Roll back.
    Unfinished,
}

/// One run of a handler, from before its transaction to after it.
pub struct Attempt {
    consumer: String,
    id: EventId,
    unfinished: Mark,
    own: Mark,
    has_waited: bool,
}

impl Attempt {
    /// Names the marks, and writes nothing yet.
    pub fn new(consumer: &str, id: EventId) -> Self {
        let mark =
            |kind, detail: String| Mark { name: name_row(kind, consumer, &detail), ctid: None };
        Self {
            consumer: consumer.to_owned(),
            id,
            unfinished: mark("unfinished", id.to_string()),
            own: mark("attempt", Uuid::new_v4().to_string()),
            has_waited: false,
        }
    }

    /// After [`Claim::Unfinished`], the next call takes the event over.
    ///
    /// # Errors
    /// The database's.
    pub async fn claim(&mut self, rows: &mut impl InboxRows) -> Result<Claim> {
        let is_new = rows.add_id(&self.consumer, self.id).await?;
        if rows.add_mark(&mut self.unfinished).await? {
            if !is_new {
                let is_clean = rows.remove_mark(&self.unfinished).await?;
                return Ok(if is_clean { Claim::Repeated } else { Claim::Unfinished });
            }
        } else if !self.has_waited {
            self.has_waited = true;
            return Ok(Claim::Unfinished);
        } else if !self.take_over(rows).await? {
            self.has_waited = false;
            return Ok(Claim::Unfinished);
        }
        rows.add_mark(&mut self.own).await?;
        Ok(Claim::Won)
    }

    /// Writes another attempt's mark anew, which locks it.
    async fn take_over(&mut self, rows: &mut impl InboxRows) -> Result<bool> {
        Ok(rows.remove_mark(&self.unfinished).await? && rows.add_mark(&mut self.unfinished).await?)
    }

    /// Removes both marks.
    ///
    /// # Errors
    /// `Transient` if the handler's work is gone, and the database's.
    pub async fn finish(&self, rows: &mut impl InboxRows) -> Result<()> {
        let is_kept = match rows.remove_mark(&self.own).await {
            // This is PostgreSQL's answer after a handler has ignored an error.
            Err(error) if error.chain().contains("transaction is aborted") => false,
            result => result?,
        };
        if is_kept && rows.remove_mark(&self.unfinished).await? {
            return Ok(());
        }
        let problem = "the handler's transaction was rolled back, or it committed and another \
            attempt took over";
        Err(Error::transient(problem)
            .with_remedy("leave the transaction open, and return the database's errors")
            .with_code(INBOX_TRANSACTION))
    }

    /// Removes a failed attempt's own mark, which exists only if its handler has committed.
    ///
    /// # Errors
    /// The database's.
    pub async fn forget(&self, rows: &mut impl InboxRows) -> Result<bool> {
        rows.remove_mark(&self.own).await
    }
}

/// Returns the error for an event that stays [`Claim::Unfinished`].
pub fn unfinished_error() -> Error {
    Error::transient("another handler has this event")
        .with_remedy("try again")
        .with_code(INBOX_LOCKED)
}

/// Why a store's inbox rolls back.
pub enum Interruption<H, E> {
    /// The handler or the database has failed.
    Failed(E),
    /// The claim was [`Claim::Unfinished`], so this handler has not run.
    Unfinished(Attempt, H),
}

impl<H, E: From<Error>> From<Error> for Interruption<H, E> {
    fn from(error: Error) -> Self {
        Self::Failed(error.into())
    }
}

/// Runs a store's `transaction`, and runs it again after a pause while the event is unfinished.
///
/// # Errors
/// Those of the transaction, and `Transient` if other attempts keep coming first.
pub async fn repeat_while_unfinished<H, T, E, Transaction, Pause>(
    mut attempt: Attempt,
    mut handler: H,
    sleep: fn(Duration) -> Pause,
    transaction: impl Fn(Attempt, H) -> Transaction,
) -> Result<T, E>
where
    E: From<Error>,
    Transaction: Future<Output = Result<T, Interruption<H, E>>>,
    Pause: Future<Output = ()>,
{
    for _ in 0..MAX_PAUSES {
        (attempt, handler) = match transaction(attempt, handler).await {
            Ok(value) => return Ok(value),
            Err(Interruption::Failed(error)) => return Err(error),
            Err(Interruption::Unfinished(attempt, handler)) => (attempt, handler),
        };
        sleep(UNFINISHED_PAUSE).await;
    }
    Err(unfinished_error().into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_row_has_the_name_that_the_other_languages_give_it() {
        let hash = "7e18f737311b2dc3b2f269dd78396b0351f14fb66efa879f768cb23181883c78";
        assert_eq!(super::name_row("cursor", "a", "b"), format!("postrider:cursor:{hash}"));
    }
}
