//! The adapter for tokio-postgres, and for the wrappers that its pools hand out.

use std::ops::Deref;

use async_trait::async_trait;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Transaction};

use crate::adapter::{AsyncTransaction, Dialect, Value};
use crate::transaction::Rows;

/// The `Driver` of types that dereference to a transaction.
pub struct WrappedTransaction;
/// The `Driver` of types that dereference to a client.
pub struct WrappedClient;

/// Takes one round trip and prepares nothing, so it also works through a pooler.
async fn query(client: &Client, sql: &str, values: &[Value<'_>]) -> Rows {
    let texts = Vec::from_iter(values.iter().map(Value::as_text));
    let typed = Vec::from_iter(texts.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)));
    client.query_typed(sql, &typed).await?.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

macro_rules! adapt {
    ([$($generics:tt)*] $driver:ty, $target:ty, $is_open:literal, $to_client:expr) => {
        adapt!(@one [$($generics)*] $driver, &$target, $is_open, $to_client);
        adapt!(@one [$($generics)*] $driver, &mut $target, $is_open, $to_client);
    };
    (@one [$($generics:tt)*] $driver:ty, $reference:ty, $is_open:literal, $to_client:expr) => {
        #[async_trait]
        impl<$($generics)*> AsyncTransaction<$driver> for $reference {
            fn dialect(&self) -> Option<Dialect> {
                Some(Dialect::Postgres)
            }

            async fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
                let client = $to_client(self);
                query(client, sql, values).await
            }

            fn is_known_open(&mut self) -> bool {
                $is_open
            }
        }
    };
}

adapt! { [] (), Transaction<'_>, true, Transaction::client }
adapt! { [] (), Client, false, std::convert::identity::<&Client> }
adapt! {
    ['t, W: Deref<Target = Transaction<'t>> + Send + Sync]
    WrappedTransaction, W, true, Transaction::client
}
adapt! { [W: Deref<Target = Client> + Send + Sync] WrappedClient, W, false, W::deref }
