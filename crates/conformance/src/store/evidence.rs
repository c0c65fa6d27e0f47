//! What every store promises to the operator who examines dead letters: attempts and heads.
//!
//! Invariant: a log belongs to one dead letter, and leaves with it.

use postrider_core::DeadLetterState::{Parked, Skipped};
use postrider_core::limits::{MAX_ANSWER_BYTES, MAX_LOGGED_ATTEMPTS};
use postrider_core::{
    AttemptLog, DeadLetterFilter, DeadLetterHead, DeadLetterId, DeadLetters, Entry, Error,
    Evidence, HeldLease, Malformed, NewDeadLetter, Timestamp, codes,
};

use super::dead_letters::{dead_letter, requeue_all};
use super::{StoreHarness, TTL, acquire_lease, append, partition, read_all};
use crate::samples::{consumer, event, key};

fn make_log(attempts: usize, answer: &str) -> AttemptLog {
    let error = Error::permanent("refused").with_code(codes::NET_LOGIN);
    let error = error.with_evidence(Evidence::new(422, answer));
    let mut log = AttemptLog::default();
    (0..attempts as u64).for_each(|ms| log.push(error.to_attempt(Timestamp::from_millis(ms))));
    log
}

/// Returns a lease, and dead letters that are not written yet.
async fn prepare<H: StoreHarness>(harness: &H, count: u64) -> (HeldLease, Vec<NewDeadLetter>) {
    append(harness, &(0..count).map(|number| event("a", number)).collect::<Vec<_>>()).await;
    let records = read_all(&*harness.store(), &partition(0, 1)).await;
    let letters = records.iter().map(|record| dead_letter(record, Parked)).collect();
    (acquire_lease(harness, &partition(0, 1), "one", TTL).await, letters)
}

async fn list_ids(store: &impl DeadLetters) -> Vec<DeadLetterId> {
    let heads = store.list_heads(&DeadLetterFilter::default(), None, 100).await.expect("listed");
    heads.iter().map(|head| head.id).collect()
}

/// Parking again, a requeue and a refusal without a log all keep the log.
pub async fn a_log_is_kept_until_it_is_replaced_or_its_letter_leaves<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let (lease, mut letters) = prepare(&harness, 2).await;
    let logs = [make_log(1, "<b>'vat_id'\0\\ 東京 🐎\n"), make_log(2, "no")];
    for log in &logs {
        letters[0].log = log.clone();
        store.park(&lease, &consumer("sink"), &letters).await.expect("parked");
    }
    let ids = list_ids(&*store).await;
    assert_eq!(store.attempt_log(ids[1]).await.expect("readable"), AttemptLog::default());
    requeue_all(&*store).await;
    store
        .refuse(&lease, ids[0], Parked, "paused", 0, &AttemptLog::default())
        .await
        .expect("refused");
    assert_eq!(store.attempt_log(ids[0]).await.expect("readable"), logs[0]);
    requeue_all(&*store).await;
    store.refuse(&lease, ids[0], Parked, "again", 1, &logs[1]).await.expect("refused");
    assert_eq!(store.attempt_log(ids[0]).await.expect("readable"), logs[1]);
    store.discard(&DeadLetterFilter::default()).await.expect("dropped");
    assert_eq!(store.attempt_log(ids[0]).await.expect("readable"), AttemptLog::default());
}

/// Together they are more than a store may fit into one batch.
pub async fn the_largest_logs_stay_with_their_letters<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let (lease, mut letters) = prepare(&harness, 30).await;
    let quotes = "\"".repeat(MAX_ANSWER_BYTES);
    let logs: Vec<_> =
        (0..30).map(|at| make_log(MAX_LOGGED_ATTEMPTS, &format!("{at}{quotes}"))).collect();
    letters.iter_mut().zip(&logs).for_each(|(letter, log)| letter.log = log.clone());
    store.park(&lease, &consumer("sink"), &letters).await.expect("parked");
    let ids = list_ids(&*store).await;
    for at in [0, 15, 29] {
        assert_eq!(store.attempt_log(ids[at]).await.expect("readable"), logs[at], "{at}");
    }
}

/// Every filter and page gives the heads of the dead letters that `list` gives.
pub async fn heads_agree_with_whole_letters<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let (lease, mut letters) = prepare(&harness, 4).await;
    letters[1].state = Skipped;
    letters[2].entry = Entry::Malformed(Malformed {
        position: letters[2].entry.position().clone(),
        appended_at: letters[2].entry.appended_at(),
        key: None,
        reason: "key is missing".to_owned(),
        raw: "?".into(),
    });
    store.park(&lease, &consumer("sink"), &letters).await.expect("parked");
    let ids = list_ids(&*store).await;
    let all = DeadLetterFilter::default;
    for (filter, count) in [
        (all(), 4),
        (DeadLetterFilter { state: Some(Skipped), ..all() }, 1),
        (DeadLetterFilter { key: Some(key("a")), ..all() }, 3),
        (DeadLetterFilter { ids: ids[2..].to_vec(), ..all() }, 2),
        (DeadLetterFilter { consumer: Some(consumer("other")), ..all() }, 0),
    ] {
        assert_eq!(store.count(&filter).await.expect("counted"), count);
        for (after, limit) in [(None, 100), (Some(ids[0]), 2)] {
            let whole = store.list(&filter, after, limit).await.expect("listed");
            let heads = store.list_heads(&filter, after, limit).await.expect("listed");
            assert_eq!(heads, whole.iter().map(DeadLetterHead::from).collect::<Vec<_>>());
        }
    }
}
