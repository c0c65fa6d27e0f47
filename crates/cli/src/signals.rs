//! Handles signals. The first SIGINT or SIGTERM drains, and the second ends the process at once.
//!
//! Invariant: after the first signal, a second one can always end the process.

use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::exit::INTERRUPTED;
use crate::platform::StopSignals;
pub(crate) use crate::platform::on_hangup;

/// Programs such as `timeout` signal both the process and its group, so one signal arrives twice. A
/// repeat within this time is ignored.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(200);

/// Listens for SIGINT and SIGTERM. Returns a token that the first signal cancels.
///
/// # Errors
/// When a signal handler can't be installed.
pub(crate) fn stop_token(tasks: &mut JoinSet<()>) -> Result<CancellationToken> {
    let mut signals = StopSignals::listen()?;
    let stop = CancellationToken::new();
    let token = stop.clone();
    tasks.spawn(async move {
        let first = signals.wait().await;
        tracing::info!(
            event = "stop_requested",
            signal = first,
            "stopping: finishing what is under way"
        );
        token.cancel();
        let mut window = std::pin::pin!(tokio::time::sleep(DUPLICATE_WINDOW));
        let name = loop {
            tokio::select! {
                () = &mut window => break signals.wait().await,
                name = signals.wait() => {
                    if name != first {
                        break name;
                    }
                }
            }
        };
        tracing::warn!(
            event = "stop_forced",
            signal = name,
            "received a second signal; exiting without waiting for the drain"
        );
        postrider_telemetry::logging::flush();
        std::process::exit(i32::from(INTERRUPTED));
    });
    Ok(stop)
}
