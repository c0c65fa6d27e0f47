//! Documents with their events, and everything a relay keeps, in Azure Cosmos DB.
//!
//! Invariant: an event and the change that it reports are in one transactional batch, so they are
//! saved together or not at all.
//!
//! # The cloud's metadata address
//!
//! Microsoft's SDK asks `169.254.169.254` for the virtual machine's id, once in each process and
//! with any kind of login. It needs the id only for diagnostics, and waits up to 5 s for it. To
//! turn that off, start your program with the environment variable `COSMOS_DISABLE_IMDS=1`, or on
//! Unix call `restart_without_imds` first in `main`. A managed identity still gets its tokens.

mod append;
mod cache;
mod checkpoints;
mod client;
mod clock;
pub mod codes;
mod config;
mod control;
mod dead_letters;
mod documents;
mod error;
mod feed;
mod history;
mod inbox;
#[cfg(feature = "kind")]
pub mod kind;
mod leases;
mod migrate;
mod platform;
mod records;
mod retention;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use azure_data_cosmos::PartitionKey;
use azure_data_cosmos::clients::ContainerClient;
use azure_data_cosmos::models::TimeToLive;
use futures_util::future::BoxFuture;
use postrider_core::{Notice, PartitionId, Result, Timestamp, Topic};

use crate::checkpoints::document::CheckpointDocument;
use crate::client::connect;
use crate::client::connection::Connection;
use crate::documents::key_layout::KeyLayout;
use crate::documents::sequence_cache::SequenceCache;
use crate::feed::expiry::ExpiryState;
use crate::feed::page_cache::PageCache;
use crate::leases::document::RelayDocument;

pub use append::{CosmosTransaction, Numbering, Outbox};
pub use azure_data_cosmos;
pub use client::imds::restart_without_imds;
pub use config::{Auth, CosmosConfig};
pub use error::cosmos_error;
pub use inbox::CosmosInbox;
pub use migrate::create_containers;

/// Which replica answers a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replica {
    /// Any replica in the preferred region. It may lack what other processes have written.
    Nearest,
    /// The replica that accepts writes. It has every saved write.
    Primary,
}

/// A container with business documents and their events. Cloning shares its connections.
#[derive(Clone)]
pub struct CosmosStore {
    inner: Arc<Inner>,
    /// Which replica answers the caller's reads by id.
    reads: Replica,
}

struct Inner {
    /// The account's host.
    account: String,
    /// The warning that the account's settings could not be checked when the store was opened.
    #[cfg_attr(not(feature = "kind"), expect(dead_code, reason = "only the kind reports it"))]
    account_warning: Option<Notice>,
    database_name: String,
    connection: Arc<Connection>,
    container_name: String,
    lease_container_name: String,
    /// The container's resource id. A recreated container of the same name has a different one.
    container_rid: String,
    /// How event keys become partition keys of the container.
    keys: KeyLayout,
    /// The topic for events whose documents name none.
    default_topic: Topic,
    /// How long a new event's document lives, or -1 if it never expires.
    event_ttl_seconds: i64,
    /// Whether the container has time to live turned on. If not, it ignores every `ttl`.
    has_ttl: bool,
    /// How long a document without a `ttl` lives, if the container lets it expire.
    default_ttl: Option<Duration>,
    /// Most documents in one page of the change feed.
    max_items: u32,
    /// The lease container.
    control: control::ControlContainer,
    /// The number of the latest event (`lastSeq`) of the documents that this process has read or
    /// written.
    sequences: SequenceCache,
    /// When this process first saw each lease renewal, and the leases that it holds.
    observations: cache::LeaseObservations,
    /// The checkpoint documents as this process last wrote them.
    checkpoints: cache::WriteCache<CheckpointDocument>,
    /// The documents of this process's own relays, as it last wrote them.
    relays: cache::WriteCache<RelayDocument>,
    /// When the database's time was last read, and what it was.
    clock: Mutex<Option<(Instant, Timestamp)>>,
    /// Recent pages of the change feed.
    pages: PageCache,
    /// The ranges that consumers start with.
    initial_ranges: OnceLock<Vec<PartitionId>>,
    /// The flags with which a command chooses this store's route, for remedies.
    selection: OnceLock<String>,
    expiry: Mutex<ExpiryState>,
    counts: Mutex<checkpoints::progress::Counts>,
    /// When retention last found that no other lease container has consumers of the container.
    alone_at: Mutex<Option<Instant>>,
    /// The labels that all metrics of the store have.
    labels: Vec<metrics::Label>,
}

impl CosmosStore {
    /// Connects to the account and looks the container up.
    ///
    /// # Errors
    /// `Permanent` for invalid settings, an account key that is refused, or a container that does
    /// not exist. `Transient` if the account can't be reached.
    #[inline(never)]
    pub fn open(config: CosmosConfig) -> BoxFuture<'static, Result<Self>> {
        // The future is boxed, so that it is compiled here and not in each calling crate.
        Box::pin(async move {
            let health = Arc::default();
            let (containers, properties, account_warning) = connect::open(&config, &health).await?;
            let connection = Arc::new(Connection::new(config.clone(), health, containers)?);
            let partition_key = format!("{}/{}", config.database, config.container);
            let control = control::ControlContainer::new(Arc::clone(&connection), partition_key);
            let inner = Inner {
                account: connect::parse_host(&config)?,
                account_warning,
                database_name: config.database.clone(),
                connection,
                container_name: config.container.clone(),
                lease_container_name: config.lease_container.clone(),
                container_rid: properties.system_properties.resource_id.unwrap_or_default(),
                keys: config.parse_key_layout()?,
                default_topic: config.parse_topic()?,
                event_ttl_seconds: config.event_ttl_seconds(),
                has_ttl: !properties.default_ttl.is_forever(),
                default_ttl: match properties.default_ttl {
                    TimeToLive::Seconds(seconds) => Some(Duration::from_secs(seconds.into())),
                    _ => None,
                },
                max_items: config.max_items,
                control,
                sequences: SequenceCache::default(),
                observations: cache::LeaseObservations::default(),
                checkpoints: cache::WriteCache::new(),
                relays: cache::WriteCache::new(),
                clock: Mutex::default(),
                pages: PageCache::default(),
                initial_ranges: OnceLock::new(),
                selection: OnceLock::new(),
                expiry: Mutex::default(),
                counts: Mutex::default(),
                alone_at: Mutex::default(),
                labels: config.list_labels(),
            };
            Ok(Self { inner: Arc::new(inner), reads: Replica::Nearest })
        })
    }

    /// Returns the SDK's partition key for a key, with a value for each of `partition_key_paths`.
    ///
    /// # Errors
    /// `Permanent` if the key has fewer `:`-separated values than there are paths.
    pub fn to_partition_key(&self, key: &str) -> Result<PartitionKey> {
        self.inner.keys.to_partition_key(key)
    }

    /// Returns the SDK's container client, for the caller's own batches. Don't keep it for long: a
    /// failover can replace it ([`current_container`](Self::current_container)).
    pub fn container(&self) -> ContainerClient {
        self.inner.connection.containers().documents
    }

    /// Returns the container client, after reconnecting if batches have failed for seconds without
    /// an answer. By itself the SDK can need five minutes to notice a failover. Usually returns at
    /// once, and takes at most ten seconds. Cancel-safe.
    pub async fn current_container(&self) -> ContainerClient {
        self.inner.connection.refresh_if_needed().await;
        self.container()
    }
}

impl std::fmt::Debug for CosmosStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CosmosStore")
            .field("database", &self.inner.database_name)
            .field("container", &self.inner.container_name)
            .finish_non_exhaustive()
    }
}
