use postrider::DomainEvent;
use postrider::sqlite::rusqlite::{Connection, TransactionBehavior::Immediate};
use postrider::sqlite::{SqliteConfig, SqliteStore};

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderPlaced", version = 1)]
struct OrderPlaced {
    #[event(key)]
    order: u64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = SqliteStore::open(SqliteConfig::new("shop.db")).await?;
    let mut shop = Connection::open("shop.db")?;

    let mut tx = shop.transaction_with_behavior(Immediate)?;
    tx.execute("INSERT INTO orders (id, total) VALUES (42, 1999)", [])?;
    store.outbox().append(&mut tx, &[OrderPlaced { order: 42 }.to_event()?])?;
    tx.commit()?;
    store.ring(); // Wakes a relay in this process. Other relays notice the commit themselves.
    Ok(())
}
