//! Lets the fleet members of one database share one connection when they check for work.
//!
//! A write to that database makes all its members check at once, so each passes the session to the
//! next.
//!
//! Invariant: the session is open only while a check runs or waits for it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, PoisonError, Weak};
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_session::{Answer, LightConnector, LightQuery, LightSession};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// After waiting this long for the shared session, a check opens its own connection, because the
/// check before it may hang.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The server, the database and the user.
type Login = (String, String, Option<String>);

static ALL: LazyLock<std::sync::Mutex<HashMap<Login, Weak<SharedSession>>>> =
    LazyLock::new(Default::default);

#[derive(Default)]
pub(super) struct SharedSession {
    session: Mutex<Option<LightSession>>,
    checks: AtomicUsize,
}

/// Counts one running or waiting check for work, until the guard is dropped. The last guard drops
/// the session, which may have been kept open for a check that was then cancelled.
struct CheckGuard<'a>(&'a SharedSession);

impl Drop for CheckGuard<'_> {
    fn drop(&mut self) {
        if self.0.checks.fetch_sub(1, Ordering::AcqRel) == 1
            && let Ok(mut session) = self.0.session.try_lock()
        {
            *session = None;
        }
    }
}

impl SharedSession {
    pub(super) fn find(login: Login) -> Arc<Self> {
        let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.get(&login).and_then(Weak::upgrade) {
            return known;
        }
        if all.len() == all.capacity() {
            all.retain(|_, one| one.strong_count() > 0);
        }
        let new = Arc::default();
        all.insert(login, Arc::downgrade(&new));
        new
    }

    pub(super) async fn query(
        &self,
        own: &LightConnector,
        query: LightQuery<'_>,
    ) -> Result<Answer> {
        self.checks.fetch_add(1, Ordering::AcqRel);
        let _guard = CheckGuard(self);
        let mut turn = timeout(LONGEST_WAIT, self.session.lock()).await.ok();
        let (session, answer) = match turn.as_mut().and_then(|left| left.take()) {
            Some(session) => {
                let answer = session.query(query).await?;
                (session, answer)
            }
            None => own.open(None, query).await?,
        };
        match &mut turn {
            Some(left) if answer.is_ok() && self.checks.load(Ordering::Acquire) > 1 => {
                **left = Some(session);
            }
            _ => session.close().await,
        }
        Ok(answer)
    }
}
