//! The requests for the async drivers.

use std::sync::Arc;
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use postrider_app::Outbox;
use serde_json::{Value, json};

use crate::blocking;
use crate::inbox::Run;
use crate::protocol::{Request, Result, show};
use crate::steps::{Call, play, session};

pub async fn transact(request: Arc<Request>) -> Result<Vec<Value>> {
    match (request.driver.as_str(), request.db.kind.as_str()) {
        ("diesel" | "rusqlite", _) => {
            tokio::task::spawn_blocking(move || blocking::transact(&request)).await?
        }
        ("sqlx", "postgres") => use_sqlx_postgres(&request).await,
        #[cfg(feature = "full")]
        _ => Box::pin(full::transact(&request)).await,
        #[cfg(not(feature = "full"))]
        _ => Err("this driver needs --full".into()),
    }
}

fn find_url(request: &Request) -> String {
    let scheme = if request.db.kind == "sqlite" { "sqlite://" } else { "" };
    format!("{scheme}{}", request.db.url)
}

/// Plays the steps in a transaction that has the methods `commit` and `rollback`.
macro_rules! finish {
    ($tx:expr, $request:ident) => {{
        let mut tx = $tx;
        let results = play(&mut tx, $request, &$request.steps).await;
        if results.is_ok() && $request.end == "commit" {
            tx.commit().await?;
        } else {
            let _ = tx.rollback().await;
        }
        results?
    }};
}

macro_rules! define_sqlx {
    ($name:ident, $sqlx:ident, $db:ident, $connection:ident, $to_sql:path) => {
        session!($sqlx::$connection, |tx, sql| $sqlx::Executor::execute(tx, $to_sql(sql)));
        session!($sqlx::Transaction<'_, $sqlx::$db>, |tx, sql| (**tx).run_sql(sql));

        async fn $name(request: &Request) -> Result<Vec<Value>> {
            use $sqlx::Connection;
            if let Some(run) = Run::new(request) {
                let pool = $sqlx::pool::PoolOptions::<$sqlx::$db>::new();
                let pool = pool.max_connections(run.pool_size().into());
                return run.play(pool.connect(&find_url(request)).await?).await;
            }
            let mut connection = $sqlx::$connection::connect(&find_url(request)).await?;
            if request.end == "none" {
                return play(&mut connection, request, &request.steps).await;
            }
            let results = finish!(connection.begin().await?, request);
            play(&mut connection, request, &request.after).await.and(Ok(results))
        }
    };
}

define_sqlx!(use_sqlx_postgres, sqlx, Postgres, PgConnection, sqlx::AssertSqlSafe);

/// Returns the nanoseconds of each append through the crate, and of each by hand.
pub async fn bench(request: &Request) -> Result<Vec<Value>> {
    let mut tx = sqlx::PgPool::connect(&request.db.url).await?.begin().await?;
    let event = &request.event;
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..request.count {
        let start = Instant::now();
        Outbox::new().append(&mut tx, &[event.build()?]).await?;
        times[0].push(start.elapsed().as_nanos());
        let start = Instant::now();
        let rows = json!([{
            "key": event.key, "topic": event.topic, "type": event.r#type,
            "content_type": "application/json",
            "base64": BASE64_STANDARD.encode(event.json.to_string()),
        }]);
        let append = sqlx::query("SELECT postrider.outbox_append_many($1, $2)");
        append.bind(rows.to_string()).bind("fail").fetch_one(&mut *tx).await?;
        times[1].push(start.elapsed().as_nanos());
    }
    Ok(times.map(|list| json!(list)).into())
}

#[cfg(feature = "full")]
mod full {
    use std::convert::identity;

    use deadpool_postgres::tokio_postgres::{Client, NoTls};
    use diesel_async::pooled_connection::{
        AsyncDieselConnectionManager, ManagerConfig, bb8, deadpool,
    };
    use diesel_async::sync_connection_wrapper::SyncConnectionWrapper;
    use diesel_async::{
        AsyncConnection, AsyncMysqlConnection, AsyncPgConnection, SimpleAsyncConnection,
        TransactionManager,
    };
    use sea_orm::{ConnectionTrait, TransactionTrait};

    use super::*;
    use crate::blocking::Setup;
    use crate::steps::Session;

    type AsyncSqliteConnection = SyncConnectionWrapper<diesel::SqliteConnection>;

    define_sqlx!(use_sqlx_mysql, sqlx, MySql, MySqlConnection, sqlx::AssertSqlSafe);
    define_sqlx!(use_sqlx_sqlite, sqlx, Sqlite, SqliteConnection, sqlx::AssertSqlSafe);
    define_sqlx!(use_old_postgres, sqlx_0_8, Postgres, PgConnection, identity);
    define_sqlx!(use_old_mysql, sqlx_0_8, MySql, MySqlConnection, identity);
    define_sqlx!(use_old_sqlite, sqlx_0_8, Sqlite, SqliteConnection, identity);
    session!(sea_orm::DatabaseTransaction, |tx, sql| tx.execute_unprepared(sql));
    session!(AsyncPgConnection, |tx, sql| tx.batch_execute(sql));
    session!(AsyncMysqlConnection, |tx, sql| tx.batch_execute(sql));
    session!(AsyncSqliteConnection, |tx, sql| tx.batch_execute(sql));
    session!(deadpool_postgres::ClientWrapper, |tx, sql| Client::batch_execute(tx, sql));
    session!(deadpool_postgres::Transaction<'_>, |tx, sql| tx.client().batch_execute(sql));

    pub async fn transact(request: &Request) -> Result<Vec<Value>> {
        match (request.driver.as_str(), request.db.kind.as_str(), Run::new(request)) {
            ("sqlx", "mysql", _) => use_sqlx_mysql(request).await,
            ("sqlx", ..) => use_sqlx_sqlite(request).await,
            ("sqlx-0.8", "postgres", _) => use_old_postgres(request).await,
            ("sqlx-0.8", "mysql", _) => use_old_mysql(request).await,
            ("sqlx-0.8", ..) => use_old_sqlite(request).await,
            ("sea-orm", ..) => use_sea_orm(request).await,
            ("tokio-postgres", ..) => use_tokio_postgres(request).await,
            (_, "postgres", None) => use_diesel::<AsyncPgConnection>(request).await,
            (_, "mysql", None) => use_diesel::<AsyncMysqlConnection>(request).await,
            (_, _, None) => use_diesel::<AsyncSqliteConnection>(request).await,
            (_, "postgres", Some(run)) => {
                let pool = deadpool::Pool::builder(configure::<AsyncPgConnection>(request));
                run.play(pool.max_size(run.pool_size().into()).build()?).await
            }
            (_, "mysql", Some(run)) => {
                let pool = bb8::Pool::builder().max_size(run.pool_size().into());
                run.play(pool.build(configure::<AsyncMysqlConnection>(request)).await?).await
            }
            (_, _, Some(run)) => {
                let pool = deadpool::Pool::builder(configure::<AsyncSqliteConnection>(request));
                run.play(pool.max_size(run.pool_size().into()).build()?).await
            }
        }
    }

    async fn use_sea_orm(request: &Request) -> Result<Vec<Value>> {
        let run = Run::new(request);
        let mut options = sea_orm::ConnectOptions::new(find_url(request));
        options.max_connections(run.as_ref().map_or(1, Run::pool_size).into());
        let db = sea_orm::Database::connect(options).await?;
        match run {
            Some(run) => run.play(db).await,
            None => Ok(finish!(db.begin().await?, request)),
        }
    }

    async fn use_tokio_postgres(request: &Request) -> Result<Vec<Value>> {
        let connector = deadpool_postgres::Manager::new(request.db.url.parse()?, NoTls);
        let pool = deadpool_postgres::Pool::builder(connector);
        if let Some(run) = Run::new(request) {
            return run.play(pool.max_size(run.pool_size().into()).build()?).await;
        }
        let mut client = pool.build()?.get().await?;
        if request.end == "none" {
            return play(&mut *client, request, &request.steps).await;
        }
        let results = finish!(client.transaction().await?, request);
        play(&mut *client, request, &request.after).await.and(Ok(results))
    }

    async fn connect<C: AsyncConnection>(url: &str, setup: &str) -> diesel::ConnectionResult<C> {
        let mut connection = C::establish(url).await?;
        let done = connection.batch_execute(setup).await;
        done.map(|()| connection).map_err(diesel::ConnectionError::CouldntSetupConfiguration)
    }

    fn configure<C: AsyncConnection + 'static>(
        request: &Request,
    ) -> AsyncDieselConnectionManager<C> {
        let Setup(setup) = Setup::new(request);
        let mut config = ManagerConfig::default();
        config.custom_setup = Box::new(move |url| Box::pin(connect(url, setup)));
        AsyncDieselConnectionManager::new_with_config(&request.db.url, config)
    }

    async fn use_diesel<C: AsyncConnection + Session>(request: &Request) -> Result<Vec<Value>> {
        let mut connection: C = connect(&request.db.url, Setup::new(request).0).await?;
        if request.end == "none" {
            return play(&mut connection, request, &request.steps).await;
        }
        C::TransactionManager::begin_transaction(&mut connection).await?;
        let results = play(&mut connection, request, &request.steps).await?;
        if request.end == "commit" {
            C::TransactionManager::commit_transaction(&mut connection).await?;
        } else {
            C::TransactionManager::rollback_transaction(&mut connection).await?;
        }
        play(&mut connection, request, &request.after).await.and(Ok(results))
    }
}
