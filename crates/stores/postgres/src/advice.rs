//! Finds problems that need an operator, such as transactions left open and missing timeouts.
//!
//! Invariant: the checks only read, and need no privilege beyond a relay's.

use std::time::Duration;

use postrider_core::{Level, Notice, Result};
use postrider_postgres_connect::error::split_routine_message;
use postrider_postgres_session::{
    Param, ReadCell, only_row, quote_identifier, quote_literal, widen_xid,
};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::error::{read_finding, read_notice};
use crate::{PostgresStore, codes};

/// A transaction that holds key locks or uncommitted events for longer than this is reported.
const MAX_TRANSACTION_AGE: Duration = Duration::from_secs(300);

/// Lists the transactions, prepared or not, that hold key locks or have written events, and are
/// older than `$1` milliseconds. Takes no lock.
///
/// The server hides when another role's transaction began. Such a transaction counts as old if its
/// id is lower than the id of a tick that is at least `$1` milliseconds old.
const OLD_TRANSACTIONS: &str = concat!(
    "WITH since AS (
        SELECT t.own, t.stamp FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp <= (floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint - $1) << 16
            AND t.xmin = t.own::xid
        ORDER BY t.stamp DESC LIMIT 1
    ), holder AS (
        SELECT DISTINCT l.virtualtransaction, l.pid FROM pg_locks AS l
        WHERE l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND l.granted AND (l.locktype = 'relation' AND l.mode = 'RowExclusiveLock'
                    AND l.relation IN (SELECT i.inhrelid FROM pg_inherits AS i WHERE i.inhparent
                        = format('%I.%I', {schema_text}::text, {outbox_text}::text)::regclass
                        UNION ALL SELECT {adopted_table})
                OR l.relation = {outbox_table_text}::regclass AND l.mode = 'ShareRowExclusiveLock'
                OR l.locktype = 'advisory'
                    AND l.classid::bigint = {lock_class}::bigint & 4294967295)
    )
    SELECT h.pid, a.application_name, a.usename::text, p.gid, p.owner::text,
        (extract(epoch FROM clock_timestamp() - coalesce(p.prepared, a.xact_start)) * 1000)::bigint
    FROM holder AS h
    JOIN pg_locks AS x ON x.virtualtransaction = h.virtualtransaction
        AND x.locktype = 'transactionid' AND x.mode = 'ExclusiveLock'
        AND x.pid IS NOT DISTINCT FROM h.pid
    LEFT JOIN pg_stat_activity AS a ON a.pid = h.pid
    LEFT JOIN pg_prepared_xacts AS p ON h.pid IS NULL AND p.transaction = x.transactionid
    WHERE clock_timestamp() - coalesce(p.prepared, a.xact_start) > $1 * interval '1 millisecond'
        OR coalesce(p.prepared, a.xact_start) IS NULL
            AND (SELECT s.own::text::bigint FROM since AS s) > ",
    widen_xid!("x.transactionid"),
    " ORDER BY 6 DESC NULLS LAST, 1, 4 LIMIT 20"
);

/// Lists the missing timeouts that would let a dead client keep its key locks. It checks each role
/// that may append and is not a superuser, or the outbox's owner if there is no such role. Settings
/// that this connection can't see are left out; their value is a sentence, not a number.
const MISSING_TIMEOUTS: &str = "WITH appended_to AS (
        SELECT c.oid, c.relowner FROM pg_class AS c
        WHERE c.oid = coalesce({adopted_table}, to_regclass({outbox_table_text}))
    ), writer AS (
        SELECT r.rolname FROM pg_roles AS r, appended_to AS t
        WHERE r.rolcanlogin AND NOT r.rolsuper
            AND (has_any_column_privilege(r.oid, t.oid, 'INSERT') OR has_function_privilege(r.oid,
                to_regprocedure({outbox_lock_all_text} || '()'), 'EXECUTE'))
    )
    SELECT w.rolname::text, string_agg(c.setting || ' is ' || c.value, ', ' ORDER BY c.setting)
    FROM (SELECT rolname FROM writer UNION ALL
        SELECT pg_get_userbyid(t.relowner) FROM appended_to AS t
        WHERE NOT EXISTS (SELECT FROM writer)) AS w
    CROSS JOIN LATERAL {schema}.check_settings(w.rolname) AS c
    WHERE {schema}.setting_ms(c.value, 'ms') IS NOT NULL
    GROUP BY 1 ORDER BY 1 LIMIT 20";

/// Lists the sessions that hold key locks although their role can't append, either directly or
/// through a trigger of the tables `$1`. A session that has appended through another role's
/// function is left out. Takes no lock.
const NON_WRITER_LOCKS: &str = "WITH held AS MATERIALIZED (
        SELECT l.* FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
        WHERE d.datname = current_database() AND l.granted)
    SELECT 'a role that is not a writer blocks appends: it holds key locks in '
        || {schema}.describe_holder(a.pid)
    FROM pg_stat_activity AS a
    WHERE a.pid IN (SELECT pid FROM held WHERE locktype = 'advisory' AND objsubid = 2
                AND classid::bigint = {lock_class}::bigint & 4294967295
            EXCEPT SELECT pid FROM held WHERE relation = to_regclass({outbox_seq_text}))
        AND NOT EXISTS (SELECT FROM pg_roles AS r WHERE pg_has_role(a.usesysid, r.oid, 'MEMBER')
            AND (has_function_privilege(r.oid, to_regprocedure({outbox_lock_all_text} || '()'),
                    'EXECUTE')
                OR EXISTS (SELECT FROM unnest($1) AS f (source)
                    WHERE has_table_privilege(r.oid, f.source, 'INSERT, UPDATE, DELETE'))))
    ORDER BY a.pid LIMIT 20";

/// Roles that may create objects in the schema without being its owner. Takes no lock.
const CREATORS: &str = "SELECT format('%1$s may create functions in schema %2$I, and so can run '
        || 'code as the owner of the outbox', w.role, n.nspname),
        format('run REVOKE CREATE ON SCHEMA %I FROM %s', n.nspname, w.role)
    FROM pg_namespace AS n CROSS JOIN aclexplode(n.nspacl) AS a
    JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = 'migration'
    LEFT JOIN pg_roles AS r ON r.oid = a.grantee
    CROSS JOIN coalesce(quote_ident(r.rolname), 'PUBLIC') AS w (role)
    WHERE n.nspname = {schema_text} AND a.privilege_type = 'CREATE' AND a.grantee <> n.nspowner
        AND pg_has_role(r.oid, c.relowner, 'MEMBER') IS NOT true
    ORDER BY 1 LIMIT 20";

/// Lists the roles that got privileges on Postrider's objects through `ALTER DEFAULT PRIVILEGES`.
/// It checks one table and one function that Postrider itself grants to no role.
const OPENED_BY_DEFAULT: &str = "SELECT DISTINCT format('default privileges have opened the '
        || 'outbox to role %I', coalesce(r.rolname, 'public')),
        format('unless it needs them, as for backups, run SELECT %I.revoke_ungranted(%L)',
            {schema_text}::text, coalesce(r.rolname, 'public'))
    FROM (SELECT relacl, relowner FROM pg_class
            WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'routine'
        UNION ALL SELECT proacl, proowner FROM pg_proc
            WHERE oid = to_regprocedure({schema_ident_text} || '.apply_grants()')) AS o (acl, owner)
    CROSS JOIN aclexplode(o.acl) AS a LEFT JOIN pg_roles AS r ON r.oid = a.grantee
    WHERE a.grantee <> o.owner
        AND a.grantee IN (SELECT (aclexplode(defaclacl)).grantee FROM pg_default_acl)
    ORDER BY 1 LIMIT 20";

/// Lists the roles that may append and have several logins as members, as with rotating passwords.
/// One such login can't cancel or repeat another's events. Takes no lock.
#[cfg(feature = "kind")]
const SHARED_ROLES: &str = "SELECT format('the logins of role %I cannot cancel or repeat each '
        || 'other''s events', pg_get_userbyid(m.roleid)),
        format('if they are one application, run SELECT %I.allow(%L, ''shared_ids'')',
            {schema_text}::text, {outbox_text}::text)
    FROM pg_proc AS p CROSS JOIN aclexplode(p.proacl) AS a
    JOIN pg_auth_members AS m ON m.roleid = a.grantee AND a.grantee <> p.proowner
    JOIN pg_roles AS r ON r.oid = m.member AND r.rolcanlogin AND r.oid <> p.proowner
    WHERE p.oid = to_regprocedure({outbox_lock_all_text} || '()') AND NOT EXISTS (
        SELECT FROM {schema}.allowance WHERE outbox = {outbox_text} AND what = 'shared_ids')
    GROUP BY m.roleid HAVING count(DISTINCT r.oid) > 1 ORDER BY 1 LIMIT 20";

/// Has a row if PUBLIC may run Postrider's internal functions, as after a restore without
/// privileges. Takes no lock.
const OPEN_TO_ALL: &str =
    "SELECT 'PUBLIC may run the functions of the outbox''s owner, as after a '
        || 'restore without privileges', 'run `postrider init` as that owner'
    WHERE has_function_privilege('public', {schema_ident_text} || '.apply_grants()', 'EXECUTE')";

/// Lists the tables whose triggers append their changes to the outbox. Blocks no writer.
const FED_TABLES: &str =
    "SELECT ARRAY(SELECT source::oid FROM {schema}.table_feed WHERE outbox = {outbox_text})";

/// Lists the problems of those tables, and of an adopted table. The second column is the notice's
/// code, unless a known phrase in the text selects another. Blocks no writer.
const TABLE_PROBLEMS: &str =
    "SELECT {schema}.table_feed_warnings({outbox_text}::text), 'postgres.triggers'
    UNION ALL SELECT {schema}.list_adopted_problems({outbox_text}::text), ''";

/// Like [`TABLE_PROBLEMS`], for the outbox's sequence numbers.
const NUMBER_PROBLEMS: &str =
    "SELECT p, 'postgres.numbers' FROM {schema}.{outbox_problem}() AS p WHERE p IS NOT NULL";

impl PostgresStore {
    /// Returns the current problems, one sentence each, with the remedy. It reports transactions,
    /// prepared or not, that have held key locks or uncommitted events for minutes, and sessions
    /// that hold key locks although they can't append. It reports tables whose triggers fail to
    /// append all changes. It also reports an adopted table that has an untrusted owner, hides rows
    /// by row security, can't be pruned, or lacks a trigger that keeps its deleted rows.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn warnings(&self) -> Result<Vec<String>> {
        self.list_problems().await.map(Notice::into_texts)
    }

    pub(crate) async fn list_problems(&self) -> Result<Vec<Notice>> {
        let (mut found, _) = self.list_open_transactions(MAX_TRANSACTION_AGE).await?;
        let mut fed = Vec::<u32>::new();
        let mut problems = Vec::new();
        if self.has_all_features().await? {
            let action = "check the table feeds";
            fed = only_row(&self.query_often(action, FED_TABLES, &[]).await?)?.cell(0)?;
            problems = self.query_often(action, TABLE_PROBLEMS, &[]).await?;
        }
        problems
            .extend(self.query_often("check the outbox's numbers", NUMBER_PROBLEMS, &[]).await?);
        let params: [Param<'_>; 1] = [(&fed, Type::OID_ARRAY)];
        for row in self.query_often("check the key locks", NON_WRITER_LOCKS, &params).await? {
            let (problem, remedy) = split_routine_message(row.cell(0)?);
            found.push(codes::POSTGRES_KEY_LOCKS.notice(problem).with_remedy(remedy));
        }
        for row in problems {
            let id: &str = row.cell(1)?;
            let usual = codes::POSTGRES_OUTBOX.iter().copied().find(|code| code.id == id);
            let mut notice = read_notice(&row, |level| level == Level::Problem)?;
            notice.code = notice.code.or(usual);
            found.push(notice);
        }
        for row in self.query_often("check the privileges of PUBLIC", OPEN_TO_ALL, &[]).await? {
            found.push(read_finding(codes::POSTGRES_PUBLIC, &row)?);
        }
        found.extend(self.find_overdue_pruning().await?);
        Ok(found)
    }

    /// Returns a sentence for each transaction that holds key locks or uncommitted events, and is
    /// older than `longest`. [`PostgresStore::warnings`] reports those older than five minutes.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn transactions_left_open(&self, longest: Duration) -> Result<Vec<String>> {
        Ok(Notice::into_texts(self.list_open_transactions(longest).await?.0))
    }

    /// Returns a notice for each transaction that is open for longer than `longest`. The second
    /// list has the name of each transaction, if it is a prepared one.
    pub(crate) async fn list_open_transactions(
        &self,
        longest: Duration,
    ) -> Result<(Vec<Notice>, Vec<Option<String>>)> {
        let ms = i64::try_from(longest.as_millis()).unwrap_or(i64::MAX);
        let action = "look for transactions that were left open";
        let read = |row: &Row| {
            Ok((describe_open_transaction(row, longest)?, row.cell::<Option<String>>(3)?))
        };
        self.query(action, OLD_TRANSACTIONS, &[(&ms, Type::INT8)]).await?.iter().map(read).collect()
    }

    /// Returns one sentence for each writing role that lacks timeouts; without them, a dead client
    /// keeps its keys locked. Also names other roles that may create objects in the outbox's
    /// schema.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn missing_bounds(&self) -> Result<Vec<String>> {
        self.list_weaknesses().await.map(Notice::into_texts)
    }

    pub(crate) async fn list_weaknesses(&self) -> Result<Vec<Notice>> {
        let sql = self.inner.names.fill(MISSING_TIMEOUTS);
        // The store's own connections set their own timeouts, which would hide the server's
        // settings.
        let rows = self.inner.connections.query_plainly("check the settings", &sql).await?;
        let sentence = |row: &Row| {
            let role: &str = row.cell(0)?;
            let found: &str = row.cell(1)?;
            let problem = format!(
                "if a client of the writing role {role:?} dies, its keys can stay locked for a \
                 long time ({found})"
            );
            Ok(codes::POSTGRES_TIMEOUTS.notice(problem).with_remedy(format!(
                "use ALTER ROLE to apply the settings that this query lists: SELECT * FROM \
                 {}.check_settings({})",
                quote_identifier(self.inner.names.schema()),
                quote_literal(role)
            )))
        };
        let creators = self.query("check the privileges on the schema", CREATORS, &[]).await?;
        let creator = |row: &Row| read_finding(codes::POSTGRES_SCHEMA_RIGHTS, row);
        let opened = self.query("check the default privileges", OPENED_BY_DEFAULT, &[]).await?;
        let open = |row: &Row| read_finding(codes::POSTGRES_DEFAULT_PRIVILEGES, row);
        let found = rows.iter().map(sentence).chain(creators.iter().map(creator));
        found.chain(opened.iter().map(open)).collect()
    }

    /// Reports the roles that may append and have several logins, because one login can't cancel or
    /// repeat another's events. Returns nothing if the connected role may not read the table
    /// `allowance`, as is the case for a reader.
    #[cfg(feature = "kind")]
    pub(crate) async fn list_shared_roles(&self) -> Result<Vec<Notice>> {
        if !self.has_all_features().await? {
            return Ok(Vec::new());
        }
        let rows = self.query("look for shared roles", SHARED_ROLES, &[]).await.unwrap_or_default();
        rows.iter().map(|row| read_finding(codes::POSTGRES_SHARED_ROLE, row)).collect()
    }
}

/// Describes a row of [`OLD_TRANSACTIONS`] in one sentence, with the remedy.
fn describe_open_transaction(row: &Row, longest: Duration) -> Result<Notice> {
    let pid: Option<i32> = row.cell(0)?;
    let ms = row.cell::<Option<i64>>(5)?.and_then(|ms| u64::try_from(ms).ok());
    let age = ms.map_or(longest, Duration::from_millis).as_secs() / 60;
    let effect = "its events, later events with the same keys, and pruning all wait for it";
    if let Some(gid) = row.cell::<Option<&str>>(3)? {
        let owner: Option<&str> = row.cell(4)?;
        let problem = format!(
            "the prepared transaction {gid:?} of the role {:?} has been open for {age} min: \
             {effect}",
            owner.unwrap_or_default()
        );
        let notice = codes::POSTGRES_OPEN_TRANSACTION.notice(problem);
        return Ok(notice.with_remedy("end it with COMMIT PREPARED or ROLLBACK PREPARED"));
    }
    let of = match (row.cell::<Option<&str>>(1)?, row.cell::<Option<&str>>(2)?) {
        (Some(application), Some(role)) if !application.is_empty() => {
            format!(" ({application:?}, role {role:?})")
        }
        (_, Some(role)) => format!(" (role {role:?})"),
        (_, None) => String::new(),
    };
    let pid = pid.map_or_else(|| "unknown".to_owned(), |pid| pid.to_string());
    let problem = format!(
        "the transaction of process {pid}{of} has been open for {age} min or more: {effect}"
    );
    let remedy = format!("if its client is gone, run SELECT pg_terminate_backend({pid})");
    Ok(codes::POSTGRES_OPEN_TRANSACTION.notice(problem).with_remedy(remedy))
}
