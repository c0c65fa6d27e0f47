//! Tells systemd that the relay has started, still runs, or stops.
//!
//! What lives here: the messages of `sd_notify`. What does not: what ready means (the relay).
//! Invariant: the watchdog asks what `/healthz` asks. A database or sink that is away causes no
//! restart, because a restart would not bring it back.

use std::time::Duration;

use postrider_console::Handle;
use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

/// The longest time between two messages.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Reports until it is dropped. Returns at once if systemd did not ask for messages.
pub(crate) async fn report(handle: Handle, stop: CancellationToken) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    // Three messages in each period of the watchdog, so that one may be late.
    let every = sd_notify::watchdog_enabled().map_or(REPORT_EVERY, |period| period / 3);
    let mut has_failed = false;
    loop {
        let is_stopping = stop.is_cancelled();

        // Every user can read this text, so it has no reasons.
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
