//! The SQL of each call. The packages for other languages call the same routines, which do all
//! checking and locking.

use crate::adapter::Dialect;

/// One call in each dialect. On PostgreSQL, `{schema}` and `{outbox}` stand for the user's names.
pub(crate) struct Statement {
    /// What the statement does, for an error's message.
    pub(crate) action: &'static str,
    postgres: &'static str,
    mysql: &'static str,
    sqlite: &'static str,
}

/// Where the outbox and the inbox are on PostgreSQL.
#[derive(Debug, Clone)]
pub(crate) struct Names {
    pub(crate) schema: String,
    pub(crate) outbox: String,
}

impl Default for Names {
    fn default() -> Self {
        Self { schema: "postrider".to_owned(), outbox: "outbox".to_owned() }
    }
}

const SQLITE_NOW_MS: &str = "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)";

impl Statement {
    const fn for_postgres(action: &'static str, postgres: &'static str) -> Self {
        Self { action, postgres, mysql: "", sqlite: "" }
    }

    pub(crate) fn render(&self, dialect: Dialect, names: &Names) -> String {
        match dialect {
            Dialect::Postgres => {
                let [schema, outbox] =
                    [&names.schema, &names.outbox].map(|name| name.replace('"', "\"\""));
                // Splitting first keeps a name that contains a placeholder from being replaced.
                let parts = self.postgres.split("{schema}");
                Vec::from_iter(parts.map(|part| part.replace("{outbox}", &outbox))).join(&schema)
            }
            Dialect::MySql => self.mysql.to_owned(),
            Dialect::Sqlite => self.sqlite.replace("{now}", SQLITE_NOW_MS),
        }
    }
}

/// The setting ends with its transaction, so the next statement sees it only if one is open.
pub(crate) const SET_PROBE: &str = "SELECT set_config('postrider.probe', 'on', true) AS result";
pub(crate) const IF_PROBE_IS_SET: &str = " WHERE current_setting('postrider.probe', true) = 'on'";

pub(crate) const APPEND: Statement = Statement {
    action: "append the events",
    postgres: r#"SELECT "{schema}"."{outbox}_append_many"($1, $2) AS result"#,
    mysql: "CALL postrider_append_many(?, ?)",
    sqlite: "INSERT INTO postrider_append_many (events, on_duplicate, bytes) VALUES (?, ?, ?)",
};

pub(crate) const CANCEL: Statement = Statement {
    action: "cancel the event",
    postgres: r#"SELECT "{schema}"."{outbox}_cancel"($1::text)::text AS result"#,
    mysql: "CALL postrider_cancel(?)",
    sqlite: "DELETE FROM postrider_later WHERE id = ? RETURNING 'true' AS result",
};

pub(crate) const FIRST_TIME: Statement = Statement {
    action: "record the event in the inbox",
    postgres: r#"SELECT "{schema}".first_time($1, $2)::text AS result"#,
    mysql: "CALL postrider_first_time(?, ?)",
    sqlite: "INSERT INTO postrider_inbox (consumer, id, seen_ms) VALUES (?, ?, {now})
        ON CONFLICT DO NOTHING RETURNING 'true' AS result",
};

/// The sum of its rows is the number of deleted ids.
pub(crate) const PRUNE_INBOX: Statement = Statement {
    action: "prune the inbox",
    postgres: r#"SELECT "{schema}".prune_inbox($1, $2::text::interval, 10000)::text AS result"#,
    mysql: "CALL postrider_prune_inbox(?, ?, 10000)",
    sqlite: "DELETE FROM postrider_inbox WHERE (consumer, id) IN (
            SELECT consumer, id FROM postrider_inbox
            WHERE consumer = ? AND seen_ms <= {now} - 1000 * ? ORDER BY seen_ms LIMIT 10000)
        RETURNING '1' AS result",
};

/// Like [`FIRST_TIME`], but under SERIALIZABLE it returns a new row's `ctid` instead of `true`.
pub(crate) const ADD_MARK: Statement = Statement {
    postgres: r#"INSERT INTO "{schema}".inbox (consumer, id) VALUES ($1, $2::text::uuid)
        ON CONFLICT DO NOTHING RETURNING CASE current_setting('transaction_isolation')
            WHEN 'serializable' THEN ctid::text ELSE 'true' END AS result"#,
    ..FIRST_TIME
};

/// On MySQL, the inbox's rights allow no other way to delete than to prune.
pub(crate) const REMOVE_MARK: Statement = Statement {
    action: "record the event as handled",
    postgres: r#"DELETE FROM "{schema}".inbox
        WHERE consumer = $1 AND id = '00000000-0000-0000-0000-000000000000'
        RETURNING 'true'::text AS result"#,
    mysql: "CALL postrider_prune_inbox(?, 0, 1)",
    sqlite: "DELETE FROM postrider_inbox WHERE consumer = ? RETURNING 'true' AS result",
};

/// Returns the former setting. The planner would scan a small table even for a `ctid`.
pub(crate) const DISABLE_SEQ_SCAN: Statement = Statement::for_postgres(
    REMOVE_MARK.action,
    "SELECT CASE current_setting('enable_seqscan')
        WHEN set_config('enable_seqscan', 'off', true) THEN 'off' ELSE 'on' END AS result",
);

/// Restores that setting. The name guards against a reused `ctid`, and `||` avoids its index.
pub(crate) const REMOVE_MARK_AT: Statement = Statement::for_postgres(
    REMOVE_MARK.action,
    r#"WITH gone AS (DELETE FROM "{schema}".inbox
        WHERE ctid = $1::text::tid AND consumer || '' = $2 RETURNING 1)
    SELECT (SELECT count(*)::text FROM gone) AS result
    FROM set_config('enable_seqscan', $3, true)"#,
);

pub(crate) const READ_CURSOR: Statement = Statement {
    action: "read the feed's cursor",
    postgres: r#"SELECT "{schema}".read_inbox_cursor($1) AS result"#,
    mysql: "CALL postrider_read_inbox_cursor(?)",
    sqlite: "SELECT feed_cursor AS result FROM postrider_inbox_cursor WHERE consumer = ?",
};

/// Takes the row's name, the next cursor, and the cursor that must still be saved.
pub(crate) const SAVE_CURSOR: Statement = Statement {
    action: "save the feed's cursor",
    postgres: r#"SELECT "{schema}".save_inbox_cursor($1, $2, $3)::text AS result"#,
    mysql: "CALL postrider_save_inbox_cursor(?, ?, ?)",
    sqlite: "INSERT INTO postrider_inbox_cursor VALUES (?, ?)
        ON CONFLICT DO UPDATE SET feed_cursor = excluded.feed_cursor WHERE feed_cursor = ?
        RETURNING 'true' AS result",
};

pub(crate) const APPENDED: Statement = Statement {
    action: "list the appended events",
    postgres: r#"SELECT coalesce(json_agg(e), '[]')::text AS result FROM (
        SELECT id, key, topic, type, content_type, headers, encode(payload, 'hex') AS hex,
            to_char(not_before AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') AS not_before
        FROM "{schema}"."{outbox}_appended"()) AS e"#,
    mysql: "CALL postrider_appended()",
    sqlite: "SELECT result FROM postrider_appended",
};

/// On MySQL, a relay moves events from the outbox to the feed, and an unclaimed row is a draft. The
/// two SQL comments lift the limit on the result's length, for MariaDB and for MySQL.
/// `CHAR(36)` is a dollar sign, which the adapter for Diesel would take for a placeholder.
pub(crate) const COMMITTED: Statement = Statement {
    action: "list the committed events",
    postgres: r#"SELECT coalesce(json_agg(e), '[]')::text AS result FROM (
        SELECT id, key, topic, type, content_type, headers,
            encode(CASE right(pg_typeof(payload)::text, 4) WHEN 'json'
                THEN convert_to(payload::text, 'UTF8') ELSE payload::text::bytea END, 'hex') AS hex
        FROM "{schema}"."{outbox}" ORDER BY seq) AS e"#,
    mysql: "/*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
        SELECT /*+ SET_VAR(group_concat_max_len = 1073741824) */
        CONCAT('[', IFNULL(GROUP_CONCAT(JSON_OBJECT(
        'id', INSERT(INSERT(INSERT(INSERT(LOWER(HEX(id)),
        21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-'),
        'key', CONVERT(e.key USING utf8mb4), 'topic', CONVERT(topic USING utf8mb4),
        'type', CONVERT(type USING utf8mb4), 'content_type', CONVERT(content_type USING utf8mb4),
        'headers', JSON_EXTRACT(CONVERT(headers USING utf8mb4), CHAR(36 USING utf8mb4)),
        'hex', HEX(payload))
        ORDER BY number, position), ''), ']') AS result FROM (
        SELECT 0 AS number, position, id, f.key, topic, type, content_type, headers, payload
        FROM postrider_feed f UNION ALL
        SELECT number, NULL, id, o.key, topic, type, content_type, headers, payload
        FROM postrider_outbox o LEFT JOIN postrider_ids USING (id)
        WHERE IFNULL(connection_id, 0) >> 32 = 0 OR writer = connection_id) e",
    sqlite: APPENDED.sqlite,
};

pub(crate) const RESET: Statement = Statement {
    action: "reset the outbox",
    postgres: r#"SELECT "{schema}".reset_for_tests()::text AS result"#,
    mysql: "CALL postrider_reset_for_tests()",
    sqlite: "INSERT INTO postrider_reset_for_tests (file)
        SELECT file FROM pragma_database_list WHERE name = 'main'",
};
