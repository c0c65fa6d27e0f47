//! The rows that one attempt at an event writes. docs/receive.md explains the marks.
//!
//! Invariant: an event is handled if the inbox has its id, and no mark says that it is unfinished.

use postrider_core::application_codes::INBOX_TRANSACTION;
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::Value::Text;
use crate::session::Session;
use crate::statements::{ADD_MARK, DISABLE_SEQ_SCAN, FIRST_TIME, REMOVE_MARK, REMOVE_MARK_AT};
use crate::{Error, EventId, Result};

/// Returns the name of one of the inbox's own rows. All languages make the same names.
pub(super) fn name_row(kind: &str, consumer: &str, detail: &str) -> String {
    let hash = Sha256::digest(format!("{consumer}\n{detail}"));
    let digits = String::from_iter(hash.iter().map(|byte| format!("{byte:02x}")));
    format!("postrider:{kind}:{digits}")
}

/// A row of the inbox with a name of its own, and the nil id.
struct Mark {
    name: String,
    /// The row's place, under PostgreSQL's SERIALIZABLE. There, a search by name takes predicate
    /// locks that fail other handlers.
    ctid: Option<String>,
}

impl Mark {
    /// Returns whether the mark is new.
    async fn add(&mut self, session: &mut Session<'_>) -> Result<bool> {
        let id = session.encode_id(EventId::from_uuid(Uuid::nil()));
        let result = session.run(&ADD_MARK, &[Text(&self.name), id.as_value()]).await?;
        self.ctid = result.starts_with('(').then(|| result.clone());
        Ok(result == "true" || self.ctid.is_some())
    }

    /// Returns whether the mark was there.
    async fn remove(&self, session: &mut Session<'_>) -> Result<bool> {
        let Some(ctid) = &self.ctid else {
            return session.change(&REMOVE_MARK, &[Text(&self.name)]).await;
        };
        let setting = session.run(&DISABLE_SEQ_SCAN, &[]).await?;
        session.change(&REMOVE_MARK_AT, &[Text(ctid), Text(&self.name), Text(&setting)]).await
    }
}

/// What an attempt found in the inbox.
#[derive(PartialEq, Eq)]
pub(super) enum Claim {
    /// The handler must run. Duplicates wait for this transaction.
    Won,
    /// The event was handled before.
    Repeated,
    /// Another attempt's handler has committed, and may be about to return.
    Unfinished,
}

pub(super) struct Attempt<'a> {
    consumer: &'a str,
    id: EventId,
    unfinished: Mark,
    own: Mark,
    has_waited: bool,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(consumer: &'a str, id: EventId) -> Self {
        let mark =
            |kind, detail: String| Mark { name: name_row(kind, consumer, &detail), ctid: None };
        Self {
            consumer,
            id,
            unfinished: mark("unfinished", id.to_string()),
            own: mark("attempt", Uuid::new_v4().to_string()),
            has_waited: false,
        }
    }

    /// After [`Claim::Unfinished`], the next call takes the event over.
    pub(super) async fn claim(&mut self, session: &mut Session<'_>) -> Result<Claim> {
        let id = session.encode_id(self.id);
        let is_new = session.change(&FIRST_TIME, &[Text(self.consumer), id.as_value()]).await?;
        if self.unfinished.add(session).await? {
            if !is_new {
                let is_clean = self.unfinished.remove(session).await?;
                return Ok(if is_clean { Claim::Repeated } else { Claim::Unfinished });
            }
        } else if !self.has_waited {
            self.has_waited = true;
            return Ok(Claim::Unfinished);
        } else if !self.take_over(session).await? {
            self.has_waited = false;
            return Ok(Claim::Unfinished);
        }
        self.own.add(session).await?;
        Ok(Claim::Won)
    }

    /// Writes another attempt's mark anew, which locks it.
    async fn take_over(&mut self, session: &mut Session<'_>) -> Result<bool> {
        Ok(self.unfinished.remove(session).await? && self.unfinished.add(session).await?)
    }

    /// Removes both marks, and fails if the handler's work is gone.
    pub(super) async fn finish(&self, session: &mut Session<'_>) -> Result<()> {
        let is_kept = match self.own.remove(session).await {
            // This is PostgreSQL's answer after a handler has ignored an error.
            Err(error) if error.chain().contains("transaction is aborted") => false,
            result => result?,
        };
        if is_kept && self.unfinished.remove(session).await? {
            return Ok(());
        }
        let problem = "the handler's transaction was rolled back, or it committed and another \
            attempt took over";
        Err(Error::transient(problem)
            .with_remedy("leave the transaction open, and return the database's errors")
            .with_code(INBOX_TRANSACTION))
    }

    /// Removes a failed attempt's own mark, which exists only if its handler has committed.
    pub(super) async fn forget(&self, session: &mut Session<'_>) -> Result<bool> {
        self.own.remove(session).await
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_row_has_the_name_that_the_other_languages_give_it() {
        let hash = "7e18f737311b2dc3b2f269dd78396b0351f14fb66efa879f768cb23181883c78";
        assert_eq!(super::name_row("cursor", "a", "b"), format!("postrider:cursor:{hash}"));
    }
}
