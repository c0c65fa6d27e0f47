//! The service put together: the only file that names concrete stores.
//!
//! Invariant: a service that opened can serve; whatever is wrong with its store shows here.

use std::sync::Arc;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
#[cfg(feature = "cosmos")]
use postrider::cosmos::{Auth, CosmosConfig, CosmosStore, create_containers};
#[cfg(feature = "mysql")]
use postrider::mysql::{MySqlConfig, MySqlStore};
#[cfg(feature = "postgres")]
use postrider::postgres::{PostgresConfig, PostgresStore};
use postrider::sinks::webhook::verify::Verifier;
use postrider::sqlite::{SqliteConfig, SqliteStore};
#[cfg(feature = "sqlserver")]
use postrider::sqlserver::{SqlServerConfig, SqlServerStore};
use postrider::{DocumentStore, SystemClock};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Server, StoreConfig};
#[cfg(feature = "postgres")]
use crate::receiver::PostgresJournal;
use crate::receiver::{Journal, Receiver, SqliteJournal};
use crate::service::{Parts, Service};

/// Where all of the contacts' events go.
#[cfg(feature = "cosmos")]
const TOPIC: &str = "contacts";

/// Opens the store and puts the service together.
///
/// # Errors
/// The store cannot be opened, or a webhook secret is malformed.
#[inline(never)]
pub fn open(config: Config) -> BoxFuture<'static, anyhow::Result<Service>> {
    // Boxed, so that opening the stores is compiled here and not in each caller.
    Box::pin(build_service(config))
}

async fn build_service(config: Config) -> anyhow::Result<Service> {
    let (documents, journal) = open_store(config.store).await?;
    let secrets = &config.webhook_secrets;
    let verifier = (!secrets.is_empty()).then(|| Verifier::new(secrets)).transpose();
    let verifier = verifier.context("read the webhook secrets")?;
    Ok(Service::new(Parts {
        documents,
        clock: Arc::new(SystemClock),
        preconditions: config.preconditions,
        hosts: config.hosts,
        console_url: Default::default(),
        receiver: Receiver::new(verifier, journal),
        draining: CancellationToken::new(),
    }))
}

/// The service's own store, and where its receiver keeps what arrived: another service would have
/// a database of its own for that.
async fn open_store(
    store: StoreConfig,
) -> anyhow::Result<(Arc<dyn DocumentStore>, Arc<dyn Journal>)> {
    match store {
        StoreConfig::Sqlite { path, busy_timeout } => {
            let options = SqliteConfig::new(&path).busy_timeout(busy_timeout);
            let place = || format!("open the database {}", path.display());
            let store = SqliteStore::open(options).await.with_context(place)?;
            let journal = SqliteJournal::open(store.clone(), path.clone()).await;
            Ok((Arc::new(store), Arc::new(journal.with_context(place)?)))
        }
        #[cfg(feature = "postgres")]
        StoreConfig::Postgres { url, busy_timeout } => {
            let options = PostgresConfig::new(url.expose()).statement_timeout(busy_timeout);
            let store = PostgresStore::open(options).await.context("open the database")?;
            let journal = PostgresJournal::open(store.clone()).await;
            Ok((Arc::new(store), Arc::new(journal.context("open the journal")?)))
        }
        #[cfg(feature = "sqlserver")]
        StoreConfig::SqlServer { url, busy_timeout, journal } => {
            let options = SqlServerConfig::new(url.expose()).statement_timeout(busy_timeout);
            let store = SqlServerStore::open(options).await.context("open the database")?;
            Ok((Arc::new(store), open_journal(journal).await?))
        }
        #[cfg(feature = "cosmos")]
        StoreConfig::Cosmos { url, credential, database, container, journal } => {
            let mut config = CosmosConfig::new(url.expose(), database, container);
            // Of every event here: documents need not name it.
            config.topic = TOPIC.to_owned();
            if credential.is_some() {
                config.auth = Auth::Entra;
                config.entra.credential = credential;
            } else {
                create_containers(&config).await.context("create the container")?;
            }
            let store = CosmosStore::open(config).await.context("open the container")?;
            // The service answers 404 and 412 by what it reads, and another instance may write.
            Ok((Arc::new(store.with_latest_reads()), open_journal(journal).await?))
        }
        StoreConfig::Demo { server, url, name, journal } => {
            let store = open_demo_store(server, url.expose(), &name).await;
            Ok((store.with_context(|| format!("open {name}"))?, open_journal(journal).await?))
        }
    }
}

async fn open_demo_store(
    server: Server,
    url: &str,
    name: &str,
) -> anyhow::Result<Arc<dyn DocumentStore>> {
    #[cfg(feature = "postgres")]
    if server == Server::Postgres {
        return Ok(Arc::new(PostgresStore::open(PostgresConfig::new(url).schema(name)).await?));
    }
    #[cfg(feature = "mysql")]
    if server == Server::MySql {
        return Ok(Arc::new(MySqlStore::open(MySqlConfig::new(url).database(name)).await?));
    }
    #[cfg(feature = "sqlserver")]
    if server == Server::SqlServer {
        return Ok(Arc::new(SqlServerStore::open(SqlServerConfig::new(url).schema(name)).await?));
    }
    #[cfg(feature = "cosmos")]
    if server == Server::Cosmos {
        let mut config = CosmosConfig::new(url, name, TOPIC);
        config.topic = TOPIC.to_owned();
        create_containers(&config).await?;
        return Ok(Arc::new(CosmosStore::open(config).await?.with_latest_reads()));
    }
    // A build without any of these features uses neither.
    let _ = (url, name);
    anyhow::bail!("this build has no store for {server:?}")
}

/// A file of its own for the receiver, beside a store that this service keeps no tables in.
async fn open_journal(path: std::path::PathBuf) -> anyhow::Result<Arc<dyn Journal>> {
    let place = || format!("open the journal {}", path.display());
    let file = SqliteStore::open(SqliteConfig::new(&path)).await.with_context(place)?;
    Ok(Arc::new(SqliteJournal::open(file, path.clone()).await.with_context(place)?))
}
