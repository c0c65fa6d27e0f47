namespace Postrider;

/// <summary>The databases that can hold an outbox.</summary>
public enum SqlDialect
{
    /// <summary>PostgreSQL.</summary>
    Postgres,
    /// <summary>SQL Server and Azure SQL.</summary>
    SqlServer,
    /// <summary>SQLite.</summary>
    Sqlite,
    /// <summary>MySQL and MariaDB.</summary>
    MySql,
}

/// <summary>On MySQL and SQL Server, the inbox's rights allow no other way to remove a mark than to prune.</summary>
internal sealed record Statements(
    string Append, string Cancel, string FirstTime, string Prune, string ReadCursor, string SaveCursor,
    string Appended, string Reset, string RemoveMark, string AddMark = "", string DisableSeqScan = "", string RemoveMarkAt = "",
    string Committed = "")
{
    private const string NowMs = "(julianday('now') - 2440587.5) * 86400000";

    // On MySQL, a relay moves events from the outbox to the feed, and an unclaimed row is a draft. The two SQL comments
    // lift the limit on the result's length, for MariaDB and for MySQL.
    private const string MySqlCommitted = """
        /*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
        SELECT /*+ SET_VAR(group_concat_max_len = 1073741824) */
        CONCAT('[', IFNULL(GROUP_CONCAT(JSON_OBJECT(
        'id', INSERT(INSERT(INSERT(INSERT(LOWER(HEX(id)),
        21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-'),
        'key', CONVERT(e.key USING utf8mb4), 'topic', CONVERT(topic USING utf8mb4),
        'type', CONVERT(type USING utf8mb4), 'content_type', CONVERT(content_type USING utf8mb4),
        'headers', JSON_EXTRACT(CONVERT(headers USING utf8mb4), '$'), 'hex', HEX(payload))
        ORDER BY number, position), ''), ']') AS result FROM (
        SELECT 0 AS number, position, id, f.key, topic, type, content_type, headers, payload
        FROM postrider_feed f UNION ALL
        SELECT number, NULL, id, o.key, topic, type, content_type, headers, payload
        FROM postrider_outbox o LEFT JOIN postrider_ids USING (id)
        WHERE IFNULL(connection_id, 0) >> 32 = 0 OR writer = connection_id) e
        """;

    public static Statements Write(SqlDialect dialect, bool isOdbc, string schema, string outbox)
    {
        var (a, b, c) = isOdbc ? ("?", "?", "?") : ("@p0", "@p1", "@p2");
        var exec = $"exec [{schema.Replace("]", "]]")}]";
        var home = Quote(schema);
        return dialect switch
        {
            SqlDialect.Postgres => new(
                $"SELECT {home}.{Quote(outbox + "_append_many")}({a}, {b})",
                $"SELECT {home}.{Quote(outbox + "_cancel")}({a}::text)::text",
                $"SELECT {home}.first_time({a}, {b})::text",
                $"SELECT {home}.prune_inbox({a}, {b}::text::interval, {c}::text::int)::text",
                $"SELECT {home}.read_inbox_cursor({a})",
                $"SELECT {home}.save_inbox_cursor({a}, {b}, {c})::text",
                "SELECT coalesce(json_agg(e), '[]')::text FROM (SELECT id, key, topic, type, content_type, headers, "
                    + $"not_before, encode(payload, 'hex') AS hex FROM {home}.{Quote(outbox + "_appended")}()) AS e",
                $"SELECT {home}.reset_for_tests()::text",
                $"WITH gone AS (DELETE FROM {home}.inbox WHERE consumer = {a} AND id = '{Guid.Empty}' RETURNING 1) "
                    + "SELECT count(*)::text FROM gone",
                // Like first_time, but under SERIALIZABLE it returns a new row's ctid instead of true.
                $"WITH added AS (INSERT INTO {home}.inbox (consumer, id)"
                    + $" VALUES ({a}, '{Guid.Empty}') ON CONFLICT DO NOTHING RETURNING ctid)"
                    + " SELECT coalesce(max(CASE current_setting('transaction_isolation')"
                    + " WHEN 'serializable' THEN CAST(ctid AS text) ELSE 'true' END), 'false') FROM added",
                // Returns the former setting. The planner would scan a small table even for a ctid.
                "SELECT CASE current_setting('enable_seqscan')"
                    + " WHEN set_config('enable_seqscan', 'off', true) THEN 'off' ELSE 'on' END",
                // Restores that setting. The name guards against a reused ctid, and || avoids its index.
                $"WITH gone AS (DELETE FROM {home}.inbox"
                    + $" WHERE ctid = CAST(CAST({a} AS text) AS tid) AND consumer || '' = {b} RETURNING 1)"
                    + " SELECT (SELECT CAST(count(*) AS text) FROM gone)"
                    + $" FROM set_config('enable_seqscan', {c}, true)",
                "SELECT coalesce(json_agg(e), '[]')::text FROM (SELECT id, key, topic, type, content_type, headers, "
                    + "encode(CASE right(pg_typeof(payload)::text, 4) WHEN 'json' THEN convert_to(payload::text, 'UTF8') "
                    + $"ELSE payload::text::bytea END, 'hex') AS hex FROM {home}.{Quote(outbox)} ORDER BY seq) AS e"),
            SqlDialect.SqlServer => new(
                $"{exec}.[append_many] {a}, {b}",
                $"{exec}.[cancel] {a}",
                $"{exec}.[first_time] {a}, {b}",
                $"{exec}.[prune_inbox] {a}, {b}, {c}",
                $"{exec}.[read_inbox_cursor] {a}",
                $"{exec}.[save_inbox_cursor] {a}, {b}, {c}",
                $"{exec}.[appended]",
                $"{exec}.[reset_for_tests]",
                $"{exec}.[prune_inbox] {a}, 0, 1"),
            SqlDialect.Sqlite => new(
                $"INSERT INTO postrider_append_many (events, bytes, on_duplicate) VALUES ({a}, {b}, {c})",
                $"DELETE FROM postrider_later WHERE id = {a}",
                "INSERT INTO postrider_inbox (consumer, id, seen_ms) "
                    + $"VALUES ({a}, {b}, CAST({NowMs} AS INTEGER)) ON CONFLICT DO NOTHING",
                "DELETE FROM postrider_inbox WHERE (consumer, id) IN (SELECT consumer, id FROM postrider_inbox "
                    + $"WHERE consumer = {a} AND seen_ms <= {NowMs} - 1000 * {b} "
                    + $"ORDER BY seen_ms LIMIT CAST({c} AS INTEGER))",
                $"SELECT coalesce(max(feed_cursor), '') FROM postrider_inbox_cursor WHERE consumer = {a}",
                $"INSERT INTO postrider_inbox_cursor VALUES ({a}, {b}) "
                    + $"ON CONFLICT DO UPDATE SET feed_cursor = excluded.feed_cursor WHERE feed_cursor = {c}",
                "SELECT result FROM postrider_appended",
                "INSERT INTO postrider_reset_for_tests (file) "
                    + "SELECT file FROM pragma_database_list WHERE name = 'main'",
                $"DELETE FROM postrider_inbox WHERE consumer = {a}"),
            SqlDialect.MySql => new(
                $"CALL postrider_append_many({a}, {b})",
                $"CALL postrider_cancel({a})",
                $"CALL postrider_first_time({a}, {b})",
                $"CALL postrider_prune_inbox({a}, {b}, {c})",
                $"CALL postrider_read_inbox_cursor({a})",
                $"CALL postrider_save_inbox_cursor({a}, {b}, {c})",
                "CALL postrider_appended()",
                "CALL postrider_reset_for_tests()",
                $"CALL postrider_prune_inbox({a}, 0, 1)",
                Committed: MySqlCommitted),
            _ => throw new ArgumentOutOfRangeException(nameof(dialect)),
        };
    }

    private static string Quote(string name) => $"\"{name.Replace("\"", "\"\"")}\"";
}
