//! Settings of the database or role that must not change what the store does.

use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::by_sql::expect_error;
use crate::support::{create_database, open_session, query_value};

#[tokio::test]
async fn the_schema_works_without_standard_conforming_strings() {
    let database = create_database(Version::V15).await;
    let set = format!("ALTER DATABASE {} SET standard_conforming_strings = off", database.name());
    database.psql(&set).expect("set");
    PostgresStore::open(PostgresConfig::new(database.url())).await.expect("init");
    let client = open_session(&database.url()).await;
    let append = "SELECT postrider.append('k', 't', 'T', '', headers => json_build_object('h', V))";
    client.batch_execute(&append.replace('V', "'x'")).await.expect("append");
    assert_eq!(expect_error(&client, &append.replace('V', "chr(1)")).await.0, "23514");
}

#[tokio::test]
async fn the_stores_sessions_ignore_the_time_outs_of_the_database() {
    let database = create_database(Version::V18).await;
    for name in ["idle_session_timeout", "transaction_timeout"] {
        database
            .psql(&format!("ALTER DATABASE {} SET {name} = '1h'", database.name()))
            .expect("set");
    }
    let store = PostgresStore::open(PostgresConfig::new(database.url())).await.expect("init");
    let show = "SELECT current_setting('idle_session_timeout') || ' '
        || current_setting('transaction_timeout')";
    let found = store.transaction(move |tx| {
        Box::pin(async move {
            Ok::<_, postrider_core::Error>(query_value::<String>(tx.client(), show).await)
        })
    });
    assert_eq!(found.await.expect("show"), "0 0");
}
