//! Warns when a sink's events go to the dead letters in large numbers.
//!
//! Invariant: there is at most one line a minute for each sink.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use postrider_core::ConsumerName;

use crate::metrics::Labels;
use crate::status::Snapshot;

const WINDOW: Duration = Duration::from_secs(60);
/// The alarm is raised above this percentage of parked events. The cause is then more likely the
/// sink than single events.
const MAX_PARKED_PERCENT: u64 = 1;

#[derive(Debug, Default)]
pub(crate) struct ParkedAlarm(HashMap<ConsumerName, SinkSamples>);

#[derive(Debug, Default)]
struct SinkSamples {
    /// The sink's totals in the newest sample that is at least `WINDOW` old.
    before_window: Totals,
    samples: VecDeque<(Duration, Totals)>,
    quiet_until: Duration,
}

#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    parked: u64,
    published: u64,
}

impl ParkedAlarm {
    /// Takes a sample of each sink's counters, and raises or clears its alarm.
    pub(crate) fn check(&mut self, labels: &Labels, snapshot: &Snapshot, now: Duration) {
        for sink in &snapshot.sinks {
            let history = self.0.entry(sink.name.clone()).or_default();
            while let Some(&(at, totals)) = history.samples.front()
                && at + WINDOW <= now
            {
                history.before_window = totals;
                history.samples.pop_front();
            }
            let totals = Totals { parked: sink.parked, published: sink.published };
            history.samples.push_back((now, totals));
            let parked = totals.parked.saturating_sub(history.before_window.parked);
            let events = parked + totals.published.saturating_sub(history.before_window.published);
            let is_raised = parked * 100 > events * MAX_PARKED_PERCENT;
            let label = labels.with_sink(&sink.name);
            metrics::gauge!("postrider_parked_alarm", label).set(f64::from(is_raised));
            if is_raised && now >= history.quiet_until {
                history.quiet_until = now + WINDOW;
                tracing::warn!(
                    event = "parked_rate_high",
                    sink = %sink.name, parked, events,
                    "over {MAX_PARKED_PERCENT} % of the last minute's events were parked; see \
                     `postrider dead-letters list` for the reasons"
                );
            }
        }
    }
}
