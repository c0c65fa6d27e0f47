//! Applies the script with each migration tool of the page, and appends through its own adapter.

use diesel::Connection;
use diesel_migrations::{FileBasedMigrations, MigrationHarness};
use postrider_app::{BoxError, DomainEvent, Inbox, Outbox, Received};
use sea_orm_migration::prelude::*;
use shop::{OrderPlaced, place_order};

#[derive(DeriveMigrationName)]
struct Migration;

#[async_trait::async_trait]
impl MigrationTrait for Migration {
    async fn up(&self, schema: &SchemaManager) -> Result<(), DbErr> {
        let script = include_str!("../postrider.sql");
        schema.get_connection().execute_unprepared(script).await.map(drop)
    }
}

impl MigratorTrait for Migration {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        vec![Box::new(Self)]
    }
}

#[tokio::test]
async fn sqlx_and_sea_orm_apply_the_script() -> Result<(), BoxError> {
    let url = std::env::var("DATABASE_URL")?;
    let pool = sqlx::PgPool::connect(&format!("{url}_sqlx")).await?;
    sqlx::migrate::Migrator::new(std::path::Path::new("sqlx")).await?.run(&pool).await?;
    let db = sea_orm::Database::connect(format!("{url}_sea")).await?;
    <Migration as MigratorTrait>::up(&db, None).await?;
    for pool in [&pool, db.get_postgres_connection_pool()] {
        let mut tx = pool.begin().await?;
        sqlx::query("CREATE TABLE orders (id bigint)").execute(&mut *tx).await?;
        place_order(&mut tx, 1).await?;
        assert_eq!(Outbox::new().appended(&mut tx).await?.len(), 1);
    }
    check_nested_transactions(&pool, db).await
}

/// In both cases, the driver's transaction is not the one that is open on the server.
async fn check_nested_transactions(
    pool: &sqlx::PgPool,
    db: sea_orm::DatabaseConnection,
) -> Result<(), BoxError> {
    let events = [OrderPlaced { order: 3 }.to_event()?];
    let mut tx = pool.begin().await?;
    sqlx::query("SELECT 1 / 0").execute(&mut *tx).await.unwrap_err();
    sqlx::Connection::begin(&mut *tx).await.unwrap_err();
    for _ in 0..2 {
        Outbox::new().append(&mut tx, &events).await.unwrap_err();
    }

    let inbox = Inbox::new(db, "nested");
    let event = Received::new("01020304-0506-4708-890a-0b0c0d0e0f01".parse()?);
    let kept = std::sync::OnceLock::new();
    let leaks = inbox.handle_once(&event, async |tx, _| {
        sea_orm::TransactionTrait::begin(tx).await.map(|nested| drop(kept.set(nested)))
    });
    assert!(leaks.await.is_err());
    Ok(())
}

#[test]
fn diesel_applies_the_script_and_the_pages_adapter_appends() -> Result<(), BoxError> {
    let url = std::env::var("DATABASE_URL")?;
    let migrations = FileBasedMigrations::from_path("diesel")?;
    diesel::PgConnection::establish(&url)?.run_pending_migrations(migrations)?;
    let mut client = postgres::Client::connect(&url, postgres::NoTls)?;
    let mut tx = client.transaction()?;
    let events = [OrderPlaced { order: 2 }.to_event()?];
    let ids = Outbox::new().append_blocking(&mut tx, &events)?;
    assert_eq!(Outbox::new().appended_blocking(&mut tx)?[0].id, ids[0]);
    tx.batch_execute("ROLLBACK")?;
    let late = Outbox::new().append_blocking(&mut tx, &events);
    assert_eq!(late.unwrap_err().code_id(), Some("append.transaction"));
    Ok(())
}
