//! What every store promises of named records.
//!
//! Invariant: of two writers of one version, exactly one succeeds.

use postrider_core::limits::MAX_RECORD_BYTES;
use postrider_core::{Action, Control, Leases, NamedRecords, RelayStore};
use tokio::task::JoinSet;

use super::{StoreHarness, TTL, acquire_lease, partition};
use crate::samples::{group, relay};

async fn list(store: &dyn NamedRecords, kind: &str) -> Vec<String> {
    let all = store.read_records(kind).await.expect("the records are readable");
    let mut all =
        Vec::from_iter(all.iter().map(|it| format!("{} {} {}", it.name, it.version, it.text)));
    all.sort();
    all
}

async fn drain(store: RelayStore, name: String) -> u64 {
    let [actor, verb, detail, reason] = ["ada", "drain", "", ""].map(str::to_owned);
    let control = [Control::Drain { group: group("relays"), relay: relay(&name) }];
    let action = Action { actor, verb, detail, reason };
    store.record(&action, &|_| false, &control).await.expect("recorded")
}

/// A write or a deletion that names another version changes nothing.
pub async fn a_record_changes_only_from_the_version_that_was_read<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    for (kind, name, version, text, is_written) in [
        ("k", "a", 1, "absent", false),
        ("k", "a", 0, "first", true),
        ("k", "a", 0, "taken", false),
        ("k", "a", 1, "second", true),
        ("k", "a", 1, "stale", false),
        ("k", "A/é", 0, "another name", true),
        ("other", "a", 0, "another kind", true),
    ] {
        let written = store.write_record(kind, name, version, text).await;
        assert_eq!(written.expect("the store answers"), is_written, "{text}");
    }
    store.delete_record("k", "a", 1).await.expect("the store answers");
    assert_eq!(list(&*store, "k").await, ["A/é 1 another name", "a 2 second"]);
    store.delete_record("k", "a", 2).await.expect("deleted");
    assert_eq!(list(&*store, "k").await, ["A/é 1 another name"]);
    assert_eq!(list(&*store, "other").await, ["a 1 another kind"]);
    assert!(store.read_records("k").await.expect("read")[0].age < TTL, "the record is fresh");
}

/// Writers that record at once get consecutive numbers, and every control is in force afterwards.
pub async fn concurrent_changes_lose_no_control<H: StoreHarness>() {
    const WRITERS: u64 = 8;
    let harness = H::fresh(1).await;
    let store = RelayStore::from(harness.store());
    let writers = (0..WRITERS).map(|writer| drain(store.clone(), format!("relay-{writer}")));
    let mut numbers = JoinSet::from_iter(writers).join_all().await;
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=WRITERS));
    let controls = store.read_controls().await.expect("read");
    let mut numbers = Vec::from_iter(controls.iter().map(|active| active.number));
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=WRITERS), "{controls:?}");
}

/// A record of [`MAX_RECORD_BYTES`] keeps every character.
pub async fn the_largest_record_comes_back_whole<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let mut text = "'\"\\é日🚲 ".repeat(1_000);
    text.push_str(&"x".repeat(MAX_RECORD_BYTES - text.len()));
    assert!(store.write_record("k", &"n".repeat(255), 0, &text).await.expect("written"));
    assert!(store.read_records("k").await.expect("read")[0].text == text, "the text has changed");
}

/// If a heartbeat reports a revision, it counts each change of what is wanted, and no other record.
pub async fn a_heartbeat_reports_each_change<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = RelayStore::from(harness.store());
    let held = acquire_lease(&harness, &partition(0, 1), "one", TTL).await;
    assert!(store.records.write_record("report", "one", 0, "{}").await.expect("written"));
    drain(store.clone(), "one".to_owned()).await;
    for revision in 2..5 {
        let mut wanted = store.read_wanted().await.expect("read");
        assert_eq!(wanted.revision, revision);
        let beat = harness.store().heartbeat(&group("relays"), &[&held], TTL).await;
        let reported = beat.expect("renewed").news.and_then(|news| news.revision);
        assert!(reported.is_none_or(|it| it == revision), "{reported:?} is not {revision}");
        assert!(store.replace_wanted(&mut wanted).await.expect("written"));
    }
}
