//! One statement moves the checkpoints of several partitions.

use std::sync::Arc;

use postrider_core::{Advance, Checkpoints, Feed, Position, Tally};
use postrider_servers::postgres::Version;

use crate::support::{Fixture, consumer, event, on_both_versions, p};

/// Gives each of three partitions a checkpoint, and returns moves to a later tick.
async fn plan_round(fixture: &Fixture) -> Vec<Advance> {
    let mut heads = Vec::<Position>::new();
    for _ in 0..2 {
        fixture.append(vec![event("k", "1")]).await;
        heads.push(fixture.store.head(&p(0, 3)).await.expect("the head"));
    }
    let tally = Tally::default();
    let mut round = Vec::new();
    for index in 0..3 {
        let lease = Arc::new(fixture.acquire(&p(index, 3), "one").await);
        fixture.store.advance(&lease, &consumer("sink"), &heads[0], tally).await.expect("moved");
        round.push(Advance { lease, to: heads[1].clone(), tally });
    }
    round
}

async fn a_round_leaves_out_a_locked_lease_and_a_locked_checkpoint(version: Version) {
    let fixture = Fixture::new(version, 3).await;
    let round = plan_round(&fixture).await;
    let other = fixture.connect().await;
    let lock = "BEGIN; UPDATE postrider.lease SET epoch = epoch WHERE partition = '0/3';
        UPDATE postrider.checkpoint SET dropped = dropped WHERE partition = '1/3'";
    other.batch_execute(lock).await.expect("locked");
    let moved = fixture.store.advance_together(&consumer("sink"), &round).await;
    assert_eq!(moved.expect("written"), [p(2, 3)]);
}

async fn a_round_leaves_out_a_tick_that_a_restore_has_lost(version: Version) {
    let fixture = Fixture::new(version, 3).await;
    let round = plan_round(&fixture).await;
    let lose = "DELETE FROM postrider.outbox_tick
        WHERE stamp = (SELECT max(stamp) FROM postrider.outbox_tick)";
    fixture.database.psql(lose).expect("deleted");
    let moved = fixture.store.advance_together(&consumer("sink"), &round).await;
    assert_eq!(moved.expect("answered"), []);
}

on_both_versions! {
    a_round_leaves_out_a_locked_lease_and_a_locked_checkpoint
    a_round_leaves_out_a_tick_that_a_restore_has_lost
}
