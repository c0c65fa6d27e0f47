//! Tells systemd that the relay has started, still runs, or stops.
//!
//! Invariant: like `/healthz`, the watchdog checks only that the process responds. An unreachable
//! database or sink causes no restart, because a restart would not help.

use std::time::Duration;

use postrider_console::Handle;
use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

/// The longest time between two notifications to systemd.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Notifies systemd until the future is dropped. Returns at once if `NOTIFY_SOCKET` is not set.
pub(crate) async fn report(handle: Handle, stop: CancellationToken) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    // Send three notifications in each watchdog period, so that one of them may be late.
    let every = sd_notify::watchdog_enabled().map_or(REPORT_EVERY, |period| period / 3);
    let mut has_failed = false;
    loop {
        let is_stopping = stop.is_cancelled();

        // Every local user can read this status, so it does not say why the relay is not ready.
        let (state, text) = match (is_stopping, handle.is_ready()) {
            (true, _) => (NotifyState::Stopping, "draining"),
            (false, true) => (NotifyState::Ready, "ready"),
            (false, false) => (NotifyState::Ready, "not ready; see the log or postrider status"),
        };
        let message = [state, NotifyState::Watchdog, NotifyState::Status(text)];
        // Sending blocks while systemd's queue is full.
        let sent = tokio::task::spawn_blocking(move || sd_notify::notify(&message)).await;
        if let Ok(Err(error)) = sent
            && !std::mem::replace(&mut has_failed, true)
        {
            tracing::warn!(
                event = "systemd_notify_failed",
                %error,
                "cannot notify systemd; check NOTIFY_SOCKET"
            );
        }
        tokio::select! {
            () = stop.cancelled(), if !is_stopping => {}
            () = tokio::time::sleep(every.min(REPORT_EVERY)) => {}
        }
    }
}
