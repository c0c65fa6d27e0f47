//! Tests of the cursor file: reopening, locking and damage.

use std::collections::BTreeMap;

use postrider_core::ErrorKind;
use postrider_feed_client::{CursorStore, FileCursors};

#[tokio::test]
async fn cursors_outlive_their_reader_and_a_second_reader_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("cursors.json");
    let first = FileCursors::open(&path).unwrap();
    for (partition, cursor) in [(0, "a"), (7, "b"), (0, "c")] {
        first.save(partition, cursor).await.unwrap();
    }
    assert!(FileCursors::open(&path).unwrap_err().to_string().contains("its own file"));
    drop(first);
    let second = FileCursors::open(&path).unwrap();
    let saved = BTreeMap::from([(0, "c".to_owned()), (7, "b".to_owned())]);
    assert_eq!(second.load().await.unwrap(), saved);
    second.clear().await.unwrap();
    drop(second);
    assert!(FileCursors::open(&path).unwrap().load().await.unwrap().is_empty());
}

#[test]
fn a_damaged_file_is_not_taken_for_a_first_start() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("cursors.json");
    std::fs::write(&path, "").unwrap();
    assert_eq!(FileCursors::open(&path).unwrap_err().kind(), ErrorKind::Corrupt);
}
