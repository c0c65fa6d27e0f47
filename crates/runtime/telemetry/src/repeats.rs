//! Logs one line a minute about a member's database, not one for each partition and task.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use tracing::field::Field;
use tracing::{Event, Level};
use tracing_subscriber::layer::Context;
use tracing_subscriber::{Layer, Registry};

/// The log events that a relay repeats when it loses its database and reconnects.
const REPEATED: [&str; 10] = [
    "group_leave_failed",
    "lag_unknown",
    "lease_expired",
    "lease_lost",
    "lease_release_failed",
    "operation_failed",
    "operation_recovered",
    "partition_listing_failed",
    "pruning_failed",
    "retention_lease_release_failed",
];
/// An error that lasts is logged again after this time, so none stays hidden.
const QUIET_FOR: Duration = Duration::from_secs(60);

/// The level and time of the last [`REPEATED`] line of a fleet's member. The level distinguishes a
/// failure from a recovery.
struct LastLine(Level, Instant);

pub(crate) struct RepeatLimit;

impl Layer<Registry> for RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, context: Context<'_, Registry>) -> bool {
        let mut spans = context.event_scope(event).into_iter().flatten();
        let Some(member) = spans.find(|span| span.name() == "member") else { return true };
        let mut is_repeated = false;
        event.record(&mut |field: &Field, value: &dyn Debug| {
            is_repeated |= field.name() == "event"
                && REPEATED.contains(&format!("{value:?}").trim_matches('"'));
        });
        if !is_repeated {
            return true;
        }
        let level = *event.metadata().level();
        let mut extensions = member.extensions_mut();
        let last = extensions.get_mut::<LastLine>();
        let is_due = last.is_none_or(|last| last.0 != level || last.1.elapsed() >= QUIET_FOR);
        if is_due {
            extensions.replace(LastLine(level, Instant::now()));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use tracing::error_span;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    struct Lines(Sender<()>);

    impl Layer<Registry> for Lines {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, Registry>) {
            self.0.send(()).unwrap();
        }
    }

    #[test]
    fn only_a_members_repeated_lines_are_left_out() {
        let (sender, lines) = channel();
        let subscriber = Registry::default().with(Lines(sender).and_then(RepeatLimit));
        let _default = tracing::subscriber::set_default(subscriber);
        let spans = [error_span!("member"), error_span!("member"), error_span!("route")];
        let counts = spans.map(|span| {
            let _entered = span.enter();
            tracing::warn!(event = "operation_failed");
            tracing::warn!(event = "lease_expired");
            tracing::warn!(event = "dead_letter_created");
            tracing::info!(event = "operation_recovered");
            lines.try_iter().count()
        });
        assert_eq!(counts, [3, 3, 4]);
    }
}
