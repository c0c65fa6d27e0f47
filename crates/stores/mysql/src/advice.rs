//! Finds server settings, and objects missing from a restored database, that stop or endanger
//! delivery.
//!
//! Invariant: the checks change nothing, and need only a relay's privileges.

use postrider_core::limits::MAX_PAYLOAD_BYTES;
use postrider_core::store::{Advice, to_i64};
use postrider_core::{Code, Level, Result};

use crate::codes;
use crate::error::find_server_error;
use crate::migrate::{Procedures, check_procedures, has_key_locks};
use crate::store::{LEASE_CONNECTIONS, MySqlStore};

/// Reads the server variables to check. `SHOW` omits a variable that the server does not have,
/// whereas `SELECT @@name` would fail.
const VARIABLES: &str = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('log_bin', 'binlog_format',
    'innodb_flush_log_at_trx_commit', 'max_allowed_packet', 'wsrep_on', 'sync_binlog', 'version',
    'group_replication_single_primary_mode')";
/// Reads the account's own limit on connections, or else the server's for each account. 0 is none.
const CONNECTION_LIMIT: &str = "SELECT CAST(@@SESSION.max_user_connections AS SIGNED)";
const OTHER_ENGINES: &str = "SELECT table_name FROM information_schema.tables
    WHERE table_schema = DATABASE() AND table_name LIKE 'postrider%' AND engine <> 'InnoDB'";

fn check_variable(name: &str, value: &str, all: &[(&str, &str)]) -> Option<&'static Code> {
    let has_binlog = all.contains(&("log_bin", "ON"));
    let is_mariadb = all.iter().any(|(_, value)| value.contains("MariaDB"));
    let is_small = value.parse().is_ok_and(|bytes: usize| bytes < MAX_PAYLOAD_BYTES);
    match (name, value) {
        ("binlog_format", "STATEMENT") if has_binlog => Some(codes::MYSQL_BINLOG_FORMAT),
        ("innodb_flush_log_at_trx_commit", "0" | "2") => Some(codes::MYSQL_DURABILITY),
        // After a crash, MySQL rolls back the transactions that are missing from its binlog.
        ("sync_binlog", _) if value != "1" && has_binlog && !is_mariadb => {
            Some(codes::MYSQL_DURABILITY)
        }
        ("max_allowed_packet", _) if is_small => Some(codes::MYSQL_PACKET),
        ("wsrep_on", "ON") | ("group_replication_single_primary_mode", "OFF") => {
            Some(codes::MYSQL_CLUSTER)
        }
        _ => None,
    }
}

impl MySqlStore {
    /// Returns the database's problems and weaknesses, each with its remedy.
    ///
    /// # Errors
    /// If a statement fails, for example because the account lacks a relay's privileges.
    pub async fn read_advice(&self) -> Result<Advice> {
        let mut session = self.connect("check the database's settings").await?;
        session.run("SELECT 1 FROM postrider_outbox, postrider_feed LIMIT 0").await?;
        let mut advice = Advice::default();
        let mut found = Vec::new();
        match check_procedures(&mut session).await? {
            Procedures::Current => {}
            Procedures::Outdated(version) => {
                let text = format!("the procedures have version {version}");
                found.push((codes::MYSQL_OUTDATED, text));
            }
            Procedures::Failing(error) => {
                let cause = find_server_error(&error).map_or("", |answer| &answer.message);
                let text = format!("the procedures cannot be called: {cause:?}");
                found.push((codes::MYSQL_PROCEDURES, text));
            }
        }
        if !has_key_locks(&mut session).await? {
            found.push((codes::MYSQL_KEY_LOCKS, "postrider_key_locks lacks rows".to_owned()));
        }
        let limit = session.query_one(CONNECTION_LIMIT, Vec::new()).await?.read_signed(0)?;
        let needed = to_i64(self.inner.pool.size() + LEASE_CONNECTIONS);
        // A second relay, or an application on the same account, needs as much room again.
        if (1..2 * needed).contains(&limit) {
            let text = format!("the account may open {limit} sessions, and a relay opens {needed}");
            found.push((codes::MYSQL_CONNECTIONS, text));
        }
        for row in session.run(OTHER_ENGINES).await? {
            found.push((codes::MYSQL_ENGINE, format!("{:?} is not InnoDB", row.read_text(0)?)));
        }
        let rows = session.run(VARIABLES).await?;
        let variables = rows.iter().map(|row| Ok((row.read_text(0)?, row.read_text(1)?)));
        let variables = variables.collect::<Result<Vec<_>>>()?;
        for (name, value) in &variables {
            let code = check_variable(name, value, &variables);
            found.extend(code.map(|code| (code, format!("{name} is {value}"))));
        }
        for (code, text) in found {
            let is_problem = code.level == Level::Problem;
            let list = if is_problem { &mut advice.attention } else { &mut advice.weaker };
            list.push(code.notice(text).with_remedy(code.remedy));
        }
        Ok(advice)
    }
}
