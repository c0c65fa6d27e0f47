//! The adapter for `kind = "mysql"` in the configuration file.
//!
//! Invariant: `url` is never shown, because it may hold a password.

use async_trait::async_trait;
use postrider_adapter::text::escape;
use postrider_adapter::{
    Checklist, CodeGroups, Declare, Finding, Location, MemberRows, Migration, OpenSource, Opening,
    Outcome, ProbeRequest, Remover, ScratchSettings, SourceAdapter, TransactionEnd, Writer,
    wrap_raise, wrap_writer,
};
use postrider_core::{Error, GroupName, Notice, Result, SchemaOnOpen, Step};
use postrider_settings::{Section, Settings};
use postrider_transport::tls::Verify;

use crate::append::append;
use crate::config::MySqlConfig;
use crate::member_query::query_members;
use crate::migrate::{PROCEDURES_VERSION, SCHEMA_VERSION};
use crate::script::{
    Delimiter, Replacement, format_inbox_script, format_install, format_records_upgrade,
    format_upgrade, mark_statements,
};
use crate::store::{LEASE_CONNECTIONS, MySqlStore};
use crate::{codes, probe};

/// An outbox in MySQL or MariaDB.
pub struct MySqlKind;

impl Declare for MySqlKind {
    type Settings = MySqlConfig;
    const CODES: CodeGroups = &[codes::NETWORK, codes::LOGINS, codes::MYSQL, codes::SOURCES];
}

#[async_trait]
impl SourceAdapter for MySqlKind {
    /// Writers' commits wait while a batch's deleted rows are written to the binlog.
    fn list_relay_defaults(&self) -> &'static [(&'static str, &'static str)] {
        &[("prune_batch", "250")]
    }

    fn describe(&self, section: &Section) -> String {
        let address = MySqlConfig::read(section).parse_address();
        format!("mysql {}", escape(&address.map(|address| address.database).unwrap_or_default()))
    }

    fn check(&self, section: &Section) -> Result<()> {
        MySqlConfig::read(section).check()
    }

    fn list_weak_settings(&self, section: &Section) -> Vec<Notice> {
        let Ok(address) = MySqlConfig::read(section).parse_address() else { return Vec::new() };
        let mut notices = Vec::new();
        if address.verify == Some(Verify::Nothing) {
            let problem = "url: this ssl-mode accepts any certificate, so a fake server could \
                steal the password";
            let remedy = "use ssl-mode=VERIFY_IDENTITY, or set ca_file";
            notices.push(codes::CONFIG_WEAK.notice(problem).with_remedy(remedy));
        }
        if !address.ignored.is_empty() {
            let names = address.ignored.join(", ");
            let text = format!("url: ignored, as meant for other drivers: {names}");
            notices.push(codes::CONFIG_IGNORED.notice(text));
        }
        notices
    }

    fn format_schema_sql(&self, section: &Section) -> Result<String> {
        let script = self.format_migration(section, Migration { from: 0, statements: &[] })?;
        Ok(mark_statements(&script))
    }

    fn format_migration(&self, section: &Section, migration: Migration<'_>) -> Result<String> {
        let heading = migration.format_heading("MySQL", SCHEMA_VERSION)?;
        let delimiter = Delimiter::FOR_CLIENT;
        let script = if migration.from == 0 {
            format_install(&MySqlConfig::read(section), delimiter)
        } else if i64::from(migration.from) == PROCEDURES_VERSION {
            format_records_upgrade(delimiter)
        } else if i64::from(migration.from) < SCHEMA_VERSION {
            format_upgrade(Replacement { keeps_grants: true, is_atomic: false }, delimiter)
        } else {
            return Ok(heading);
        };
        Ok(heading + &script)
    }

    fn format_inbox_script(&self, _section: &Section) -> Result<String> {
        Ok(format_inbox_script())
    }

    fn rewrite_for_drivers(&self, script: &str) -> Option<String> {
        Some(mark_statements(script))
    }

    fn prepare_removal(&self, section: &Section) -> Result<Box<dyn Remover>> {
        Ok(Box::new(MySqlConfig::read(section).on_open(SchemaOnOpen::Require)))
    }

    fn locate(&self, section: &Section) -> Option<Location> {
        let address = MySqlConfig::read(section).parse_address().ok()?;
        let server = address.socket.unwrap_or_else(|| format!("{}:{}", address.host, address.port));
        Some(Location { server, database: address.database, outbox: String::new() })
    }

    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        &[("connections", 2)]
    }

    fn count_connections(&self, section: &Section, _sinks: usize) -> usize {
        MySqlConfig::read(section).connections + LEASE_CONNECTIONS
    }

    fn check_member_query(&self) -> Result<()> {
        Ok(())
    }

    async fn query_members(&self, section: &Section, sql: &str) -> Result<MemberRows> {
        query_members(&MySqlConfig::read(section), sql).await
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let config = MySqlConfig::read(opening.section).on_open(opening.schema);
        let poll = config.to_poll_interval();
        probe::prepare(&config).await?;
        let store = MySqlStore::open(config).await?;
        let changes = store.repairs().to_vec();
        let raise = wrap_raise(&store, |store, to| async move { store.raise_partitions(to).await });
        let opened =
            OpenSource::from_feed(store, poll, opening, SCHEMA_VERSION, |store, _| async move {
                store.read_advice().await
            });
        Ok(OpenSource { changes, raise, ..opened })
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
        Ok(ScratchSettings::new(&[("database", probe.name)], &[]))
    }

    fn explain_probe_refusal(&self, error: &Error) -> Option<Finding> {
        let remedy = r"run the probe as an account with ALL PRIVILEGES ON `pr\_probe\_%`.*";
        (error.code() == Some(codes::MYSQL_RIGHTS))
            .then(|| Finding::new("the account may not create the probe's database", remedy))
    }

    async fn open_writer(&self, section: &Section) -> Result<Writer> {
        let store = MySqlStore::open(MySqlConfig::read(section)).await?;
        Ok(wrap_writer(store, |store, events, ending| async move {
            let mut session = store.begin("append the events").await?;
            append(&mut session, &events).await?;
            match ending {
                TransactionEnd::Commit => session.commit().await,
                TransactionEnd::Rollback => session.end("ROLLBACK").await,
            }
        }))
    }

    async fn remove_probe(&self, section: &Section, _name: &str) -> Result<()> {
        probe::remove(&MySqlConfig::read(section)).await
    }
}
