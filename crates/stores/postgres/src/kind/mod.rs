//! Makes this store available as `kind = "postgres-feed"` in the configuration file. The sources
//! `postgres-wal` and `postgres-changes` reuse this module's public functions.
//!
//! Invariant: the URL is never shown, because it may hold a password.

mod activity;
mod administration;
mod checks;
mod hints;
mod member_query;
mod shared_session;
mod sleep;
mod tool_script;
mod unused_slots;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::text::escape;
use postrider_adapter::{
    AbortReason, Advice, Checklist, CodeGroups, DEMO_PREFIX, Declare, Examination, Finding,
    Location, MemberRows, Migration, OpenSource, Opening, ProbeRequest, Remover, RowCounter,
    ScratchSettings, ServerAdministration, SourceAdapter, TlsEndpoint, WorkFinder, Writer,
    describe_if_public, wrap_raise, wrap_writer,
};
use postrider_core::store::AdviceScope;
use postrider_core::{Error, GroupName, Notice, PollInterval, Position, Result};
use postrider_postgres_session::{
    Connections, ReadCell, only_row, quote_identifier, quote_literal,
};
use postrider_settings::{Section, Settings};

pub use self::checks::examine_database;
use self::checks::{examine_group, list_endpoints};
pub use self::sleep::locate_outbox;
pub use self::tool_script::format_tool_script;
pub use self::unused_slots::list_unused_slots;
use crate::append::append_in;
use crate::size::Size;
use crate::tables::{Database, Removal};
use crate::{PayloadType, PostgresConfig, PostgresStore, SCHEMA_VERSION, codes, schema_sql};

/// An outbox in PostgreSQL that is read as a feed.
pub struct FeedKind;

impl Declare for FeedKind {
    type Settings = PostgresConfig;
    const CODES: CodeGroups =
        &[codes::NETWORK, codes::LOGINS, codes::POSTGRES, codes::SOURCES, codes::POSTGRES_OUTBOX];
}

#[async_trait]
impl SourceAdapter for FeedKind {
    fn describe(&self, section: &Section) -> String {
        describe_outbox("postgres-feed", &PostgresConfig::read(section))
    }

    fn check(&self, section: &Section) -> Result<()> {
        PostgresConfig::read(section).check()
    }

    fn list_weak_settings(&self, section: &Section) -> Vec<Notice> {
        list_address_advice(&PostgresConfig::read(section), "url")
    }

    fn format_schema_sql(&self, section: &Section) -> Result<String> {
        Ok(schema_sql(&PostgresConfig::read(section)))
    }

    fn format_migration(&self, section: &Section, migration: Migration<'_>) -> Result<String> {
        format_tool_script(&PostgresConfig::read(section), migration)
    }

    fn format_inbox_script(&self, section: &Section) -> Result<String> {
        Ok(tool_script::format_inbox_script(&PostgresConfig::read(section)))
    }

    fn format_outbox_script(&self, section: &Section, is_plain: bool) -> Option<Result<String>> {
        Some(format_outbox_script(&PostgresConfig::read(section), is_plain))
    }

    async fn install(&self, section: &Section, is_outbox_only: bool) -> Result<Vec<String>> {
        install(PostgresConfig::read(section), is_outbox_only).await
    }

    fn prepare_removal(&self, section: &Section) -> Result<Box<dyn Remover>> {
        Ok(Box::new(Removal::new(&PostgresConfig::read(section), "", "")))
    }

    fn locate(&self, section: &Section) -> Option<Location> {
        locate_outbox(&PostgresConfig::read(section))
    }

    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        &[("connections", 2)]
    }

    fn prepare_sleep(&self, section: &Section) -> Result<Option<Arc<dyn WorkFinder>>> {
        Ok(Some(Arc::new(sleep::FeedWorkFinder::new(&PostgresConfig::read(section))?)))
    }

    fn check_member_query(&self) -> Result<()> {
        Ok(())
    }

    fn administration(&self) -> Option<&'static dyn ServerAdministration> {
        Some(&administration::Administration)
    }

    async fn query_members(&self, section: &Section, sql: &str) -> Result<MemberRows> {
        member_query::query_members(&PostgresConfig::read(section), sql).await
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let config = PostgresConfig::read(opening.section).on_open(opening.schema);
        let store = PostgresStore::open(config).await?;
        let payload = read_given_payload(opening.section);
        let rows = Some(Arc::new(store.clone()) as _);
        let raise = wrap_raise(&store, |store, to| async move { store.raise_partitions(to).await });
        let opened = wrap_store(store, opening, move |store, scope| async move {
            let weaker = store.read_adopted_warnings(false).await?;
            let mut advice = collect_advice(&store, weaker, payload, scope).await?;
            advice.attention.extend(list_unused_slots(&store, &[]).await?);
            Ok(advice)
        });
        Ok(OpenSource { rows, raise, ..opened })
    }

    async fn examine(&self, asked: Examination<'_>, checklist: &mut Checklist) -> bool {
        examine_database(PostgresConfig::read(asked.section), asked, checklist).await.is_some()
    }

    async fn examine_group(
        &self,
        opened: &OpenSource,
        group: &GroupName,
        checklist: &mut Checklist,
    ) -> Result<()> {
        examine_group(opened, group, checklist).await
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        list_endpoints(&PostgresConfig::read(section))
    }

    fn plan_probe(&self, _: &Section, probe: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        Ok(ScratchSettings::new(&[("schema", probe.name)], &["outbox"]))
    }

    async fn find_probe_harm(&self, section: &Section) -> Result<Option<Finding>> {
        let sql = "SELECT min(pubname::text) FROM pg_publication WHERE puballtables";
        let config = PostgresConfig::read(section);
        let connections = Connections::new(&config)?;
        let rows = connections.query("list the publications", sql, &[]).await?;
        let Some(name) = only_row(&rows)?.cell::<Option<&str>>(0)? else { return Ok(None) };
        let command = if config.schema.starts_with(DEMO_PREFIX) { "demo" } else { "probe" };
        let found = format!(
            "publication {name:?} is FOR ALL TABLES and would include the {command}'s tables, \
             which would break replication to its subscribers"
        );
        let remedy = format!("run the {command} on another database of the same server");
        Ok(Some(Finding::new(found, remedy)))
    }

    fn explain_probe_refusal(&self, error: &Error) -> Option<Finding> {
        let remedy =
            "the probe needs the same privileges as postrider init; run it as the outbox's owner";
        (error.code() == Some(codes::POSTGRES_RIGHTS))
            .then(|| Finding::new("the role may not create a schema or a publication", remedy))
    }

    async fn open_writer(&self, section: &Section) -> Result<Writer> {
        let store = PostgresStore::open(PostgresConfig::read(section)).await?;
        Ok(wrap_writer(store, |store, events, ending| async move {
            let names = store.inner.names.clone();
            let done = store.transaction(move |tx| {
                Box::pin(async move {
                    append_in(tx, &names, &events).await?;
                    AbortReason::end(ending)
                })
            });
            AbortReason::ignore_intended(done.await)
        }))
    }

    async fn remove_probe(&self, section: &Section, name: &str) -> Result<()> {
        let connections = Connections::new(&PostgresConfig::read(section))?;
        let run = async |action, sql: String| connections.query(action, &sql, &[]).await;
        // The slot is dropped first, because a slot that is left behind keeps the server's log
        // growing.
        let of_slot =
            format!("FROM pg_replication_slots WHERE slot_name = {}", quote_literal(name));
        let drop_slot = format!(
            "SELECT CASE WHEN active THEN pg_terminate_backend(active_pid)::text
                ELSE pg_drop_replication_slot(slot_name)::text END {of_slot}"
        );
        loop {
            match run("drop the slot", drop_slot.clone()).await {
                Ok(rows) if rows.is_empty() => break,
                Err(error) if !error.is_retryable() => return Err(error),
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        let name = quote_identifier(name);
        run("drop the publication", format!("DROP PUBLICATION IF EXISTS {name}")).await?;
        run("drop the schema", format!("DROP SCHEMA IF EXISTS {name} CASCADE")).await.map(drop)
    }
}

#[async_trait]
impl Remover for Removal {
    fn format_sql(&self) -> String {
        self.to_sql()
    }

    async fn is_installed(&self) -> Result<bool> {
        self.has_outbox().await
    }

    async fn read_mark(&self) -> Result<i64> {
        self.count_rows().await
    }

    async fn remove(&self, row_count: Option<i64>) -> Result<Vec<String>> {
        self.run(row_count).await
    }
}

#[async_trait]
impl RowCounter for PostgresStore {
    async fn count_between(&self, after: Position, to: Position) -> Result<u64> {
        self.count_rows(&after, &to).await
    }

    async fn count_unaccounted(&self) -> Result<u64> {
        self.count_unaccounted_rows().await
    }
}

/// Returns the script of `init --sql --outbox-only`.
pub fn format_outbox_script(config: &PostgresConfig, is_plain: bool) -> Result<String> {
    if is_plain {
        return Ok(crate::scripts::format_installation(config, Size::Outbox));
    }
    tool_script::format_sized_script(config, Migration { from: 0, statements: &[] }, Size::Outbox)
}

/// Runs `init --outbox-only` or `init --full`, and returns a sentence for each change.
pub async fn install(config: PostgresConfig, is_outbox_only: bool) -> Result<Vec<String>> {
    let config = config.on_open(crate::SchemaOnOpen::Migrate);
    let size = if is_outbox_only { Size::Outbox } else { Size::Full };
    Ok(crate::migrate::open(&Connections::new(&config)?, &config, Some(size)).await?.changes)
}

/// Returns a notice for each ignored parameter of the URL, for a weak `sslmode`, and for a password
/// file that other users can read. Each text starts with `key`, the setting that holds the URL.
pub fn list_address_advice(config: &PostgresConfig, key: &str) -> Vec<Notice> {
    let Ok(address) = config.address() else { return Vec::new() };
    let weak = config.find_weak_tls();
    let public = address.password_file().and_then(describe_if_public);
    let notices = weak.into_iter().chain(public).chain(address.ignored);
    notices.map(|notice| notice.prefixed(&format!("{key}: "))).collect()
}

/// Names an outbox for messages.
pub fn describe_outbox(kind: &str, config: &PostgresConfig) -> String {
    format!("{kind} {}.{}", escape(&config.schema), escape(&config.outbox))
}

/// Wraps the store as an open source, which reports the upgrades and repairs made while opening.
pub fn wrap_store<F: Future<Output = Result<Advice>> + Send + 'static>(
    store: PostgresStore,
    opening: Opening<'_>,
    advise: impl Fn(Arc<PostgresStore>, AdviceScope) -> F + Send + Sync + 'static,
) -> OpenSource {
    let changes = Database(store.clone()).list_changes();
    let poll = PollInterval::default();
    OpenSource { changes, ..OpenSource::from_feed(store, poll, opening, SCHEMA_VERSION, advise) }
}

/// Returns the setting `payload`, or `None` if the configuration file leaves it out.
pub fn read_given_payload(section: &Section) -> Option<PayloadType> {
    section.place_of("payload").map(|_| PostgresConfig::read(section).payload)
}

/// Returns the database's problems and weaknesses that matter whether the outbox is read as a feed
/// or from the log. `weaker` has the weaknesses that the caller has already found, and `given` is
/// the configured payload type.
pub async fn collect_advice(
    store: &PostgresStore,
    mut weaker: Vec<Notice>,
    given: Option<PayloadType>,
    scope: AdviceScope,
) -> Result<Advice> {
    if let Some(given) = given.filter(|given| *given != store.payload()) {
        let [given, has] = [given, store.payload()].map(|one| format!("{one:?}").to_lowercase());
        weaker.push(Notice::from(format!(
            "[source] payload = {given:?} has no effect: the existing outbox keeps the type {has:?}"
        )));
    }
    if scope == AdviceScope::All {
        weaker.extend(store.list_weaknesses().await?);
        weaker.extend(store.list_shared_roles().await?);
        weaker.extend(store.list_silent_standbys().await?);
    }
    weaker.extend(store.inner.connections.describe_withheld().map(|withheld| {
        codes::POSTGRES_WITHHELD.notice(format!(
            "{withheld}, so a relay cannot tell a restart from a restore, and returns to its \
             checkpoints after both"
        ))
    }));
    Ok(Advice { attention: store.list_problems().await?, weaker })
}
