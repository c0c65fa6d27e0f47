//! An application's connection to any of the stores. Its calls block.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use postrider_app::Outbox;
use postrider_core::Clock;
use postrider_relay::SystemClock;
use postrider_store_mysql::mysql_async::prelude::Queryable;
use postrider_store_mysql::mysql_async::{Conn, TxOpts};
use postrider_store_postgres::tokio_postgres::{self, Client, NoTls};
use rusqlite::TransactionBehavior;
use tokio::runtime::Runtime;

use super::transaction::{Draft, Transaction};
use crate::fixture::{Fixture, sqlite};
use crate::mysql_cluster;

/// Where the database is.
#[derive(Clone)]
pub(crate) enum Address {
    Sqlite(PathBuf),
    Postgres(String),
    Mysql(String),
}

impl Address {
    pub(crate) fn find(fixture: &Fixture) -> Result<Self> {
        Ok(match (fixture.sqlite(), fixture.mysql()) {
            (Some(data), _) => Self::Sqlite(data.path().to_owned()),
            (_, Some(data)) => Self::Mysql(data.cluster().direct_url()),
            _ => Self::Postgres(fixture.postgres()?.cluster().direct_url()),
        })
    }

    pub(crate) fn connect(&self) -> Result<Session> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let driver = match self {
            Self::Sqlite(path) => Driver::Sqlite(sqlite::connect(path)?),
            Self::Postgres(url) => {
                let (client, connection) = runtime.block_on(tokio_postgres::connect(url, NoTls))?;
                // It ends with the runtime.
                runtime.spawn(connection);
                Driver::Postgres(client)
            }
            Self::Mysql(url) => Driver::Mysql(runtime.block_on(mysql_cluster::connect(url))?),
        };
        Ok(Session { driver, runtime })
    }
}

enum Driver {
    Sqlite(rusqlite::Connection),
    Postgres(Client),
    Mysql(Conn),
}

pub(crate) struct Session {
    driver: Driver,
    runtime: Runtime,
}

impl Session {
    /// Runs a statement, and returns the first column of its rows.
    pub(crate) fn query(&mut self, sql: &str) -> Result<Vec<i64>> {
        let numbers: Result<_> = self.runtime.block_on(async {
            Ok(match &mut self.driver {
                Driver::Sqlite(connection) => {
                    let mut statement = connection.prepare(sql)?;
                    statement.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?
                }
                Driver::Postgres(client) => {
                    let rows = client.query(sql, &[]).await?;
                    rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?
                }
                Driver::Mysql(connection) => connection.query(sql).await?,
            })
        });
        numbers.with_context(|| sql.to_owned())
    }

    /// Runs statements whose rows are of no interest.
    pub(crate) fn execute(&mut self, sql: &str) -> Result<()> {
        self.runtime.block_on(async {
            match &mut self.driver {
                Driver::Sqlite(connection) => connection.execute_batch(sql)?,
                Driver::Postgres(client) => client.batch_execute(sql).await?,
                Driver::Mysql(connection) => connection.query_drop(sql).await?,
            }
            Ok(())
        })
    }

    /// Runs a statement on PostgreSQL, and returns the texts in its first column.
    pub(crate) fn query_postgres(&mut self, sql: &str) -> Result<Vec<String>> {
        let Driver::Postgres(client) = &self.driver else { bail!("this is not PostgreSQL") };
        let rows = self.runtime.block_on(client.query(sql, &[]))?;
        Ok(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?)
    }

    /// Runs the transaction, and notes in it what the database answered.
    pub(crate) fn run(&mut self, plan: &mut Transaction) -> Result<()> {
        self.runtime.block_on(self.driver.run(plan))?;
        plan.committed_at = (!plan.rolls_back).then(|| SystemClock.now());
        Ok(())
    }
}

impl Driver {
    async fn run(&mut self, plan: &mut Transaction) -> Result<()> {
        let events = plan.drafts.iter().map(Draft::to_event).collect::<Result<Vec<_>>>()?;
        let outbox = Outbox::new();
        let record = format!("INSERT INTO fault_commit VALUES ({})", plan.number);
        let stamp = |is_cancelled: bool| Some((is_cancelled, SystemClock.now()));
        match self {
            Self::Sqlite(connection) => {
                let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
                outbox.append_blocking(&tx, &events)?;
                if let Some(call) = &mut plan.cancellation {
                    call.answer = stamp(outbox.cancel_blocking(&tx, call.id)?);
                }
                tx.execute_batch(&record)?;
                // SQLite's one lock also keeps the relays from their leases.
                std::thread::sleep(plan.hold / 10);
                if plan.rolls_back { tx.rollback()? } else { tx.commit()? }
            }
            Self::Postgres(client) => {
                let tx = client.transaction().await?;
                outbox.append(&tx, &events).await?;
                if let Some(call) = &mut plan.cancellation {
                    call.answer = stamp(outbox.cancel(&tx, call.id).await?);
                }
                tx.batch_execute(&record).await?;
                tokio::time::sleep(plan.hold).await;
                if plan.rolls_back { tx.rollback().await? } else { tx.commit().await? }
            }
            Self::Mysql(connection) => {
                let mut tx = connection.start_transaction(TxOpts::default()).await?;
                outbox.append(&mut tx, &events).await?;
                if let Some(call) = &mut plan.cancellation {
                    call.answer = stamp(outbox.cancel(&mut tx, call.id).await?);
                }
                tx.query_drop(record).await?;
                tokio::time::sleep(plan.hold).await;
                if plan.rolls_back { tx.rollback().await? } else { tx.commit().await? }
            }
        }
        Ok(())
    }
}
