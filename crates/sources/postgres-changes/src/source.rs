//! [`PostgresChanges`], the source, with its checkpoints.
//!
//! Invariant: a reader starts only at its consumer's checkpoint.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_core::store::Advice;
use postrider_core::{
    Advance, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, Duty, DutyTurn, Error, Feed,
    GroupName, HeldLease, LaterEvents, PartitionId, Position, Pruned, Reader, RelayStore, Result,
    Retention, RetentionPolicy, Source, StartFrom, Successor, Tally, lock,
};
use postrider_postgres_replication::Walsender;
use postrider_postgres_session::log::{
    LogMark, PARTITION, SlotState, WalPosition, drop_slot, read_slot_state,
};
use postrider_postgres_session::{ReadCell, only_row};
use postrider_source_postgres_wal::origin::mark_copied_checkpoints;
use postrider_store_postgres::PostgresStore;
use postrider_store_postgres::tables::{Database, check_relay_rights};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_postgres::types::Type;

use crate::config::{ChangesConfig, TableConfigs};
use crate::edition::Edition;
use crate::publication::capture;
use crate::publication::init::{self, Actor};
use crate::reader::ChangesReader;
use crate::report::{self, ChangesReport};
use crate::session::output::Output;
use crate::session::{checkpoints, keys};
use crate::shared::{Progress, SharedState};
use crate::snapshot::request::{self, SnapshotRequest};
use crate::values::type_cache::TypeCache;
use crate::{codes, publication, session};

const CAN_KEEP: &str = "SELECT bool_and(has_table_privilege(c.oid, p))
    FROM pg_class AS c, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS p
    WHERE c.relnamespace = to_regnamespace({schema_ident_text})
        AND c.relname IN ('change_state', 'change_key', 'change_setup', 'snapshot_request')";

const FORGET: &str = "WITH requests AS (
        DELETE FROM {schema}.snapshot_request WHERE outbox = {outbox_text} AND consumer = $1)
    DELETE FROM {schema}.change_state WHERE outbox = {outbox_text} AND consumer = $1";

/// The changes of tables as the server's log shows them. Each consumer has a replication slot of
/// its own. Cloning shares the source.
#[derive(Clone)]
pub struct PostgresChanges {
    pub(crate) shared: Arc<SharedState>,
}

impl PostgresChanges {
    /// Creates the source. It keeps its leases, checkpoints and dead letters under the outbox of
    /// `store`, which no other source may use. It connects when the first reader is opened.
    ///
    /// # Errors
    /// `Permanent` for impossible settings, or if the server withholds its WAL functions.
    pub fn new(store: PostgresStore, config: ChangesConfig) -> Result<Self> {
        let store = Database(store);
        store.connections().check_log_functions()?;
        let config = config.complete(store.names().outbox())?;
        let shared = SharedState {
            store,
            rules: Mutex::new(Arc::new(config.tables.clone())),
            exclude: Mutex::new(config.exclude.as_slice().into()),
            config,
            sync_state: Mutex::default(),
            progress: Mutex::default(),
            reconnects: AtomicU64::new(0),
            types: TypeCache::default(),
            mark: LogMark::default(),
            stalls: Default::default(),
            capture: tokio::sync::Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Returns the store.
    pub fn store(&self) -> &PostgresStore {
        &self.shared.store.0
    }

    /// Returns the name of the publication of all operations.
    pub fn publication(&self) -> &str {
        &self.shared.config.publication
    }

    /// Returns a relay's storage: this source's checkpoints, with the store's leases and dead
    /// letters.
    pub fn relay_store(&self) -> RelayStore {
        let mut parts = RelayStore::from(Arc::new(self.store().clone()));
        parts.checkpoints = Arc::new(self.clone());
        parts.retention = Arc::new(self.clone());
        parts
    }

    /// Counts the connections to slots that this process has lost or could not make.
    pub fn reconnects(&self) -> u64 {
        self.shared.reconnects.load(Ordering::Relaxed)
    }

    /// Replaces the `[[source.table]]` rules for the tables, without waiting. The next read or
    /// [`prepare`](Self::prepare) checks them against the tables and stores them. Prefer
    /// [`replace_tables`](Self::replace_tables), which returns when that is done.
    ///
    /// # Errors
    /// `Permanent` for an impossible rule; then nothing changes.
    pub fn set_tables(&self, tables: TableConfigs) -> Result<()> {
        let exclude = self.shared.exclude();
        self.shared.config.check_tables(&tables, &exclude)?;
        self.shared.set_rules(Arc::new(tables), exclude, true);
        Ok(())
    }

    /// Replaces the `[[source.table]]` rules for the tables, and stores them. From then on no relay
    /// hands out a row or column that the new rules leave out. A new table is read once it is
    /// published.
    ///
    /// If a table's rule has changed, this process's relay drops the events that it has not sent,
    /// and reads them again. A reader that you drive yourself gives a `Fenced` error; open another.
    ///
    /// # Errors
    /// `Permanent` for a rule that is impossible or can never apply; `Transient` when the database
    /// can't be reached. The former rules then stay in force.
    pub fn replace_tables(&self, tables: TableConfigs) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.shared.replace_rules(tables, self.shared.exclude()))
    }

    /// Does what [`replace_tables`](Self::replace_tables) does, and replaces `exclude` at the same
    /// time.
    ///
    /// # Errors
    /// As for [`replace_tables`](Self::replace_tables).
    pub fn replace_tables_and_exclude(
        &self,
        tables: TableConfigs,
        exclude: Vec<String>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.shared.replace_rules(tables, exclude.into()))
    }

    /// Returns whether this source's `[[source.table]]` rules equal those that the last `init` or
    /// `reload` stored. If the stored rules are stricter, this source's relay has dropped the
    /// events that they forbid by the time this returns.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub fn has_stored_tables(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async {
            let is_current = self.shared.sync_rules().await?.is_current;
            self.shared.wait_for_recalls().await;
            Ok(is_current)
        })
    }

    /// Stores the `[[source.table]]` rules, and makes the publications match them. It locks only
    /// the tables that change, a few at a time. The role must own them and needs CREATE on the
    /// database. Writers don't wait for it.
    ///
    /// If the rules protect anything, it approves what `postrider init` does: at first all that
    /// they describe, and later only the tables and columns that they newly name.
    ///
    /// # Errors
    /// `Permanent` with the remedy if the settings don't fit the tables; `Transient` when the
    /// database can't be reached.
    pub fn prepare(&self) -> BoxFuture<'_, Result<()>> {
        self.approve_tables(&[])
    }

    /// Does what [`prepare`](Self::prepare) does. It also approves all that the rules would send of
    /// `tables`, as `postrider init --approve` does. In a name, `*` stands for any characters.
    ///
    /// # Errors
    /// As for [`prepare`](Self::prepare), and `Permanent` for a table that no rule captures.
    pub fn approve_tables<'a>(&'a self, tables: &'a [String]) -> BoxFuture<'a, Result<()>> {
        self.approve(tables, &drop)
    }

    /// Does what [`approve_tables`](Self::approve_tables) does, and first calls `report` with each
    /// table and the columns that it approves.
    pub fn approve<'a>(
        &'a self,
        tables: &'a [String],
        report: &'a (dyn Fn(String) + Sync),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(init::run(&self.shared, Actor::Person { tables, report }))
    }

    /// Does what [`prepare`](Self::prepare) does, but changes nothing once rules are stored that
    /// protect anything. Call it at each start.
    ///
    /// # Errors
    /// As for [`prepare`](Self::prepare).
    pub fn prepare_unattended(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(init::run(&self.shared, Actor::Relay))
    }

    /// Lets the sinks go on in a copy of the database, which lacks their slots. Each such sink gets
    /// a new slot and a snapshot of all tables, once. The same happens for a sink whose slot was
    /// dropped, because that looks like a copy. With `SnapshotMode::Never` the sinks stay stopped.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub fn repair_copy(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let store = &self.shared.store;
            mark_copied_checkpoints(store).await?;
            for sink in self.report().await?.sinks {
                if let Some(gap) = sink.find_repairable_gap() {
                    checkpoints::allow_snapshot(store, &sink.consumer, gap.after).await?;
                }
            }
            Ok(())
        })
    }

    /// Checks that the server, the publications and the role allow reading. It changes nothing.
    ///
    /// # Errors
    /// `Permanent` with the remedy; `Transient` when the database can't be reached.
    pub fn ready(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let store = &self.shared.store;
            check_relay_rights(store.connections(), store.names()).await?;
            let rows = store.query("check the relay's privileges", CAN_KEEP, &[]).await?;
            if !only_row(&rows)?.cell::<bool>(0)? {
                return Err(Error::permanent("the role may not read and write the snapshot state")
                    .with_remedy(format!(
                        "as the outbox's owner, run SELECT {}('<relay role>')",
                        store.names().fill("{schema}.grant_relay")
                    ))
                    .with_code(codes::POSTGRES_RIGHTS));
            }
            publication::check(&self.shared).await?;
            Walsender::connect(store.connections().hosts()).await.map(drop)
        })
    }

    /// Returns what [`request_snapshot`](Self::request_snapshot) would, and changes nothing.
    ///
    /// # Errors
    /// As for [`request_snapshot`](Self::request_snapshot).
    pub fn estimate_snapshot<'a>(
        &'a self,
        table: &'a str,
        filter: Option<&'a str>,
        sink: Option<&'a ConsumerName>,
    ) -> BoxFuture<'a, Result<SnapshotRequest>> {
        Box::pin(async move { Ok(request::check(&self.shared, table, filter, sink).await?.0) })
    }

    /// Requests that the rows of `schema.table` that meet an SQL condition are sent again, to one
    /// sink or to all. The request is stored, so no relay has to be running. The condition runs
    /// with the relay's rights.
    ///
    /// # Errors
    /// `Permanent` for a table that is not published, a refused condition, a condition for a table
    /// without a key, or a sink that has never run; `Transient` when the database can't be reached.
    pub fn request_snapshot<'a>(
        &'a self,
        table: &'a str,
        filter: Option<&'a str>,
        sink: Option<&'a ConsumerName>,
    ) -> BoxFuture<'a, Result<SnapshotRequest>> {
        Box::pin(async move {
            let (request, ids) = request::check(&self.shared, table, filter, sink).await?;
            request::store(&self.shared, &request, &ids, filter).await?;
            Ok(request)
        })
    }

    /// Returns the state of each sink and its slot, also while another process reads.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub fn report(&self) -> BoxFuture<'_, Result<ChangesReport>> {
        Box::pin(report::read(&self.shared))
    }

    /// Returns the problems that need a person's attention, each as a sentence with its remedy.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub fn advice<'a>(&'a self, report: &'a ChangesReport) -> BoxFuture<'a, Result<Advice>> {
        Box::pin(report::advise(&self.shared, report))
    }

    /// Frees the log of each sink's slot, even if another of them fails.
    async fn free_log(&self) -> Result<()> {
        let SharedState { store, mark, .. } = &*self.shared;
        let mut result = Ok(());
        for ConsumerProgress { consumer, .. } in checkpoints::list_progress(store).await? {
            if let Some(slot) = checkpoints::load(store, &consumer).await?.slot {
                let freed = mark.free_log(store.connections(), &slot, self.publication()).await;
                result = result.and(freed);
            }
        }
        result
    }
}

#[async_trait]
impl Source for PostgresChanges {
    fn identity(&self) -> String {
        format!("{}-changes", Feed::identity(self.store()))
    }

    /// There is no outbox that a delayed event could enter.
    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        None
    }

    async fn partitions(&self, _consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        Ok(vec![PartitionId::new(PARTITION)?])
    }

    async fn mark(&self, _: &PartitionId) -> Result<Position> {
        self.shared.mark.take(self.shared.store.connections()).await
    }

    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        _: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        let reader = lock(&self.shared.progress).get(consumer).cloned();
        if !LogMark::is_covered(mark, WalPosition::decode(checkpoint)?)?
            || reader.is_some_and(|reader| reader.is_catalog_behind(self.shared.mark.lsn()))
            || report::has_snapshot_work(&self.shared, consumer).await?
        {
            return Ok(false);
        }
        let store = &self.shared.store;
        if let Some(slot) = checkpoints::load(store, consumer).await?.slot {
            LogMark::wait_for_slot(store.connections(), &slot, mark).await?;
        }
        Ok(true)
    }

    async fn work_on(&self, duty: Duty) -> Result<DutyTurn> {
        match duty {
            Duty::CaptureNewTables => capture::check_done(&self.shared).await,
            Duty::FreeLog => self.free_log().await.map(|()| DutyTurn::Done),
            Duty::StoreBaseline | Duty::MoveDueEvents | Duty::Prune => Ok(DutyTurn::Done),
        }
    }

    async fn open(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        let stored = checkpoints::load(&self.shared.store, consumer).await?;
        if partition.as_str() != PARTITION || stored.position.is_some() && stored.slot.is_none() {
            return Err(Error::permanent(format!(
                "the checkpoint of sink {consumer} was written by another kind of source"
            ))
            .with_remedy("set `outbox` to an unused name"));
        }
        let asked = match from {
            StartFrom::After(position) if stored.position.is_some() => {
                Some(WalPosition::decode(&position)?)
            }
            StartFrom::Oldest | StartFrom::Now => None,
            StartFrom::After(_) | StartFrom::Time(_) => {
                return Err(Error::permanent("this source can't start at a time or position")
                    .with_remedy("remove the setting `from`"));
            }
        };
        if asked != stored.position {
            return Err(Error::fenced(
                "the checkpoint has changed; reading restarts at the checkpoint",
            ));
        }
        let durable = watch::Sender::new(stored.position);
        let progress = Arc::new(Progress { durable, ..Progress::default() });
        lock(&self.shared.progress).insert(consumer.clone(), Arc::clone(&progress));
        let (sender, pages) = mpsc::channel(2);
        let mut task = JoinSet::new();
        let shared = Arc::clone(&self.shared);
        let output = Output::new(shared, consumer.clone(), Arc::clone(&progress), sender);
        task.spawn(session::run(output));
        task.spawn(capture::run(Arc::clone(&self.shared)));
        task.spawn(Arc::clone(&self.shared).watch_rules());
        Ok(Box::new(ChangesReader::new(Arc::clone(&self.shared), progress, pages, task)))
    }
}

#[async_trait]
impl Checkpoints for PostgresChanges {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        self.store().checkpoint(consumer, partition).await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        let progress = lock(&self.shared.progress).get(consumer).map(Arc::clone);
        let progress = progress.ok_or_else(|| {
            Error::permanent(format!(
                "internal error: this process is not reading for consumer {consumer}"
            ))
        })?;
        checkpoints::advance(&self.shared.store, (lease, consumer), &progress, to, tally).await
    }

    /// The log has one partition, so there is nothing to combine. The store's own method would move
    /// the checkpoint without the tables' state.
    async fn advance_together(&self, _: &ConsumerName, _: &[Advance]) -> Result<Vec<PartitionId>> {
        Ok(Vec::new())
    }

    async fn list_losses(&self) -> Result<Vec<String>> {
        self.store().list_losses().await
    }

    async fn clear_losses(&self, consumer: &ConsumerName) -> Result<bool> {
        self.store().clear_losses(consumer).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        self.store().count_filtered().await
    }

    async fn finish(&self, _: &HeldLease, _: &ConsumerName, _: &[Successor]) -> Result<()> {
        Err(Error::unsupported("the log has only one partition, and that partition never ends"))
    }

    async fn flush(&self) {
        self.store().flush().await;
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        checkpoints::list_progress(&self.shared.store).await
    }

    /// Also drops the consumer's slot. The row that names the slot is deleted last, so a call can
    /// be repeated.
    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let store = &self.shared.store;
        let slot = checkpoints::load(store, consumer).await?.slot;
        // Store the edition first, because this sink's state may be the only evidence of the
        // edition. If sinks differ in their edition, removing one is a remedy,
        // so that error must not stop the removal.
        match Edition::read(&self.shared.with_rules(&self.shared.rules())).await {
            Ok(edition) => edition.store_if_missing(store).await?,
            Err(error) if error.is_retryable() => return Err(error),
            Err(_) => {}
        }
        let was_known = self.store().remove_consumer(consumer, idle).await?;
        if let Some(slot) = &slot
            && !matches!(read_slot_state(store.connections(), slot).await?, SlotState::Foreign(_))
        {
            drop_slot(store.connections(), slot).await?;
        }
        keys::clear(store, consumer, None, None).await?;
        store.query("remove the consumer", FORGET, &[(&consumer.as_str(), Type::TEXT)]).await?;
        Ok(was_known || slot.is_some())
    }
}

#[async_trait]
impl Retention for PostgresChanges {
    /// No event is stored, so none is deleted.
    async fn prune(&self, _: Option<&HeldLease>, _: &RetentionPolicy) -> Result<Pruned> {
        Ok(Pruned::default())
    }
}
