//! Administers a fleet's server: logs in as another user for `init`, grants roles, and lists the
//! replication slots that have no reader.

use async_trait::async_trait;
use postrider_adapter::{IdleSlot, ServerAdministration};
use postrider_core::{Error, ErrorKind, Result, Secret};
use postrider_postgres_connect::{replace_database, replace_user};
use postrider_postgres_session::{
    IS_PRIMARY, LightConnector, LightQuery, quote_identifier, quote_literal,
};
use postrider_settings::{Place, Section, Settings};

use super::member_query::query_members;
use crate::PostgresConfig;
use crate::error::failed;

/// Lists the `pgoutput` slots that have no reader. Needs no privilege. It includes invalidated
/// slots, which keep no log but still count towards the server's limit.
const IDLE_SLOTS: &str = "SELECT slot_name, database, pg_catalog.format(
        'keeps %s of log; to drop it, run SELECT pg_drop_replication_slot(%L)',
        pg_catalog.pg_size_pretty(coalesce(pg_catalog.pg_current_wal_lsn() - restart_lsn, 0)),
        slot_name) AS description
    FROM pg_catalog.pg_replication_slots WHERE NOT active AND plugin = 'pgoutput' ORDER BY 1";

pub(super) struct Administration;

#[async_trait]
impl ServerAdministration for Administration {
    fn replace_user(&self, section: &Section, user: &str) -> Result<Section> {
        let url = replace_user(PostgresConfig::read(section).url.expose(), user)?;
        let key = PostgresConfig::keys().into_iter().find(|key| key.name == "url");
        let mut section = section.clone().without("password");
        let location = section.place_of("url").unwrap_or(Place::START);
        let key = key.expect("the settings have a url");
        section
            .set(key, Secret::new(url), location)
            .map_err(|problem| problem.to_error(ErrorKind::Permanent))?;
        Ok(section)
    }

    async fn grant(&self, owner: &Section, relay: &Section, writer: Option<&str>) -> Result<()> {
        let address = PostgresConfig::read(relay).address()?;
        let relay = address.places.first().and_then(|server| server.config.get_user());
        let relay = relay
            .ok_or_else(|| Error::permanent("url: names no user").with_remedy("add the relay's"))?;
        let owner = PostgresConfig::read(owner);
        let schema = quote_identifier(&owner.schema);
        let mut sql =
            format!("SELECT {IS_PRIMARY}, {schema}.grant_relay({})", quote_literal(relay));
        sql.extend(writer.map(|role| format!(", {schema}.grant_writer({})", quote_literal(role))));
        let query = LightQuery { begin: None, sql: &sql, params: &[] };
        let (session, answer) = LightConnector::new(&owner)?.open(None, query).await?;
        session.close().await;
        answer.map(drop).map_err(failed("grant the roles"))
    }

    async fn list_idle_slots(&self, section: &Section) -> Result<Vec<IdleSlot>> {
        let rows = query_members(&PostgresConfig::read(section), IDLE_SLOTS).await?.rows;
        let read = |row: Vec<Option<String>>| match <[_; 3]>::try_from(row).ok()? {
            [Some(name), Some(database), Some(description)] => {
                Some(IdleSlot { name, database, description })
            }
            _ => None,
        };
        Ok(rows.into_iter().filter_map(read).collect())
    }

    async fn list_holders(
        &self,
        section: &Section,
        database: &str,
        (group, partition): (&str, &str),
    ) -> Result<Vec<String>> {
        let mut config = PostgresConfig::read(section);
        config.url = Secret::new(replace_database(config.url.expose(), database)?);
        let sql = format!(
            "SELECT holder AS name FROM {}.lease WHERE group_name = {} AND partition = {}",
            quote_identifier(&config.schema),
            quote_literal(group),
            quote_literal(partition)
        );
        Ok(query_members(&config, &sql).await?.rows.into_iter().flatten().flatten().collect())
    }
}
