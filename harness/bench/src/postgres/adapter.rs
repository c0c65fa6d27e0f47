//! Lets `postrider-app` prepare its statement once for each connection, as it does with sqlx,
//! SeaORM and Diesel. Its own adapter for `tokio-postgres` prepares nothing.

use postrider_app::BoxError;
use postrider_app::adapter::{AsyncTransaction, Dialect, Value, async_trait};
use postrider_store_postgres::deadpool_postgres::Transaction;
use postrider_store_postgres::tokio_postgres::types::ToSql;

pub(super) struct Prepared<'a>(pub(super) &'a Transaction<'a>);

#[async_trait]
impl AsyncTransaction for Prepared<'_> {
    fn dialect(&self) -> Option<Dialect> {
        Some(Dialect::Postgres)
    }

    async fn query_texts(
        &mut self,
        sql: &str,
        values: &[Value<'_>],
    ) -> Result<Vec<String>, BoxError> {
        let texts = Vec::from_iter(values.iter().map(Value::as_text));
        let values = Vec::from_iter(texts.iter().map(|text| text as &(dyn ToSql + Sync)));
        let rows = self.0.query(&self.0.prepare_cached(sql).await?, &values).await?;
        rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    fn is_known_open(&mut self) -> bool {
        true
    }
}
