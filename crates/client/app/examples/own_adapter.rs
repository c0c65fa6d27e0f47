//! An adapter for `mysql_async`, and a program that appends with it.

use mysql_async::prelude::Queryable;
use postrider_app::adapter::{AsyncTransaction, Dialect, Value, async_trait};
use postrider_app::{BoxError, DomainEvent, Outbox};

/// Rust allows the implementation only because it names a type of your own.
struct MysqlAsync;

#[async_trait]
impl AsyncTransaction<MysqlAsync> for &mut mysql_async::Transaction<'_> {
    fn dialect(&self) -> Option<Dialect> {
        Some(Dialect::MySql)
    }

    async fn query_texts(
        &mut self,
        sql: &str,
        values: &[Value<'_>],
    ) -> Result<Vec<String>, BoxError> {
        let texts = Vec::from_iter(values.iter().map(Value::as_text));
        Ok(self.exec(sql, texts).await?)
    }
}

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderPlaced", version = 1)]
struct OrderPlaced {
    #[event(key)]
    order: i64,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut connection = mysql_async::Conn::from_url(std::env::var("DATABASE_URL")?).await?;
    let mut tx = connection.start_transaction(mysql_async::TxOpts::default()).await?;
    let ids = Outbox::new().append(&mut tx, &[OrderPlaced { order: 42 }.to_event()?]).await?;
    tx.commit().await?;
    println!("{}", ids[0]);
    Ok(())
}
