//! Posts how many events a relay's sinks have discarded, so that `status` can add the counts up.
//!
//! Invariant: a relay writes only after it has discarded an event.

use std::collections::BTreeMap;

use postrider_adapter::OpenSource;
use postrider_core::{ConsumerName, GroupName, Notice, pluralise};

use crate::bulletin::{Bulletin, ROUND};
use crate::running::RunningRelay;

/// The subject of the reports. It is a stored format.
const SUBJECT: &str = "discards";

type Counts = BTreeMap<ConsumerName, u64>;

/// Renews this relay's counts for ever. They expire soon after the relay has ended.
pub(crate) async fn share(relay: RunningRelay, group: GroupName) {
    let mut bulletin = Bulletin::about(&relay.opened.store, &group, SUBJECT, relay.id.as_str());
    loop {
        tokio::time::sleep(ROUND).await;
        let sinks = relay.status.snapshot().sinks.into_iter().filter(|sink| sink.discarded > 0);
        let counts = Counts::from_iter(sinks.map(|sink| (sink.name, sink.discarded)));
        if !counts.is_empty() {
            // The relay itself reports a database that fails.
            let _ = bulletin.exchange(&counts).await;
        }
    }
}

/// Returns one sentence for each sink for which the group's running relays have discarded events.
pub async fn describe_discards(opened: &OpenSource, group: &GroupName) -> Vec<Notice> {
    let reports = Bulletin::about(&opened.store, group, SUBJECT, "").read::<Counts>().await;
    let mut totals = Counts::new();
    for (sink, count) in reports.unwrap_or_default().into_values().flatten() {
        let total = totals.entry(sink).or_default();
        *total = total.saturating_add(count);
    }
    let describe = |(sink, count): (ConsumerName, u64)| {
        Notice::from(format!(
            "sink {sink} has discarded {} for lack of a queue since its relays started, and counts \
             them as published",
            pluralise(count, "event")
        ))
        .with_remedy("the log lines event_discarded name the routing keys")
    };
    totals.into_iter().map(describe).collect()
}
