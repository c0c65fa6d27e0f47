fn main() {
use postrider::mysql::{Outbox, mysql_async};

async fn save(pool: &mysql_async::Pool, event: postrider::NewEvent) -> Result<(), Box<dyn std::error::Error>> {
    let mut tx = pool.start_transaction(Default::default()).await?;
    Outbox::new().append(&mut tx, &[event]).await?;
    Ok(tx.commit().await?)
}
}
