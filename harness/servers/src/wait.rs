//! Polls until something has happened. Tests, faults and benchmarks all wait through this module.

use std::time::{Duration, Instant};

use crate::error::Error;

/// Longer than any ordinary step takes on a loaded machine.
pub const DEADLINE: Duration = Duration::from_secs(60);

const INTERVAL: Duration = Duration::from_millis(20);

/// The time limit of one wait, and the pause between its attempts.
pub struct Wait<'a> {
    what: &'a str,
    started: Instant,
    limit: Duration,
    interval: Duration,
}

impl<'a> Wait<'a> {
    /// Begins to wait until `what`, such as "the relay is ready".
    pub fn new(what: &'a str, limit: Duration) -> Self {
        Self { what, started: Instant::now(), limit, interval: INTERVAL }
    }

    /// Sets the pause, for a wait that is measured or whose attempts are expensive.
    #[must_use]
    pub fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    fn check_time(&self) -> Result<(), Error> {
        let Self { what, started, limit, .. } = self;
        if started.elapsed() < *limit {
            return Ok(());
        }
        Err(Error::failed(format!("waiting until {what}"), format!("it took over {limit:?}")))
    }

    /// Sleeps until the next attempt, or fails if the time is up.
    pub fn pause(&self) -> Result<(), Error> {
        self.check_time()?;
        std::thread::sleep(self.interval);
        Ok(())
    }

    /// Like [`pause`](Self::pause), on a runtime.
    #[cfg(feature = "proxy")]
    pub async fn pause_async(&self) -> Result<(), Error> {
        self.check_time()?;
        tokio::time::sleep(self.interval).await;
        Ok(())
    }

    /// Repeats `attempt` until it finds something, it fails, or the time is up.
    pub fn find<T, E: From<Error>>(
        self,
        mut attempt: impl FnMut() -> Result<Option<T>, E>,
    ) -> Result<T, E> {
        loop {
            if let Some(found) = attempt()? {
                return Ok(found);
            }
            self.pause()?;
        }
    }

    /// Repeats `is_done` until it holds, it fails, or the time is up.
    pub fn until<E: From<Error>>(
        self,
        mut is_done: impl FnMut() -> Result<bool, E>,
    ) -> Result<(), E> {
        self.find(|| Ok(is_done()?.then_some(())))
    }

    /// Repeats `attempt` until it succeeds. Returns its last error when the time is up.
    pub fn retry<T, E>(self, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        loop {
            let result = attempt();
            if result.is_ok() || self.pause().is_err() {
                return result;
            }
        }
    }
}

/// Repeats `attempt` until it finds something.
///
/// # Errors
///
/// If an attempt fails, or none has found anything within `limit`.
pub fn poll<T, E: From<Error>>(
    what: &str,
    limit: Duration,
    attempt: impl FnMut() -> Result<Option<T>, E>,
) -> Result<T, E> {
    Wait::new(what, limit).find(attempt)
}

/// Repeats `attempt` until it finds something, and fails the test after [`DEADLINE`].
#[track_caller]
pub fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    match poll(what, DEADLINE, || Ok::<_, Error>(attempt())) {
        Ok(found) => found,
        Err(error) => panic!("{error}"),
    }
}

/// Like [`poll`], on a runtime.
///
/// # Errors
///
/// If an attempt fails, or none has found anything within `limit`.
#[cfg(feature = "proxy")]
pub async fn poll_async<T, E: From<Error>>(
    what: &str,
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, E>,
) -> Result<T, E> {
    let wait = Wait::new(what, limit);
    loop {
        if let Some(found) = attempt().await? {
            return Ok(found);
        }
        wait.pause_async().await?;
    }
}

/// Waits until `is_done` holds, and fails the test after [`DEADLINE`].
#[cfg(feature = "proxy")]
pub async fn until(what: &str, mut is_done: impl AsyncFnMut() -> bool) {
    let attempt = async || Ok::<_, Error>(is_done().await.then_some(()));
    if let Err(error) = poll_async(what, DEADLINE, attempt).await {
        panic!("{error}");
    }
}
