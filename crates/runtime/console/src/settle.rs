//! Requeues, skips or drops a list of dead letters, for one route's page or for a whole fleet.

use anyhow::Result;
use postrider_core::{DeadLetterFilter, DeadLetterId, pluralise};
use postrider_host::error::SourceContext;
use postrider_host::settle::SettleAction;

use crate::call::Call;
use crate::grouping::CHUNK;

/// Changes the dead letters in chunks, with one entry in the history even if a chunk fails.
pub(crate) async fn settle_ids(
    call: &Call,
    (verb, name): (SettleAction, &str),
    filter: &DeadLetterFilter,
    mut ids: Vec<DeadLetterId>,
) -> Result<u64> {
    // Skip and drop the newest first. Removing the oldest first would unblock its key, and the
    // relay would send dead letters that a later chunk is meant to remove.
    if verb != SettleAction::Requeue {
        ids.reverse();
    }
    let store = &call.store()?.dead_letters;
    let mut count = 0;
    let mut changed = Ok(0);
    for chunk in ids.chunks(CHUNK) {
        let filter = DeadLetterFilter { ids: chunk.to_vec(), ..filter.clone() };
        changed = match verb {
            SettleAction::Requeue => store.requeue(&filter).await,
            SettleAction::Skip => store.skip(&filter).await,
            SettleAction::Drop => store.discard(&filter).await,
        };
        let Ok(more) = &changed else { break };
        count += more;
    }
    if count > 0 {
        let given = call.params.with("reason", None).with("expected", None);
        let parts: Vec<_> = given.iter().map(|(name, value)| format!("{name} {value}")).collect();
        let detail = format!("{}, {}", pluralise(count, "dead letter"), parts.join(", "));
        call.build_operator()?.record_done(name, detail).await;
    }
    changed.map(|_| count).source_context(format!("{name} dead letters, after {count} of them"))
}
