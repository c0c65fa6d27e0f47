//! A reader's step from one saved cursor to the next.
//!
//! Invariant: a cursor moves only from the value that its reader has seen.

use crate::Result;
use crate::adapter::Value::Text;
use crate::session::Session;
use crate::statements::{READ_CURSOR, SAVE_CURSOR};

#[derive(Default)]
pub(super) struct CursorStep {
    /// The name of the cursor's row.
    pub(super) name: String,
    pub(super) before: String,
    pub(super) after: String,
    /// Whether another reader has moved the cursor.
    pub(super) is_overtaken: bool,
    pub(super) is_retry: bool,
}

impl CursorStep {
    /// Locks the row without moving the cursor, which a handler's own commit must not save.
    pub(super) async fn lock(&mut self, session: &mut Session<'_>) -> Result<bool> {
        // A retry looks first, since under REPEATABLE READ it would lose to a busy reader again.
        // SQLite's transaction could then not wait for the write lock.
        let must_look = self.is_retry && session.dialect != crate::adapter::Dialect::Sqlite;
        self.is_retry = true;
        let has_moved =
            must_look && session.run(&READ_CURSOR, &[Text(&self.name)]).await? != self.before;
        self.is_overtaken = has_moved || !self.write(session, &self.before).await?;
        Ok(!self.is_overtaken)
    }

    pub(super) async fn save(&self, session: &mut Session<'_>) -> Result<()> {
        self.write(session, &self.after).await.map(drop)
    }

    async fn write(&self, session: &mut Session<'_>, cursor: &str) -> Result<bool> {
        session.change(&SAVE_CURSOR, &[Text(&self.name), Text(cursor), Text(&self.before)]).await
    }
}
