//! One transaction moves the checkpoints of several partitions.

use std::sync::Arc;

use postrider_conformance::samples::{consumer, event};
use postrider_core::{Advance, Checkpoints, ErrorKind, Position, Tally};
use postrider_servers::mysql::Version;

use crate::support::{Fixture, only};

/// Returns moves to three events. The checkpoint is at the first.
async fn plan_moves(fixture: &Fixture) -> Vec<Advance> {
    fixture.append(&[1, 2, 3].map(|number| event("k", number))).await;
    let lease = Arc::new(fixture.acquire().await);
    let tally = Tally::default();
    let entries = fixture.read_after(&Position::START).await;
    let first = entries[0].position();
    fixture.store.advance(&lease, &consumer("sink"), first, tally).await.expect("moved");
    let positions = entries.iter().map(|entry| entry.position().clone());
    positions.map(|to| Advance { lease: Arc::clone(&lease), to, tally }).collect()
}

#[tokio::test]
async fn a_failover_that_loses_a_round_fences_its_lease() {
    let fixture = Fixture::quick(Version::V9, 1).await;
    let moves = plan_moves(&fixture).await;
    let sink = consumer("sink");
    let moved = fixture.store.advance_together(&sink, &moves[1..2]).await;
    assert_eq!(moved.expect("written"), [only()]);
    fixture.sql("UPDATE postrider_leases SET writes = writes - 1");
    assert_eq!(fixture.store.advance_together(&sink, &moves[2..]).await.expect("answered"), []);
    let Advance { lease, to, tally, .. } = &moves[2];
    let alone = fixture.store.advance(lease, &sink, to, *tally).await;
    assert_eq!(alone.map_err(|error| error.kind()), Err(ErrorKind::Fenced));
}

#[tokio::test]
async fn a_round_leaves_out_a_position_that_the_feed_has_lost() {
    let fixture = Fixture::quick(Version::V9, 1).await;
    let moves = plan_moves(&fixture).await;
    fixture.sql("DELETE FROM postrider_feed ORDER BY position DESC LIMIT 1");
    let moved = fixture.store.advance_together(&consumer("sink"), &moves[2..]).await;
    assert_eq!(moved.expect("answered"), []);
}
