//! Runs a statement in the application's transaction, with `mysql_async` or `sqlx`.

use async_trait::async_trait;
use mysql_async::prelude::Queryable;
use postrider_core::Result;

use crate::connections::{Session, fetch};
use crate::error::mysql_error;
use crate::row::Row;
pub(crate) use sealed::{Argument, Call};

mod sealed {
    pub enum Argument {
        Text(Option<String>),
        Bytes(Vec<u8>),
    }

    #[async_trait::async_trait]
    pub trait Call: Send {
        /// Returns whether the statement's result is `true`, or the count 1.
        async fn call(
            &mut self,
            action: &'static str,
            sql: &'static str,
            arguments: Vec<Argument>,
        ) -> postrider_core::Result<bool>;
    }
}

/// A transaction of `mysql_async` or `sqlx`, or a connection on which one is open.
pub trait OutboxTransaction: Call {}

impl Argument {
    pub(crate) fn from_text(text: impl ToString) -> Self {
        Self::Text(Some(text.to_string()))
    }
}

macro_rules! implement {
    ($function:ident: $($driver:ty),*) => {$(
        impl OutboxTransaction for $driver {}

        #[async_trait]
        impl Call for $driver {
            async fn call(
                &mut self,
                action: &'static str,
                sql: &'static str,
                arguments: Vec<Argument>,
            ) -> Result<bool> {
                $function(self, action, sql, arguments).await
            }
        }
    )*};
}

implement!(call_session: Session<'_>);
implement!(call_mysql_async: mysql_async::Conn, mysql_async::Transaction<'_>);
#[cfg(feature = "sqlx")]
implement!(call_sqlx: sqlx::MySqlConnection, sqlx::Transaction<'_, sqlx::MySql>);

fn to_values(arguments: Vec<Argument>) -> Vec<mysql_async::Value> {
    let convert = |argument| match argument {
        Argument::Text(text) => mysql_async::Value::from(text),
        Argument::Bytes(bytes) => bytes.into(),
    };
    arguments.into_iter().map(convert).collect()
}

fn is_true(row: Option<Row>) -> Result<bool> {
    row.map_or(Ok(false), |row| Ok(matches!(row.read_text(0)?, "true" | "1")))
}

async fn call_session(
    session: &mut Session<'_>,
    _action: &str,
    sql: &str,
    arguments: Vec<Argument>,
) -> Result<bool> {
    is_true(session.query(sql, to_values(arguments)).await?.pop())
}

async fn call_mysql_async(
    driver: &mut impl Queryable,
    action: &str,
    sql: &str,
    arguments: Vec<Argument>,
) -> Result<bool> {
    let rows = fetch(driver, sql, to_values(arguments)).await;
    is_true(rows.map_err(|error| mysql_error(action, error))?.pop().map(Row))
}

#[cfg(feature = "sqlx")]
async fn call_sqlx(
    driver: &mut sqlx::MySqlConnection,
    action: &str,
    sql: &'static str,
    arguments: Vec<Argument>,
) -> Result<bool> {
    use sqlx::{Executor as _, Row as _};
    let convert = |error| crate::error::sqlx_error(action, error);
    if arguments.is_empty() {
        return driver.execute(sqlx::raw_sql(sql)).await.map(|_| false).map_err(convert);
    }
    let mut query = sqlx::query::<sqlx::MySql>(sql);
    for argument in arguments {
        query = match argument {
            Argument::Text(text) => query.bind(text),
            Argument::Bytes(bytes) => query.bind(bytes),
        };
    }
    let Some(row) = driver.fetch_all(query).await.map_err(convert)?.pop() else { return Ok(false) };
    Ok(row.try_get_unchecked::<&str, _>(0).map_err(convert)? == "true")
}
