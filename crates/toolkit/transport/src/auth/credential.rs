//! Caches a token, and renews it before it expires.
//!
//! Invariant: one fetch runs at a time, and at most one fetch starts each second. A failed fetch
//! never removes a valid token from the cache.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{Error, Result, lock};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use super::audience::Audience;
use super::config::{AuthConfig, AuthMethod};
use super::error::outage_error;
use super::source::{Source, build_source};
use super::token::AccessToken;

/// The shortest time between two fetches. Otherwise a server that rejects every token would make
/// this client flood the token service.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long callers wait for a renewal before they use the old token, which may expire soon.
const RENEWAL_WAIT: Duration = Duration::from_secs(1);
/// The age at which a token without a known expiry is renewed. Also the longest pause after a
/// failed renewal.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The age at which a token is renewed at the latest, however long it is valid. It is half the
/// lifetime of an Azure managed identity's token.
const MAX_AGE: Duration = Duration::from_secs(12 * 3_600);
/// How often `next_token` polls the cache.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest pause between two polls of `next_token`, which backs off while there is no valid
/// token.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// All credentials of the process, keyed by their settings. This is `None` until
/// [`Credential::share_tokens`] is called.
static SHARED: Mutex<Option<HashMap<String, Credential>>> = Mutex::new(None);

/// Fetches, caches and renews the tokens for a login. Clones share one cache.
#[derive(Clone)]
pub struct Credential {
    cache: Arc<Cache>,
    /// The task that fetches a token. It is kept outside `cache`, which the task itself holds, so
    /// that dropping the last clone aborts the task.
    task: Arc<Mutex<JoinSet<()>>>,
}

struct Cache {
    source: Source,
    max_age: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    token: Option<AccessToken>,
    is_rejected: bool,
    renew_at: Option<Instant>,
    /// Why the last fetch failed.
    failure: Option<Error>,
    last_fetch: Option<Fetch>,
}

#[derive(Clone)]
struct Fetch {
    starts_at: Instant,
    /// Is cancelled when the fetching task ends for any reason, including the shutdown of its
    /// runtime.
    ended: CancellationToken,
}

impl Credential {
    /// Returns the credential that the settings describe, or `None` for a login with a password.
    /// Fetches no token yet.
    ///
    /// # Errors
    /// `Permanent`, with a message that starts with the setting's name.
    pub fn new(config: &AuthConfig, audience: Audience) -> Result<Option<Self>> {
        if !config.has_token() {
            return config.check().map(|()| None);
        }
        // A token file is read again every second: that is cheap, and the program that writes the
        // file may revoke the old token at any time.
        let max_age =
            if config.auth == AuthMethod::TokenFile { MIN_FETCH_INTERVAL } else { MAX_AGE };
        let secret = config.client_secret.as_ref().map(|secret| (secret.file(), secret.expose()));
        let settings = format!("{config:?} {audience:?} {secret:?}");
        let new = Self::from_source(build_source(config, audience)?, max_age);
        let mut shared = lock(&SHARED);
        let Some(shared) = shared.as_mut() else { return Ok(Some(new)) };
        if !shared.contains_key(&settings) && shared.len() == shared.capacity() {
            shared.retain(|_, one| one.is_needed());
        }
        Ok(Some(shared.entry(settings).or_insert(new).clone()))
    }

    /// Makes all credentials that are created later with equal settings share one cached token. The
    /// token stays cached after those credentials are dropped.
    pub fn share_tokens() {
        lock(&SHARED).get_or_insert_default();
    }

    /// Returns whether this credential must stay in `SHARED`: a clone is still in use, or its token
    /// is not yet due for renewal.
    fn is_needed(&self) -> bool {
        Arc::strong_count(&self.task) > 1 || lock(&self.cache.state).renew_at > Some(Instant::now())
    }

    fn from_source(source: Source, max_age: Duration) -> Self {
        let cache = Arc::new(Cache { source, max_age, state: Mutex::default() });
        Self { cache, task: Arc::default() }
    }

    /// Returns a valid token, and renews it after half of its life.
    ///
    /// # Errors
    /// Only if no valid token is left. If the token service is unavailable, the code is
    /// `token.unavailable`, and the call can be retried. If it refuses, the code is
    /// `token.refused`; that error is `Permanent` for a store, but not for a sink.
    ///
    /// # Cancellation
    /// The fetch continues, and a later call gets its token.
    pub async fn token(&self) -> Result<AccessToken> {
        let (fetch, has_token) = {
            let mut state = lock(&self.cache.state);
            match state.find_valid() {
                Some(token) if state.renew_at > Some(Instant::now()) => return Ok(token),
                Some(token) if state.failure.is_some() => {
                    self.ensure_fetch(&mut state);
                    return Ok(token);
                }
                token => (self.ensure_fetch(&mut state), token.is_some()),
            }
        };
        if has_token {
            let _ = timeout_at(fetch.starts_at + RENEWAL_WAIT, fetch.ended.cancelled()).await;
            if let Some(token) = lock(&self.cache.state).find_valid() {
                return Ok(token);
            }
        }
        fetch.ended.cancelled().await;
        self.read_result("the new token was rejected or lost at once")
    }

    /// Like [`token`](Self::token), but waits no longer than `timeout`.
    ///
    /// # Errors
    /// The errors of `token`. After the timeout, the error of the last fetch, or
    /// `token.unavailable` if no fetch has failed.
    pub async fn token_within(&self, timeout: Duration) -> Result<AccessToken> {
        let result = tokio::time::timeout(timeout, self.token()).await;
        result.unwrap_or_else(|_| self.read_result(&format!("no answer within {timeout:?}")))
    }

    /// Waits for a token other than `current`, however long an outage lasts. Cancel-safe.
    pub async fn next_token(&self, current: &AccessToken) -> AccessToken {
        let mut pause = POLL_INTERVAL;
        loop {
            pause = match self.token().await {
                Ok(token) if token != *current => return token,
                Ok(_) => POLL_INTERVAL,
                Err(_) => (pause * 2).min(MAX_POLL_INTERVAL),
            };
            sleep(pause).await;
        }
    }

    /// Returns the newest token, even an expired or rejected one, for a caller that cannot wait.
    pub fn last_token(&self) -> Option<AccessToken> {
        lock(&self.cache.state).token.clone()
    }

    /// Records that the server refused `token`. If that token is the cached one, the next call
    /// fetches a new token.
    pub fn reject(&self, token: &AccessToken) {
        let mut state = lock(&self.cache.state);
        state.is_rejected |= state.token.as_ref() == Some(token);
    }

    fn read_result(&self, otherwise: &str) -> Result<AccessToken> {
        let state = lock(&self.cache.state);
        let unknown = || outage_error(format!("get a token: {otherwise}"));
        state.find_valid().ok_or_else(|| state.failure.clone().unwrap_or_else(unknown))
    }

    /// Returns the running fetch, and starts one if there is none.
    fn ensure_fetch(&self, state: &mut State) -> Fetch {
        let starts_at = match &state.last_fetch {
            Some(last) if !last.ended.is_cancelled() => return last.clone(),
            Some(last) => Instant::now().max(last.starts_at + MIN_FETCH_INTERVAL),
            None => Instant::now(),
        };
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let cache = Arc::clone(&self.cache);
        let mut task = JoinSet::new();
        task.spawn(async move {
            sleep_until(starts_at).await;
            let result = (cache.source)().await;
            let mut state = lock(&cache.state);
            state.record(result, cache.max_age);
            drop(guard);
        });
        *lock(&self.task) = task;
        state.last_fetch.insert(Fetch { starts_at, ended }).clone()
    }
}

impl State {
    fn find_valid(&self) -> Option<AccessToken> {
        let token = self.token.as_ref()?;
        (token.time_left() != Some(Duration::ZERO) && !self.is_rejected).then(|| token.clone())
    }

    fn record(&mut self, result: Result<AccessToken>, max_age: Duration) {
        let wait = match result {
            Ok(token) => {
                self.failure = None;
                self.is_rejected = false;
                self.token.insert(token).time_left().map_or(RECHECK_INTERVAL, |left| left / 2)
            }
            Err(error) => {
                let is_new = self.failure.as_ref().is_none_or(|last| last.code() != error.code());
                if is_new && self.token.is_some() {
                    tracing::warn!(
                        event = "token_renewal_failed",
                        error = error.chain(),
                        code = error.code_id(),
                        "cannot renew the login's token; using the previous one while it is valid"
                    );
                }
                self.failure = Some(error);
                let left = self.token.as_ref().and_then(AccessToken::time_left);
                (left.unwrap_or(RECHECK_INTERVAL) / 8).min(RECHECK_INTERVAL)
            }
        };
        self.renew_at = Some(Instant::now() + wait.min(max_age));
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::super::token::read_clock;
    use super::*;

    const LIFE: Duration = Duration::from_secs(3_600);
    const SLOW: Duration = Duration::from_secs(20);

    /// Each token is the number of its fetch. The fetches in `failing` fail.
    fn count_fetches(delay: Duration, failing: &'static [usize]) -> Credential {
        let count = AtomicUsize::new(1);
        let source: Source = Box::new(move || {
            let number = count.fetch_add(1, Ordering::Relaxed);
            Box::pin(async move {
                sleep(delay).await;
                let expires_at = Some(read_clock().plus(LIFE));
                let token = AccessToken { secret: number.to_string().into(), expires_at };
                if failing.contains(&number) { Err(outage_error("down")) } else { Ok(token) }
            })
        });
        Credential::from_source(source, MAX_AGE)
    }

    async fn get(credential: &Credential) -> String {
        credential.token().await.expect("a token").secret.expose().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_one_fetch_and_one_renewal() {
        let credential = count_fetches(POLL_INTERVAL, &[]);
        for expected in ["1", "1", "2"] {
            assert_eq!(join_all((0..50).map(|_| get(&credential))).await, [expected; 50]);
            sleep(LIFE / 3).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_or_failing_renewal_leaves_the_valid_token_in_use() {
        let credential = count_fetches(SLOW, &[2, 3]);
        let first = credential.token().await.expect("a token");
        for wait in [RENEWAL_WAIT, Duration::ZERO] {
            sleep(LIFE / 2).await;
            let asked = Instant::now();
            assert_eq!(get(&credential).await, "1");
            assert_eq!(asked.elapsed(), wait);
        }
        assert_eq!(credential.next_token(&first).await.secret.expose(), "4");
    }

    #[tokio::test(start_paused = true)]
    async fn a_fetch_outlives_an_impatient_caller() {
        let credential = count_fetches(SLOW, &[]);
        assert!(credential.token_within(SLOW / 2).await.expect_err("early").is_retryable());
        assert_eq!(get(&credential).await, "1");
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_token_is_replaced_once_and_after_a_pause() {
        let credential = count_fetches(Duration::ZERO, &[]);
        let start = Instant::now();
        let first = credential.token().await.expect("a token");
        for _ in 0..3 {
            credential.reject(&first);
            assert_eq!(get(&credential).await, "2");
        }
        assert_eq!(start.elapsed(), MIN_FETCH_INTERVAL);
    }
}
