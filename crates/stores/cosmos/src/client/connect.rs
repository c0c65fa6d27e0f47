//! Connects to the account and checks its containers.
//!
//! Invariant: a container with the wrong partition key, or a lease container with the wrong default
//! time to live, is refused before anything is written to it.

use std::sync::Arc;

use azure_core::credentials::Secret as AzureSecret;
use azure_data_cosmos::clients::{ContainerClient, DatabaseClient};
use azure_data_cosmos::models::{ContainerProperties, TimeToLive};
use azure_data_cosmos::options::Region;
use azure_data_cosmos::{AccountEndpoint, AccountReference, CosmosClient, RoutingStrategy};
use postrider_core::{Error, Notice, Result};

use crate::client::account::{self, AccountCheck};
use crate::client::charge::ChargeObserver;
use crate::client::entra::{SdkCredential, ensure_credential};
use crate::client::health::AccountHealth;
use crate::client::options::{build_operation_options, build_pool_options};
use crate::client::sdk;
use crate::config::CosmosConfig;
use crate::documents::key_layout::KeyLayout;
use crate::error::{convert_setup_error, map_error};

const CONNECT: &str = "connect to the account";

/// Looks up and checks the documents' container and the lease container. Also returns the settings
/// of the documents' container, and a warning if the account's settings could not be checked.
pub(crate) async fn open(
    config: &CosmosConfig,
    health: &Arc<AccountHealth>,
) -> Result<(Containers, ContainerProperties, Option<Notice>)> {
    config.check()?;
    let token = match ensure_credential(config, health)? {
        Some(credential) => Some(credential.token().await?),
        None => None,
    };
    let mut checked = account::check(config, token.clone()).await?;
    let containers = find_containers(create_client(config, health).await?, config).await?;
    let read = sdk::read_properties(&containers.documents).await;
    let properties = read.map_err(map_error("read the container's settings"))?;
    let paths = Vec::from_iter(properties.partition_key.paths().iter().map(ToString::to_string));
    let remedy = match KeyLayout::parse(&paths) {
        Ok(_) => "create a new container, or set partition_key_paths to this container's paths",
        Err(_) => "create a new container whose partition key a document can share with its events",
    };
    check_key(&config.container, &properties, &config.parse_key_layout()?, remedy)?;
    check_leases(config, &containers.leases).await?;
    // This comes last, so that an unreachable account is reported by the SDK's clearer error.
    if checked == AccountCheck::Unanswered {
        checked = account::check(config, token).await?;
    }
    if checked == AccountCheck::Unanswered {
        return Err(Error::transient("read the account's settings: the service did not send them"));
    }
    let warning = (checked == AccountCheck::Denied).then(account::describe_unchecked);
    if let Some(warning) = &warning {
        tracing::warn!(event = "cosmos_account_check_skipped", "{warning}");
    }
    Ok((containers, properties, warning))
}

/// Returns the account's host, with its port unless that is the default.
pub(crate) fn parse_host(config: &CosmosConfig) -> Result<String> {
    let endpoint = parse_endpoint(&config.parse_account()?.endpoint)?;
    let host = endpoint.url().host_str().unwrap_or_default();
    Ok(match endpoint.url().port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    })
}

/// Opens the documents' container and the lease container with a new client, which reads the
/// account's regions again.
pub(crate) async fn reopen_containers(
    config: &CosmosConfig,
    health: &Arc<AccountHealth>,
) -> Result<Containers> {
    find_containers(create_client(config, health).await?, config).await
}

async fn find_containers(client: CosmosClient, config: &CosmosConfig) -> Result<Containers> {
    let database = client.database_client(config.database.clone());
    let find = async |name: &str, action| {
        sdk::find_container(&database, name.to_owned()).await.map_err(map_error(action))
    };
    let documents = find(&config.container, "look up the container").await?;
    let leases = find(&config.lease_container, "look up the lease container").await?;
    Ok(Containers { database: Arc::new(database), documents, leases })
}

/// Checks the lease container: its partition key, and that time to live is on but has no default
/// (`defaultTtl` -1).
async fn check_leases(config: &CosmosConfig, container: &ContainerClient) -> Result<()> {
    let read = sdk::read_properties(container).await;
    let properties = read.map_err(map_error("look up the lease container"))?;
    let remedy = "create a new lease container, and set lease_container to its name";
    check_key(&config.lease_container, &properties, &KeyLayout::default(), remedy)?;
    match properties.default_ttl {
        TimeToLive::NoDefault => Ok(()),
        _ => Err(Error::permanent(format!(
            "lease_container: {:?} has the wrong default time to live, so checkpoints would \
             expire, or the documents of stopped relays would never be removed",
            config.lease_container
        ))
        .with_remedy("set it to \"On (no default)\" (defaultTtl -1)")),
    }
}

fn check_key(
    name: &str,
    properties: &ContainerProperties,
    layout: &KeyLayout,
    remedy: &str,
) -> Result<()> {
    let found = properties.partition_key.paths().join(", ");
    let expected = layout.to_paths().join(", ");
    if found != expected {
        return Err(Error::permanent(format!(
            "container {name:?} has the partition key {found} instead of {expected}, and a \
             partition key can't be changed"
        ))
        .with_remedy(remedy));
    }
    Ok(())
}

/// Builds a client. No other function does, so that every client has the same safe options.
pub(crate) async fn create_client(
    config: &CosmosConfig,
    health: &Arc<AccountHealth>,
) -> Result<CosmosClient> {
    let observer = Arc::new(ChargeObserver(Arc::clone(health), config.list_labels()));
    let builder = CosmosClient::builder()
        .with_default_operation_options(build_operation_options())
        .with_diagnostics_handler(observer);
    let pool = build_pool_options()?;
    let reference = build_account_reference(config, health)?;
    let regions = config.preferred_regions.iter().map(|name| Region::new(name.clone()));
    let strategy = RoutingStrategy::PreferredRegions(regions.collect());
    let built = sdk::build_client(builder, pool, reference, strategy).await;
    built.map_err(|error| convert_setup_error(CONNECT, &error))
}

fn parse_endpoint(endpoint: &str) -> Result<AccountEndpoint> {
    endpoint.parse().map_err(map_error("read the account's address"))
}

fn build_account_reference(
    config: &CosmosConfig,
    health: &AccountHealth,
) -> Result<AccountReference> {
    let account = config.parse_account()?;
    let endpoint = parse_endpoint(&account.endpoint)?;
    match (ensure_credential(config, health)?, account.key) {
        (None, Some(key)) => {
            let key = AzureSecret::new(key.expose().to_owned());
            Ok(AccountReference::with_authentication_key(endpoint, key))
        }
        (None, None) => Err(Error::permanent("key: is missing")),
        (Some(credential), _) => {
            Ok(AccountReference::with_credential(endpoint, Arc::new(SdkCredential(credential))))
        }
    }
}

/// The SDK's clients for the database, the documents' container and the lease container.
#[derive(Clone)]
pub(crate) struct Containers {
    pub(crate) database: Arc<DatabaseClient>,
    pub(crate) documents: ContainerClient,
    pub(crate) leases: ContainerClient,
}
