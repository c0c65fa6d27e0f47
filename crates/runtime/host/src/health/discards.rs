//! Posts how many events a relay's sinks have discarded, so that `status` can add the counts up.
//!
//! Invariant: a relay writes only after it has discarded an event.

use std::collections::BTreeMap;
use std::sync::Arc;

use postrider_adapter::OpenSource;
use postrider_core::{ConsumerName, GroupName, Notice, pluralise};
use serde_json::json;

use crate::bulletin::{Bulletin, Posting, ROUND};
use crate::running::RunningRelay;

/// The subject of the postings. Each detail is a JSON array of a sink's name and its count.
const SUBJECT: &str = "discards-1";

/// Renews this relay's counts for ever. They expire soon after the relay has ended.
pub(crate) async fn share(relay: RunningRelay, group: GroupName) {
    let leases = Arc::clone(&relay.opened.store.leases);
    let Some(mut bulletin) = Bulletin::new(leases, &group, SUBJECT, relay.id.as_str()) else {
        return;
    };
    loop {
        tokio::time::sleep(ROUND).await;
        let sinks = relay.status.snapshot().sinks.into_iter().filter(|sink| sink.discarded > 0);
        let details = Vec::from_iter(sinks.map(|it| json!([it.name, it.discarded]).to_string()));
        if !details.is_empty() {
            // The relay itself reports a database that fails.
            let _ = bulletin.exchange(&Posting { head: relay.id.to_string(), details }).await;
        }
    }
}

/// Returns one sentence for each sink for which the group's running relays have discarded events.
pub async fn describe_discards(opened: &OpenSource, group: &GroupName) -> Vec<Notice> {
    let bulletin = Bulletin::new(Arc::clone(&opened.store.leases), group, SUBJECT, "");
    let Some(bulletin) = bulletin else { return Vec::new() };
    let mut totals = BTreeMap::<ConsumerName, u64>::new();
    for posting in bulletin.read().await.unwrap_or_default().into_values() {
        let parse = |text: &String| serde_json::from_str::<(ConsumerName, u64)>(text).ok();
        // A reader may get a count beside the one that replaces it, so only the highest stays.
        let mut counts = Vec::from_iter(posting.details.iter().filter_map(parse));
        counts.sort();
        for (sink, count) in BTreeMap::from_iter(counts) {
            let total = totals.entry(sink).or_default();
            *total = total.saturating_add(count);
        }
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
