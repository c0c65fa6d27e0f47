package postrider;

/**
 * The SQL for one database. On MySQL and SQL Server, an inbox may delete only by pruning.
 * Only PostgreSQL has the three statements before the last.
 */
record Statements(String append, String cancel, String firstTime, String prune, String readCursor,
    String saveCursor, String appended, String reset, String removeMark,
    String addMark, String disableSeqScan, String removeMarkAt, String committed) {
  private static final String NOW_MS = "(julianday('now') - 2440587.5) * 86400000";
  // On MySQL, a relay moves events from the outbox to the feed, and an unclaimed row is a draft.
  // The two SQL comments lift the limit on the result's length, for MariaDB and for MySQL.
  private static final String MYSQL_COMMITTED = """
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
      WHERE IFNULL(connection_id, 0) >> 32 = 0 OR writer = connection_id) e""";

  static final Statements SQLITE = new Statements(
      "INSERT INTO postrider_append_many (events, bytes, on_duplicate) VALUES (?, ?, ?)",
      "DELETE FROM postrider_later WHERE id = ?",
      "INSERT INTO postrider_inbox (consumer, id, seen_ms)"
          + " VALUES (?, ?, CAST(" + NOW_MS + " AS INTEGER)) ON CONFLICT DO NOTHING",
      "DELETE FROM postrider_inbox WHERE (consumer, id) IN (SELECT consumer, id"
          + " FROM postrider_inbox WHERE consumer = ? AND seen_ms <= " + NOW_MS + " - 1000 * ?"
          + " ORDER BY seen_ms LIMIT CAST(? AS INTEGER))",
      "SELECT coalesce(max(feed_cursor), '') FROM postrider_inbox_cursor WHERE consumer = ?",
      "INSERT INTO postrider_inbox_cursor VALUES (?, ?)"
          + " ON CONFLICT DO UPDATE SET feed_cursor = excluded.feed_cursor WHERE feed_cursor = ?",
      "SELECT result FROM postrider_appended",
      "INSERT INTO postrider_reset_for_tests (file)"
          + " SELECT file FROM pragma_database_list WHERE name = 'main'",
      "DELETE FROM postrider_inbox WHERE consumer = ?", null, null, null, null);

  static final Statements MYSQL = new Statements(
      "CALL postrider_append_many(?, ?)", "CALL postrider_cancel(?)",
      "CALL postrider_first_time(?, ?)", "CALL postrider_prune_inbox(?, ?, ?)",
      "CALL postrider_read_inbox_cursor(?)", "CALL postrider_save_inbox_cursor(?, ?, ?)",
      "CALL postrider_appended()", "CALL postrider_reset_for_tests()",
      "CALL postrider_prune_inbox(?, 0, 1)", null, null, null, MYSQL_COMMITTED);

  static Statements postgres(String schema, String outbox) {
    String home = quote(schema) + ".";
    return new Statements(
        "SELECT " + home + quote(outbox + "_append_many") + "(?, ?)",
        "SELECT " + home + quote(outbox + "_cancel") + "(?::text)::text",
        "SELECT " + home + "first_time(?, ?)::text",
        "SELECT " + home + "prune_inbox(?, ?::text::interval, ?::text::int)",
        "SELECT " + home + "read_inbox_cursor(?)",
        "SELECT " + home + "save_inbox_cursor(?, ?, ?)::text",
        "SELECT coalesce(json_agg(e), '[]') FROM (SELECT id, key, topic, type, content_type,"
            + " headers, not_before, encode(payload, 'hex') AS hex"
            + " FROM " + home + quote(outbox + "_appended") + "()) AS e",
        "SELECT " + home + "reset_for_tests()",
        "WITH gone AS (DELETE FROM " + home + "inbox WHERE consumer = ? AND id = '"
            + Attempt.MARK_ID + "' RETURNING 1) SELECT count(*) FROM gone",
        // Like first_time, but under SERIALIZABLE it returns a new row's ctid instead of true.
        "WITH added AS (INSERT INTO " + home + "inbox (consumer, id)"
            + " VALUES (?, '" + Attempt.MARK_ID + "') ON CONFLICT DO NOTHING RETURNING ctid)"
            + " SELECT coalesce(max(CASE current_setting('transaction_isolation')"
            + " WHEN 'serializable' THEN CAST(ctid AS text) ELSE 'true' END), 'false') FROM added",
        // Returns the former setting. The planner would scan a small table even for a ctid.
        "SELECT CASE current_setting('enable_seqscan')"
            + " WHEN set_config('enable_seqscan', 'off', true) THEN 'off' ELSE 'on' END",
        // Restores that setting. The name guards against a reused ctid, and || avoids its index.
        "WITH gone AS (DELETE FROM " + home + "inbox"
            + " WHERE ctid = CAST(CAST(? AS text) AS tid) AND consumer || '' = ? RETURNING 1)"
            + " SELECT (SELECT CAST(count(*) AS text) FROM gone)"
            + " FROM set_config('enable_seqscan', ?, true)",
        "SELECT coalesce(json_agg(e), '[]') FROM (SELECT id, key, topic, type, content_type,"
            + " headers, encode(CASE right(pg_typeof(payload)::text, 4) WHEN 'json'"
            + " THEN convert_to(payload::text, 'UTF8') ELSE payload::text::bytea END, 'hex') AS hex"
            + " FROM " + home + quote(outbox) + " ORDER BY seq) AS e");
  }

  static Statements sqlServer(String schema) {
    String exec = "exec [" + schema.replace("]", "]]") + "].";
    return new Statements(
        exec + "[append_many] ?, ?", exec + "[cancel] ?", exec + "[first_time] ?, ?",
        exec + "[prune_inbox] ?, ?, ?", exec + "[read_inbox_cursor] ?",
        exec + "[save_inbox_cursor] ?, ?, ?", exec + "[appended]", exec + "[reset_for_tests]",
        exec + "[prune_inbox] ?, 0, 1", null, null, null, null);
  }

  private static String quote(String name) {
    return '"' + name.replace("\"", "\"\"") + '"';
  }
}
