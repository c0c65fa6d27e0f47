//! What a route, the doctor and the probe need to know about `kind = "cosmos"`.
//!
//! Invariant: nothing here creates a container. The account's owner does that.

use async_trait::async_trait;
use azure_data_cosmos::TransactionalBatch;
use postrider_adapter::text::escape;
use postrider_adapter::{
    Advice, Assumptions, Checklist, CodeGroups, Declare, OpenSource, Opening, Outcome,
    ProbeRequest, Remover, ScratchSettings, SourceAdapter, TransactionEnd, Writer, wrap_writer,
};
use postrider_core::store::AdviceScope;
use postrider_core::{
    DocumentBatch, DocumentError, DocumentStore, Error, EventId, GroupName, NewEvent, Notice,
    Result, Step, codes,
};
use postrider_settings::{Section, Settings};

use crate::client::sdk;
use crate::error::{NOT_FOUND, convert_result, is_own_failure, map_error};
use crate::{CosmosConfig, CosmosStore, CosmosTransaction, Numbering, restart_without_imds};

/// The version of the layout of the lease container's documents.
const LAYOUT: i64 = 1;

const ASSUMPTIONS: Assumptions = &[
    ("login", "the login to Cosmos DB works, and can read each container's partition key and TTL"),
    ("complete", "the change feed shows every event of every batch that was saved"),
    ("order", "a partition key's events can be read in the order of writing"),
    ("rollback", "a batch with a failed operation saves no event"),
    ("resume", "a stored continuation resumes the change feed without a gap or a duplicate"),
    ("lease", "the lease container refuses a lease that another relay holds"),
    ("reconnect", "the client recovers after its connections were cut"),
    ("split", "after a partition split, a continuation token leads to the new ranges"),
    ("merge", "after a partition merge, documents keep their sequence numbers"),
    ("expiry", "the service deletes an event when its time to live is over"),
    ("throttling", "the service signals throttling with status 429 and a time to wait"),
    ("failover", "after a failover, the account names the new region for writes"),
    ("entra", "the service accepts a Microsoft Entra ID token"),
];

/// Events in a container of Azure Cosmos DB.
pub struct CosmosKind;

impl Declare for CosmosKind {
    type Settings = CosmosConfig;
    const CODES: CodeGroups =
        &[codes::NETWORK, codes::LOGINS, crate::codes::COSMOS, codes::SOURCES];
    const ASSUMPTIONS: Assumptions = ASSUMPTIONS;
}

#[async_trait]
impl SourceAdapter for CosmosKind {
    fn describe(&self, section: &Section) -> String {
        let config = CosmosConfig::read(section);
        format!("cosmos {}/{}", escape(&config.database), escape(&config.container))
    }

    fn check(&self, section: &Section) -> Result<()> {
        CosmosConfig::read(section).check()
    }

    /// Each request is charged, so leases last as long as those of Microsoft's change feed
    /// processor, and checkpoints and pruning are rare.
    fn list_relay_defaults(&self) -> &'static [(&'static str, &'static str)] {
        &[("lease_ttl", "60s"), ("checkpoint_every", "1s"), ("prune_every", "5m")]
    }

    fn format_schema_sql(&self, _section: &Section) -> Result<String> {
        Err(Error::permanent("Cosmos DB needs no SQL").with_remedy(
            "docs/stores/cosmos.md shows how to create the two containers, for example with Bicep",
        ))
    }

    fn prepare_removal(&self, _section: &Section) -> Result<Box<dyn Remover>> {
        Err(Error::unsupported("Postrider does not delete containers").with_remedy(
            "stop the relays and delete the lease container yourself (see Remove Postrider in \
             docs/upgrade.md)",
        ))
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let config = read_config(opening.section);
        let poll = config.to_poll_interval();
        let store = CosmosStore::open(config).await?;
        store.inner.selection.get_or_init(|| opening.section.selection().to_owned());
        let opened =
            OpenSource::from_feed(store, poll, opening, LAYOUT, |store, scope| async move {
                collect_advice(&store, scope).await
            });
        Ok(OpenSource { position_time: Some(CosmosStore::find_position_time), ..opened })
    }

    async fn examine_group(
        &self,
        _: &OpenSource,
        _: &GroupName,
        list: &mut Checklist,
    ) -> Result<()> {
        // The store is open, so connecting and logging in have already worked.
        list.finish(Step::Connect, &Outcome::Passed);
        Ok(())
    }

    /// Keeps the SDK from calling the cloud's metadata address, unless `credential` is a managed
    /// identity. A `credential` that comes from `env:` is not resolved here, so the call is turned
    /// off for it. That does no harm, because a managed identity also works without the call.
    fn prepare_process(&self, table: Option<&toml::Table>) -> Result<()> {
        let credential = table.and_then(|table| table.get("credential")?.as_str());
        if credential == Some("managed-identity") { Ok(()) } else { restart_without_imds() }
    }

    fn plan_probe(&self, section: &Section, probe: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        let Some((events, leases)) = probe.containers else {
            if probe.is_removal {
                let remains = Some("the test containers; delete them yourself".to_owned());
                return Ok(ScratchSettings { remains, ..ScratchSettings::default() });
            }
            return Err(Error::permanent(
                "the probe does not create containers, because they cost money",
            )
            .with_remedy(
                "create two as docs/stores/cosmos.md shows, and name them with --container and \
                 --lease-container",
            ));
        };
        for key in ["container", "lease_container"] {
            if section.find::<String>(key).is_some_and(|real| real == events || real == leases) {
                let text = format!(
                    "the probe cannot use the container in [source] {key}, which holds \
                     real data"
                );
                return Err(Error::permanent(text).with_remedy("choose another one"));
            }
        }
        let set = [("container", events), ("lease_container", leases), ("event_ttl", "1h")];
        Ok(ScratchSettings {
            remains: Some(format!(
                "the probe left test events in container {events:?} (they expire after an hour) \
                 and leases in {leases:?}; delete both containers"
            )),
            // Reset `partition_key_paths`, because the keys of the probe's events have no values
            // for a hierarchical partition key.
            ..ScratchSettings::new(&set, &["partition_key_paths"])
        })
    }

    async fn open_writer(&self, section: &Section) -> Result<Writer> {
        Ok(wrap_writer(CosmosStore::open(read_config(section)).await?, commit_batch))
    }

    /// Deletes the database if it is called `name`, which is true only of a demo's own database. A
    /// probe uses containers that the user created, and the user deletes those.
    async fn remove_probe(&self, section: &Section, name: &str) -> Result<()> {
        let config = read_config(section);
        if config.database == name {
            crate::migrate::delete_database(&config).await
        } else {
            Ok(())
        }
    }
}

fn read_config(section: &Section) -> CosmosConfig {
    CosmosConfig { route: section.route().map(str::to_owned), ..CosmosConfig::read(section) }
}

async fn collect_advice(store: &CosmosStore, scope: AdviceScope) -> Result<Advice> {
    let attention = store.advice().await?;
    let mut weaker = Vec::from_iter(store.inner.account_warning.clone());
    if matches!(scope, AdviceScope::All) {
        weaker.extend(store.describe_refused_pruning().await?);
    }
    let expiring = store.inner.default_ttl.map(|ttl| {
        Notice::from(format!(
            "the container deletes every document without a ttl after {} s",
            ttl.as_secs()
        ))
        .with_remedy(
            "unless you want that, set its time to live to \"On (no default)\" (defaultTtl -1)",
        )
    });
    weaker.extend(expiring);
    Ok(Advice { attention, weaker })
}

/// Saves events of one key in one batch, or sends them in a batch that the service rolls back.
async fn commit_batch(
    store: CosmosStore,
    events: Vec<NewEvent>,
    ending: TransactionEnd,
) -> Result<()> {
    let Some(first) = events.first().cloned() else { return Ok(()) };
    // A `NewEvent` does not expose its key, so convert it to an `Event` with a dummy id.
    let first = first.identified(|| EventId::from_uuid(uuid::Uuid::nil()));
    let partition_key = first.key().as_str().to_owned();
    if ending == TransactionEnd::Rollback {
        return send_failing_batch(&store, &partition_key, &events).await;
    }
    match store.commit(DocumentBatch { partition_key, operations: Vec::new(), events }).await {
        Ok(_) => Ok(()),
        Err(DocumentError::Store(error)) => Err(error),
        Err(other) => Err(Error::permanent(other.to_string())),
    }
}

/// Sends a batch that creates the events and then deletes a missing document, so that the service
/// has to undo the events. `DocumentStore::commit` would refuse such a deletion without sending it.
async fn send_failing_batch(store: &CosmosStore, key: &str, events: &[NewEvent]) -> Result<()> {
    let action = "send a batch that must fail";
    let batch = TransactionalBatch::new(store.to_partition_key(key)?);
    let mut tx = CosmosTransaction::new(batch, Numbering::WithoutEntity);
    store.outbox().append(&mut tx, events)?;
    let batch = tx.into_batch()?.delete_item("missing", None);
    let answer = sdk::execute_batch(&store.container(), batch).await;
    let answer = answer.and_then(|answer| answer.into_model()).map_err(map_error(action))?;
    match answer.results().iter().find(|result| is_own_failure(result)) {
        Some(result) if result.status_code() == NOT_FOUND => Ok(()),
        Some(result) => Err(convert_result(action, result)),
        None => Err(Error::corrupt("Cosmos DB saved a batch that should have failed")),
    }
}

#[cfg(test)]
mod tests {
    use postrider_conformance::samples::{WHOLE, consumer, event};
    use postrider_core::{Feed, Position};
    use postrider_servers::cosmos::Cosmos;

    use super::*;

    #[test]
    fn only_a_named_route_adds_a_label_to_the_metrics() {
        let mut section = Section::default();
        assert_eq!(read_config(&section).list_labels(), []);
        section.set_route(Some("eu"));
        assert_eq!(read_config(&section).list_labels(), [metrics::Label::new("route", "eu")]);
    }

    fn start_account() -> Cosmos {
        let account = Cosmos::start().expect("the emulator starts");
        for container in ["orders", "leases"] {
            account.create_container("shop", container, 1).expect("a container");
        }
        account
    }

    async fn open_store(account: &Cosmos) -> CosmosStore {
        let config = CosmosConfig::new(account.connection_string(), "shop", "orders");
        CosmosStore::open(config).await.expect("the store opens")
    }

    #[tokio::test]
    async fn an_account_whose_settings_cannot_be_read_gets_a_warning() {
        let account = start_account();
        let fault = r#"{"operation": "account", "answer": {"status": 403}}"#;
        account.add_fault(fault).expect("a fault");
        let advice =
            collect_advice(&open_store(&account).await, AdviceScope::All).await.expect("advice");
        assert_eq!(advice.weaker.len(), 1);
        assert!(advice.weaker[0].contains("multi-region writes are not checked"));
    }

    #[tokio::test]
    async fn a_busy_account_is_asked_for_its_settings_again() {
        let account = start_account();
        let fault = r#"{"operation": "account", "answer": {"status": 503}}"#;
        account.add_fault(fault).expect("a fault");
        assert_eq!(open_store(&account).await.inner.account_warning, None);
    }

    #[tokio::test]
    async fn an_account_whose_settings_were_checked_gets_no_warning() {
        let account = start_account();
        let advice =
            collect_advice(&open_store(&account).await, AdviceScope::All).await.expect("advice");
        assert!(advice.weaker.is_empty() && advice.attention.is_empty());
    }

    #[tokio::test]
    async fn the_events_of_a_rollback_reach_the_service_and_are_not_saved() {
        let account = start_account();
        let store = open_store(&account).await;
        let roll_back =
            || commit_batch(store.clone(), vec![event("k", 1)], TransactionEnd::Rollback);
        roll_back().await.expect("rolled back");
        let partition = store.partitions(&consumer("sink")).await.expect("listed").remove(0);
        let page = Feed::read(&store, &partition, &Position::START, WHOLE).await.expect("read");
        assert!(page.entries.is_empty());

        let fault =
            r#"{"operation": "batch", "content": "domainEvent", "answer": {"status": 400}}"#;
        account.add_fault(fault).expect("a fault");
        roll_back().await.expect_err("the service has refused the events");
    }
}
