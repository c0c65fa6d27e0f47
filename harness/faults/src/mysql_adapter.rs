//! Lets `postrider-app` append through `mysql_async`, for which it has no feature.

use postrider_app::BoxError;
use postrider_app::adapter::{AsyncTransaction, Dialect, Value, async_trait};
use postrider_store_mysql::mysql_async::Transaction;
use postrider_store_mysql::mysql_async::prelude::Queryable;

pub(crate) struct MysqlAsync;

#[async_trait]
impl AsyncTransaction<MysqlAsync> for &mut Transaction<'_> {
    fn dialect(&self) -> Option<Dialect> {
        Some(Dialect::MySql)
    }

    async fn query_texts(
        &mut self,
        sql: &str,
        values: &[Value<'_>],
    ) -> Result<Vec<String>, BoxError> {
        Ok(self.exec(sql, Vec::from_iter(values.iter().map(Value::as_text))).await?)
    }
}
