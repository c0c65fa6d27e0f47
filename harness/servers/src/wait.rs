//! Polls until something has happened. Tests, faults and benchmarks all wait through this module.

use std::time::{Duration, Instant};

use crate::error::Error;

/// Longer than any ordinary step takes on a loaded machine.
pub const DEADLINE: Duration = Duration::from_secs(60);

const INTERVAL: Duration = Duration::from_millis(20);

fn check_time(what: &str, started: Instant, limit: Duration) -> Result<(), Error> {
    if started.elapsed() < limit {
        return Ok(());
    }
    Err(Error::failed(format!("waiting until {what}"), format!("it took over {limit:?}")))
}

/// Repeats `attempt` until it finds something.
///
/// # Errors
///
/// If an attempt fails, or none has found anything within `limit`.
pub fn poll<T, E: From<Error>>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> Result<Option<T>, E>,
) -> Result<T, E> {
    let started = Instant::now();
    loop {
        if let Some(found) = attempt()? {
            return Ok(found);
        }
        check_time(what, started, limit)?;
        std::thread::sleep(INTERVAL);
    }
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
    let started = Instant::now();
    loop {
        if let Some(found) = attempt().await? {
            return Ok(found);
        }
        check_time(what, started, limit)?;
        tokio::time::sleep(INTERVAL).await;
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
