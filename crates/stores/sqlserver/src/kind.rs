//! The adapter for `kind = "sqlserver"` in the configuration file.
//!
//! Invariant: the connection string is never shown, because it may hold a password.

use std::sync::LazyLock;

use async_trait::async_trait;
use postrider_adapter::text::escape;
use postrider_adapter::{
    AbortReason, Assumptions, Checklist, CodeGroups, Declare, Location, Migration, OpenSource,
    Opening, Outcome, ProbeRequest, Remover, ScratchSettings, SourceAdapter, Writer, wrap_raise,
    wrap_writer,
};
use postrider_core::{Error, GroupName, Notice, Result, SchemaOnOpen, Step, codes};
use postrider_settings::{Section, Settings};

use crate::tool_script::format_tool_script;
use crate::{
    SCHEMA_VERSION, SqlServerConfig, SqlServerStore, TableConfig, schema_sql, sql, sqlserver_error,
};

const ASSUMPTIONS: Assumptions = &[
    ("login", "the server accepts the client's handshake and login"),
    ("install", "the T-SQL of the migrations runs on this server"),
    ("complete", "the feed shows every event that was committed"),
    ("order", "a key's events come in the order of their commits"),
    ("rollback", "a transaction that is rolled back leaves no event"),
    ("resume", "a stored checkpoint resumes the feed without a gap or a duplicate"),
    ("lease", "the procedures refuse a lease that another relay holds"),
    ("reconnect", "the client recovers after its connections were cut"),
    ("concurrency", "application locks serialise concurrent writers and readers"),
    ("errors", "deadlocks, lock time-outs and failovers have the documented error numbers"),
    ("roles", "ownership chaining lets the roles work without rights on the tables"),
    ("entra", "the service accepts a Microsoft Entra ID token"),
];

/// Drops the objects of schema `@P1`, the schema, and the roles and the user named after it.
const DROP_SCHEMA: &str = "declare @sql nvarchar(max);
    while 1 = 1
    begin
        set @sql = (select top (1) statement from (
            select case when type = 'P' then 1 when type = 'V' then 2 when type = 'U' then 3
                    else 4 end,
                N'drop ' + case type when 'P' then N'procedure' when 'V' then N'view'
                    when 'U' then N'table' when 'SO' then N'sequence' else N'function' end
                + N' ' + quotename(@P1) + N'.' + quotename(name) collate database_default
            from sys.objects where schema_id = schema_id(@P1)
                and type in ('P', 'V', 'U', 'SO', 'FN', 'IF', 'TF')
            union all
            select 5, N'drop schema ' + quotename(@P1) where schema_id(@P1) is not null
            union all
            select 6, N'drop ' + case type when 'R' then N'role ' else N'user ' end
                + quotename(name) collate database_default
            from sys.database_principals where left(name, len(@P1) + 1) = @P1 + N'.'
        ) as steps (step, statement) order by step);
        if @sql is null break;
        exec sp_executesql @sql;
        if @@error <> 0 break;
    end";

/// An outbox in SQL Server.
pub struct SqlServerKind;

impl Declare for SqlServerKind {
    type Settings = SqlServerConfig;
    const CODES: CodeGroups = &[codes::NETWORK, codes::LOGINS, codes::SOURCES];
    const ASSUMPTIONS: Assumptions = ASSUMPTIONS;
}

#[async_trait]
impl SourceAdapter for SqlServerKind {
    fn describe(&self, section: &Section) -> String {
        let config = SqlServerConfig::read(section);
        let outbox = config.table.outbox.unwrap_or_else(|| format!("{}.outbox", config.schema));
        format!("sqlserver {}", escape(&outbox))
    }

    fn check(&self, section: &Section) -> Result<()> {
        SqlServerConfig::read(section).check()
    }

    fn list_weak_settings(&self, section: &Section) -> Vec<Notice> {
        let config = SqlServerConfig::read(section);
        let ignored = config.parse_address().map(|address| address.ignored.join(", "));
        let note = ignored.ok().filter(|names| !names.is_empty()).map(|names| {
            codes::CONFIG_IGNORED
                .notice(format!("url: ignored, as meant for other drivers: {names}"))
        });
        let is_weak = config.parse_address().is_ok_and(|address| address.any_certificate);
        let weakness = is_weak.then(|| {
            let problem = "url: TrustServerCertificate accepts any certificate, so a fake server \
                could steal the password";
            let notice = codes::CONFIG_WEAK.notice(problem);
            notice.with_remedy("remove TrustServerCertificate and set ca_file")
        });
        weakness.into_iter().chain(note).collect()
    }

    fn format_schema_sql(&self, section: &Section) -> Result<String> {
        Ok(schema_sql(&SqlServerConfig::read(section)))
    }

    fn format_migration(&self, section: &Section, migration: Migration<'_>) -> Result<String> {
        format_tool_script(&SqlServerConfig::read(section), migration)
    }

    fn format_inbox_script(&self, section: &Section) -> Result<String> {
        Ok(crate::tool_script::format_inbox_script(&SqlServerConfig::read(section)))
    }

    fn prepare_removal(&self, _section: &Section) -> Result<Box<dyn Remover>> {
        Err(Error::unsupported("Postrider can't remove its schema from SQL Server").with_remedy(
            "stop the relays and drop the schema yourself (see Remove Postrider in \
             docs/upgrade.md)",
        ))
    }

    fn locate(&self, section: &Section) -> Option<Location> {
        let config = SqlServerConfig::read(section);
        let address = config.parse_address().ok()?;
        Some(Location {
            server: address.name(),
            database: address.database?,
            outbox: config.schema,
        })
    }

    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        // A read can wait for an open transaction, so other partitions need a second connection.
        &[("connections", 3)]
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let config = SqlServerConfig::read(opening.section).on_open(opening.schema);
        let poll = config.to_poll_interval();
        let store = SqlServerStore::open(config).await?;
        // Applications open the store too, and must not fail for what only readers need.
        store.run("check that events are visible", sql::FEED_CHECK, &[]).await?;
        let raise = wrap_raise(&store, |store, to| async move { store.raise_partitions(to).await });
        let opened =
            OpenSource::from_feed(store, poll, opening, SCHEMA_VERSION, |store, _| async move {
                store.read_advice().await
            });
        Ok(OpenSource { raise, ..opened })
    }

    async fn examine_group(
        &self,
        _: &OpenSource,
        _: &GroupName,
        list: &mut Checklist,
    ) -> Result<()> {
        // The source is open, so connecting and logging in have succeeded.
        list.finish(Step::Connect, &Outcome::Passed);
        Ok(())
    }

    fn plan_probe(&self, _: &Section, probe: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        // A probe must not read the user's table, or it would send real events.
        static TABLE_KEYS: LazyLock<Vec<&str>> =
            LazyLock::new(|| TableConfig::keys().iter().map(|key| key.name).collect());
        Ok(ScratchSettings::new(&[("schema", probe.name)], &TABLE_KEYS))
    }

    async fn open_writer(&self, section: &Section) -> Result<Writer> {
        let store = SqlServerStore::open(SqlServerConfig::read(section)).await?;
        Ok(wrap_writer(store, |store, events, ending| async move {
            let outbox = store.outbox();
            let done = store.transaction(move |tx| {
                Box::pin(async move {
                    outbox.append(tx, &events).await?;
                    AbortReason::end(ending)
                })
            });
            AbortReason::ignore_intended(done.await)
        }))
    }

    async fn remove_probe(&self, section: &Section, name: &str) -> Result<()> {
        // Only an open store gives a connection, so a missing schema is created first.
        let config = SqlServerConfig::read(section).on_open(SchemaOnOpen::Migrate);
        let mut client = SqlServerStore::open(config).await?.connect().await?;
        let dropped = client.execute(DROP_SCHEMA, &[&name]).await;
        dropped.map(drop).map_err(|cause| sqlserver_error("drop the schema", cause))
    }
}
