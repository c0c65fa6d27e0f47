//! Settings of the database or role that must not change what the store does.
//!
//! What lives here: string syntax and time-outs. What does not: the text of adopted rows, which the
//! log source's tests compare across all readers.

use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::by_sql::refusal;
use crate::support::{database, session};

#[tokio::test]
async fn the_schema_works_without_standard_conforming_strings() {
    let database = database(Version::V15).await;
    let set = format!("ALTER DATABASE {} SET standard_conforming_strings = off", database.name());
    database.psql(&set).expect("set");
    PostgresStore::open(PostgresConfig::new(database.url())).await.expect("init");
    let client = session(&database.url()).await;
    let append = "SELECT postrider.append('k', 't', 'T', '', headers => json_build_object('h', V))";
    client.batch_execute(&append.replace('V', "'x'")).await.expect("append");
    assert_eq!(refusal(&client, &append.replace('V', "chr(1)")).await.0, "23514");
}
