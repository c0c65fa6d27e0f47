//! A reader at the head takes the mover's last round from memory, and gets what the table has.

use postrider_conformance::samples::{WHOLE, event};
use postrider_core::{BatchLimit, ErrorKind, Feed, Position};
use postrider_servers::mysql::Version;
use postrider_servers::wait::DEADLINE;
use postrider_store_mysql::{MySqlConfig, MySqlStore};

use crate::support::{Fixture, only};

on_all_servers! {
    the_round_of_another_relay_is_not_skipped
    a_page_keeps_its_limit_and_equals_the_table
    a_position_from_a_lost_round_is_fenced
    a_waiting_reader_is_woken_for_a_commit_of_another_process
}

/// Returns the position of a reader that has just taken event 1 from a round.
async fn reach_head(version: Version) -> (Fixture, Position) {
    let fixture = Fixture::quick(version, 1).await;
    fixture.append(&[event("a", 1)]).await;
    let page = fixture.store.read(&only(), &Position::START, WHOLE).await.unwrap();
    (fixture, page.position)
}

async fn the_round_of_another_relay_is_not_skipped(version: Version) {
    let (fixture, head) = reach_head(version).await;
    let other = MySqlStore::open(MySqlConfig::new(fixture.database.url())).await.unwrap();
    fixture.append(&[event("a", 2)]).await;
    other.head(&only()).await.unwrap();
    // Another reader of this process sees the new head, so the next round leaves a tail.
    fixture.store.read(&only(), &Position::START, WHOLE).await.unwrap();
    fixture.append(&[event("a", 3)]).await;
    assert_eq!(fixture.read_numbers(&head).await, [2, 3]);
}

async fn a_page_keeps_its_limit_and_equals_the_table(version: Version) {
    let (fixture, head) = reach_head(version).await;
    fixture.append(&[event("a", 2), event("b", 3), event("a", 4)]).await;
    let limit = BatchLimit { records: 2, ..WHOLE };
    let page = fixture.store.read(&only(), &head, limit).await.unwrap();
    assert_eq!(fixture.read_numbers(&page.position).await, [4]);
    assert_eq!(page.entries, fixture.read_after(&head).await[..2]);
}

async fn a_waiting_reader_is_woken_for_a_commit_of_another_process(version: Version) {
    let (fixture, head) = reach_head(version).await;
    fixture.append(&[event("a", 2)]).await;
    tokio::time::timeout(DEADLINE, fixture.store.changed_after(&head)).await.unwrap();
    assert_eq!(fixture.read_numbers(&head).await, [2]);
}

async fn a_position_from_a_lost_round_is_fenced(version: Version) {
    let (fixture, head) = reach_head(version).await;
    fixture.sql("DELETE FROM postrider_feed");
    fixture.append(&[event("a", 2), event("a", 3)]).await;
    let refused = fixture.store.read(&only(), &head, WHOLE).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Fenced);
}
