//! `kind = "mysql"`.
//!
//! Invariant: `url` is never shown, because it may hold a password.

use async_trait::async_trait;
use postrider_adapter::text::escape;
use postrider_adapter::{
    Checklist, CodeGroups, Declare, Location, MemberRows, Migration, OpenSource, Opening, Outcome,
    Remover, SourceAdapter, wrap_raise,
};
use postrider_core::{Error, GroupName, Notice, Result, Step};
use postrider_settings::{Section, Settings};
use postrider_transport::tls::Verify;

use crate::codes;
use crate::config::MySqlConfig;
use crate::member_query::query_members;
use crate::migrate::{SCHEMA_VERSION, format_client_script, schema_sql};
use crate::store::{LEASE_CONNECTIONS, MySqlStore};

/// An outbox in MySQL or MariaDB.
pub struct MySqlKind;

impl Declare for MySqlKind {
    type Settings = MySqlConfig;
    const CODES: CodeGroups = &[codes::NETWORK, codes::LOGINS, codes::MYSQL, codes::SOURCES];
}

#[async_trait]
impl SourceAdapter for MySqlKind {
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
            notices.push(codes::CONFIG_WEAK.notice(
                "url: this ssl-mode accepts any certificate, so a fake server could steal the \
                 password; use ssl-mode=VERIFY_IDENTITY, or set ca_file",
            ));
        }
        if !address.ignored.is_empty() {
            let names = address.ignored.join(", ");
            let text = format!("url: ignored, as meant for other drivers: {names}");
            notices.push(codes::CONFIG_IGNORED.notice(text));
        }
        notices
    }

    fn format_schema_sql(&self, section: &Section) -> Result<String> {
        Ok(schema_sql(&MySqlConfig::read(section)))
    }

    fn format_migration(&self, section: &Section, migration: Migration<'_>) -> Result<String> {
        let heading = migration.format_heading("MySQL", SCHEMA_VERSION)?;
        Ok(heading + &format_client_script(&MySqlConfig::read(section)))
    }

    fn prepare_removal(&self, _section: &Section) -> Result<Box<dyn Remover>> {
        Err(Error::unsupported(
            "MySQL cannot drop tables and procedures in one transaction; stop the writers and \
             relays, then drop those whose names begin with postrider_",
        ))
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

    fn check_member_query(&self) -> Result<(), &'static str> {
        Ok(())
    }

    async fn query_members(&self, section: &Section, sql: &str) -> Result<MemberRows> {
        query_members(&MySqlConfig::read(section), sql).await
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let config = MySqlConfig::read(opening.section).on_open(opening.schema);
        let poll = config.to_poll_interval();
        let store = MySqlStore::open(config).await?;
        let changes = store.repairs().to_vec();
        let raise = wrap_raise(&store, |store, to| async move { store.raise_partitions(to).await });
        let opened =
            OpenSource::from_feed(store, poll, opening, SCHEMA_VERSION, |store| async move {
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
        // Opening has connected and logged in.
        list.finish(Step::Connect, &Outcome::Passed);
        Ok(())
    }
}
