//! What every store promises of the history.
//!
//! Invariant: of two writers of one number, exactly one succeeds.

use postrider_core::limits::{HISTORY_ENTRIES, MAX_HISTORY_ENTRY_BYTES};
use postrider_core::{History, Leases, Timestamp};

use super::{StoreHarness, TTL, acquire_lease, partition};
use crate::samples::group;

pub(super) async fn insert(history: &dyn History, number: u64, text: &str) -> bool {
    history.insert_row(number, text).await.expect("the store answers")
}

async fn read_numbers(history: &dyn History, before: Option<u64>, limit: usize) -> Vec<u64> {
    let rows = history.read_rows(before, limit).await.expect("the history is readable");
    rows.iter().map(|row| row.number).collect()
}

/// A second write of a number changes nothing, and says so.
pub async fn a_number_is_written_once<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    assert_eq!(store.read_rows(None, 10).await.expect("read"), []);
    assert!(insert(&*store, 1, "first").await);
    assert!(!insert(&*store, 1, "second").await);
    let rows = store.read_rows(None, 10).await.expect("read");
    assert_eq!(rows.iter().map(|row| (row.number, &*row.text)).collect::<Vec<_>>(), [(1, "first")]);
    assert!(rows[0].at > Timestamp::default(), "the row has a time");
}

/// Entries come by number, not by the number's text, and `before` excludes its own number.
pub async fn entries_come_newest_first_and_by_page<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    for number in 1..=11 {
        assert!(insert(&*store, number, "{}").await);
    }
    assert_eq!(read_numbers(&*store, None, 3).await, [11, 10, 9]);
    assert_eq!(read_numbers(&*store, Some(9), 2).await, [8, 7]);
    assert_eq!(read_numbers(&*store, Some(3), usize::MAX).await, [2, 1]);
    assert_eq!(read_numbers(&*store, Some(u64::MAX), 1).await, [11]);
    assert_eq!(read_numbers(&*store, Some(1), 5).await, [0; 0]);
    assert_eq!(read_numbers(&*store, None, 0).await, [0; 0]);
}

/// A write deletes exactly the entries that are [`HISTORY_ENTRIES`] or more behind it.
pub async fn only_the_newest_entries_are_kept<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let newest = HISTORY_ENTRIES + 2;
    for number in [1, 2, 3, newest] {
        assert!(insert(&*store, number, "{}").await);
    }
    assert_eq!(read_numbers(&*store, None, 10).await, [newest, 3]);
}

/// An entry of [`MAX_HISTORY_ENTRY_BYTES`] keeps every character.
pub async fn the_largest_entry_comes_back_whole<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let mut text = "'\"\\é日🚲 ".repeat(1_000);
    text.push_str(&"x".repeat(MAX_HISTORY_ENTRY_BYTES - text.len()));
    assert!(insert(&*store, 1, &text).await);
    let rows = store.read_rows(None, 1).await.expect("read");
    assert!(rows[0].text == text, "the entry has changed");
}

/// If a heartbeat reports a number, it is the newest one.
pub async fn a_heartbeat_reports_no_stale_number<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let held = acquire_lease(&harness, &partition(0, 1), "one", TTL).await;
    for newest in 0..3 {
        let beat = store.heartbeat(&group("relays"), &[&held], TTL).await.expect("renewed");
        let reported = beat.news.and_then(|news| news.revision);
        assert!(reported.is_none_or(|number| number == newest), "{reported:?} is not {newest}");
        assert!(insert(&*store, newest + 1, "{}").await);
        assert!(!insert(&*store, 1, "{}").await);
    }
}
