//! Tries several servers or addresses, each with a head start on the next.
//!
//! Invariant: a silent server delays the next attempt by the head start at most, and a slow server
//! keeps its whole timeout.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

/// How long one server of a list is tried before the next attempt starts beside it. A healthy
/// server completes TLS and the login in less time.
pub const SERVER_HEAD_START: Duration = Duration::from_secs(1);

/// Returns the first success, and drops the other attempts. The next attempt starts when an earlier
/// attempt fails, or after `head_start`.
///
/// # Errors
/// If all attempts fail, their errors in the order of `attempts`.
pub async fn race_attempts<T, E, F>(attempts: Vec<F>, head_start: Duration) -> Result<T, Vec<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut waiting = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut errors: Vec<(usize, E)> = Vec::new();
    loop {
        if let Some((at, attempt)) = waiting.next() {
            running.push(async move { (at, attempt.await) });
        }
        match timeout(head_start, running.next()).await {
            Ok(Some((_, Ok(value)))) => return Ok(value),
            Ok(Some((at, Err(error)))) => errors.push((at, error)),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    errors.sort_by_key(|(at, _)| *at);
    Err(errors.into_iter().map(|(_, error)| error).collect())
}
