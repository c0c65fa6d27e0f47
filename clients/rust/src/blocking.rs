//! The requests for Diesel and rusqlite.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use diesel::connection::{Connection, SimpleConnection, TransactionManager};
use diesel::r2d2::{self, ConnectionManager, CustomizeConnection, R2D2Connection};
use futures_util::FutureExt;
use postrider_app::Outbox;
use postrider_app::adapter::{Pool, Transaction, async_trait};
use serde_json::{Value, json};

use crate::inbox::{Run, SharedPool, make_event, report_delivery};
use crate::protocol::{Request, Result, Step, show};
use crate::steps::{Call, Session, play};

macro_rules! session {
    ($type:ty, $run:ident) => {
        #[async_trait]
        impl Session for $type {
            async fn run_sql(&mut self, sql: &str) -> Result<()> {
                Ok(self.$run(sql)?)
            }

            async fn call(&mut self, outbox: &Outbox, call: Call<'_>) -> Result<Value> {
                Ok(match call {
                    Call::Append(events) => json!(outbox.append_blocking(self, &events)?),
                    Call::Cancel(id) => outbox.cancel_blocking(self, id)?.into(),
                    Call::FirstTime(name, id) => outbox.first_time_blocking(self, name, id)?.into(),
                    Call::Prune(name, age) => outbox.prune_inbox_blocking(self, name, age)?.into(),
                    Call::Appended => outbox.appended_blocking(self)?.iter().map(show).collect(),
                    Call::Committed => outbox.committed_blocking(self)?.iter().map(show).collect(),
                    Call::Reset => outbox.reset_blocking(self)?.into(),
                })
            }
        }
    };
}

session!(rusqlite::Connection, execute_batch);
session!(diesel::PgConnection, batch_execute);
#[cfg(feature = "full")]
session!(diesel::MysqlConnection, batch_execute);
#[cfg(feature = "full")]
session!(diesel::MariadbConnection, batch_execute);
#[cfg(feature = "full")]
session!(diesel::SqliteConnection, batch_execute);

fn wait<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("a blocking session never yields")
}

pub fn transact(request: &Request) -> Result<Vec<Value>> {
    match (request.driver.as_str(), request.db.kind.as_str()) {
        ("rusqlite", _) => use_rusqlite(request),
        #[cfg(feature = "full")]
        (_, "mysql") if request.db.server == "mariadb" => {
            let url = request.db.url.replacen("mysql", "mariadb", 1);
            use_diesel::<diesel::MariadbConnection, _>(request, &url)
        }
        #[cfg(feature = "full")]
        (_, "mysql") => use_diesel::<diesel::MysqlConnection, _>(request, &request.db.url),
        #[cfg(feature = "full")]
        (_, "sqlite") => use_diesel::<diesel::SqliteConnection, _>(request, &request.db.url),
        _ => use_diesel::<diesel::PgConnection, _>(request, &request.db.url),
    }
}

fn use_rusqlite(request: &Request) -> Result<Vec<Value>> {
    let mut connection = rusqlite::Connection::open(&request.db.url)?;
    connection.busy_timeout(Duration::from_secs(30))?;
    if let Some(run) = Run::new(request) {
        return use_inbox(&run, Mutex::new(connection));
    }
    if request.end == "none" {
        return wait(play(&mut connection, request, &request.steps));
    }
    connection.execute_batch("BEGIN IMMEDIATE")?;
    let results = wait(play(&mut connection, request, &request.steps))?;
    connection.execute_batch(&request.end)?;
    wait(play(&mut connection, request, &request.after)).and(Ok(results))
}

/// The statement that each new connection of Diesel runs.
#[derive(Debug)]
pub struct Setup(pub &'static str);

impl Setup {
    pub fn new(request: &Request) -> Self {
        Self(if request.db.kind == "sqlite" { "PRAGMA busy_timeout = 30000" } else { "SELECT 1" })
    }
}

impl<C: Connection> CustomizeConnection<C, r2d2::Error> for Setup {
    fn on_acquire(&self, connection: &mut C) -> Result<(), r2d2::Error> {
        connection.batch_execute(self.0).map_err(r2d2::Error::QueryError)
    }
}

fn use_diesel<C, D>(request: &Request, url: &str) -> Result<Vec<Value>>
where
    C: R2D2Connection + Session + 'static,
    for<'c> &'c mut C: Transaction<D>,
{
    let mut connection = C::establish(url)?;
    connection.batch_execute(Setup::new(request).0)?;
    if let Some(run) = Run::new(request) {
        if run.once.single {
            return use_inbox(&run, Mutex::new(connection));
        }
        let pool = r2d2::Pool::builder().max_size(run.pool_size().into()).min_idle(Some(0));
        let pool = pool.connection_customizer(Box::new(Setup::new(request)));
        return use_inbox(&run, pool.build(ConnectionManager::<C>::new(url))?);
    }
    if request.end == "none" {
        return wait(play(&mut connection, request, &request.steps));
    }
    C::TransactionManager::begin_transaction(&mut connection)?;
    let results = wait(play(&mut connection, request, &request.steps))?;
    if request.end == "commit" {
        C::TransactionManager::commit_transaction(&mut connection)?;
    } else {
        C::TransactionManager::rollback_transaction(&mut connection)?;
    }
    wait(play(&mut connection, request, &request.after)).and(Ok(results))
}

#[async_trait]
impl<P: Pool<Connection: Session> + Send + Sync> SharedPool for Arc<P> {
    async fn run_sql(&self, sql: &str) -> Result<()> {
        wait(P::check_out(self)?.run_sql(sql))
    }
}

fn use_inbox<P, D>(run: &Run<'_>, pool: P) -> Result<Vec<Value>>
where
    P: Pool<Connection: Session> + Send + Sync + 'static,
    for<'c> &'c mut P::Connection: Transaction<D>,
{
    let pool = Arc::new(pool);
    run.pool.get_or_init(|| Box::new(Arc::clone(&pool)));
    let inbox = run.open(pool);
    if let Some(feed) = run.find_feed() {
        let Err(end) =
            inbox.read_feed_blocking(&feed, |tx, event| wait(run.handle(tx, event, None)));
        return run.report_feed(end);
    }
    let deliver = |id: &str, steps: Option<&Step>| {
        inbox.handle_once_blocking(&make_event(id)?, |tx, event| wait(run.handle(tx, event, steps)))
    };
    let Some(deliveries) = &run.once.deliveries else {
        return Ok(vec![deliver(&run.once.id, None)?.into()]);
    };
    let mut results = vec![Value::Null; deliveries.len()];
    let queue = Mutex::new(deliveries.iter().zip(&mut results));
    let work = || {
        for (one, result) in std::iter::from_fn(|| queue.lock().unwrap().next()) {
            *result =
                report_delivery(catch_unwind(AssertUnwindSafe(|| deliver(&one.id, Some(one)))));
        }
    };
    std::thread::scope(|scope| (0..run.once.workers).for_each(|_| drop(scope.spawn(work))));
    Ok(results)
}
