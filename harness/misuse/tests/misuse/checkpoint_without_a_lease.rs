use postrider::{ConsumerName, Position, sqlite::SqliteStore};
use postrider_core::{Checkpoints, Tally};

async fn advance(store: &SqliteStore, consumer: &ConsumerName, position: &Position) {
    let _ = store.advance(consumer, position, Tally::default()).await;
}

fn main() {}
