//! Tests an entity with `enablePartitioning`.
//!
//! Invariant: a batch has one partition key, and a repeated message keeps its partition key.

use std::time::Duration;

use postrider_servicebus_emulator::Entity;

use crate::{Bus, QUEUE, confirm, ids, record};

#[tokio::test]
async fn a_partitioned_entity_takes_every_batch_and_drops_repetitions() {
    let bus = Bus::with(Entity {
        enable_partitioning: true,
        requires_session: true,
        duplicate_detection_window: Some(Duration::from_secs(600)),
        ..Entity::default()
    })
    .await;
    let records: Vec<_> = (0..12).map(|n| record(n, &format!("k{}", n % 3), b"{}")).collect();
    let sink = bus.sink();
    confirm(&sink, &records[..7]).await;
    confirm(&sink, &records).await;
    for key in 0..3 {
        let of_key: Vec<_> = records.iter().skip(key).step_by(3).cloned().collect();
        assert_eq!(bus.session_ids(&format!("k{key}")), ids(&of_key));
    }
    let counts = bus.emulator.entity(QUEUE).counts();
    assert_eq!((counts.batches, counts.rejected), (6, 0));
}
