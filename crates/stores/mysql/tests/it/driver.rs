//! Lets the `Outbox` and the `Inbox` of `postrider-app` use `mysql_async`.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postrider_app::BoxError;
use postrider_app::adapter::{AsyncPool, AsyncTransaction, Dialect, Value, async_trait};

use crate::support::connect;

/// Opens a new connection to its URL for each transaction.
pub(crate) struct Connector(pub(crate) String);

#[async_trait]
impl AsyncTransaction<Connector> for &mut Conn {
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

#[async_trait]
impl AsyncPool<Connector> for Connector {
    type Guard = Conn;
    type Transaction = Conn;

    async fn begin_guard(&self) -> Result<Conn, BoxError> {
        let mut tx = connect(&self.0).await;
        tx.query_drop("BEGIN").await?;
        Ok(tx)
    }

    async fn commit(mut tx: Conn) -> Result<(), BoxError> {
        Ok(tx.query_drop("COMMIT").await?)
    }

    async fn roll_back(mut tx: Conn) -> Result<(), BoxError> {
        Ok(tx.query_drop("ROLLBACK").await?)
    }

    fn lend(tx: &mut Conn) -> &mut Conn {
        tx
    }

    fn adapt(tx: &mut Conn) -> Box<dyn AsyncTransaction<Connector> + '_> {
        Box::new(tx)
    }
}
