//! An application's transaction from Rust: a business row, an event and the commit.
//!
//! Invariant: every way sends the same values as parameters, and only `Unprepared` is parsed again.

use anyhow::Result;
use postrider_app::Outbox;
use postrider_store_postgres::deadpool_postgres::{Manager, Object, Pool};
use postrider_store_postgres::tokio_postgres::NoTls;

use super::adapter::Prepared;
use crate::fixtures::{EventFactory, PAYLOAD_BYTES};

pub(crate) const BUSINESS_TABLE: &str = "CREATE TABLE invoice (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer bigint NOT NULL,
    total bigint NOT NULL, note text NOT NULL)";

pub(super) const BUSINESS_ROW: &str =
    "INSERT INTO invoice (customer, total, note) VALUES ($1, 100, $2)";

/// How the event is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMethod {
    /// By an INSERT into a plain table with the outbox's indexes.
    Plain,
    /// By an INSERT into the outbox with a constant id: no function, no key lock, no new id.
    Bare,
    /// By the SQL function `append`.
    Function,
    /// By `postrider-app`, through a driver that keeps the statement prepared.
    Prepared,
    /// By `postrider-app` through `tokio-postgres`, which prepares nothing, as behind a pooler.
    Unprepared,
}

impl WriteMethod {
    /// Returns the statement, unless the library sends its own.
    fn to_sql(self) -> Option<&'static str> {
        match self {
            Self::Plain => Some(
                "INSERT INTO plain_outbox (key, topic, type, payload, content_type)
                VALUES ($1, $2, $3, $4, $5)",
            ),
            Self::Bare => Some(
                "INSERT INTO postrider.outbox (key, topic, type, payload, content_type, id)
                VALUES ($1::text, $2::text, $3::text, $4::bytea, $5::text,
                    '018f0000-0000-7000-8000-000000000001')",
            ),
            Self::Function => Some("SELECT postrider.append($1, $2, $3, $4::bytea, $5)"),
            Self::Prepared | Self::Unprepared => None,
        }
    }
}

/// One connection that writes in one way.
pub(crate) struct Writer {
    pub(crate) client: Object,
    method: WriteMethod,
    factory: EventFactory,
    note: String,
}

impl Writer {
    pub(crate) async fn connect(url: &str, method: WriteMethod) -> Result<Self> {
        let client = Pool::builder(Manager::new(url.parse()?, NoTls)).build()?.get().await?;
        Ok(Self { client, method, factory: EventFactory::new()?, note: "x".repeat(PAYLOAD_BYTES) })
    }

    /// Commits one transaction for this customer, who is the event's key.
    pub(crate) async fn write(&mut self, customer: i64) -> Result<()> {
        let key = format!("customer-{customer}");
        let tx = self.client.transaction().await?;
        tx.execute(&tx.prepare_cached(BUSINESS_ROW).await?, &[&customer, &self.note]).await?;
        if let Some(sql) = self.method.to_sql() {
            let statement = tx.prepare_cached(sql).await?;
            let payload = self.note.as_bytes();
            tx.query(&statement, &[&key, &"orders", &"OrderPlaced", &payload, &"application/json"])
                .await?;
        } else if self.method == WriteMethod::Prepared {
            Outbox::new().append(Prepared(&tx), &[self.factory.event(&key)?]).await?;
        } else {
            Outbox::new().append(&tx, &[self.factory.event(&key)?]).await?;
        }
        Ok(tx.commit().await?)
    }
}
