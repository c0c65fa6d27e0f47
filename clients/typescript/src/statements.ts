import type { Driver } from "./drivers.js";

export type Statements = Record<
  | "append"
  | "cancel"
  | "firstTime"
  | "prune"
  | "removeMark"
  | "readCursor"
  | "saveCursor"
  | "appended"
  | "reset",
  string
> &
  Partial<Record<"committed" | "addMark" | "disableSeqScan" | "removeMarkAt", string>>;

/** A mark is a row of the inbox with a name of its own, and this id. */
export const MARK_ID = "00000000-0000-0000-0000-000000000000";
const NOW_MS = "(julianday('now') - 2440587.5) * 86400000";
const SQLITE: Statements = {
  append: "INSERT INTO postrider_append_many (events, bytes, on_duplicate) VALUES (?, ?, ?)",
  cancel: "DELETE FROM postrider_later WHERE id = ? RETURNING 'true' AS result",
  firstTime: `INSERT INTO postrider_inbox (consumer, id, seen_ms)
    VALUES (?, ?, CAST(${NOW_MS} AS INTEGER)) ON CONFLICT DO NOTHING RETURNING 'true' AS result`,
  prune: `DELETE FROM postrider_inbox WHERE (consumer, id) IN (
    SELECT consumer, id FROM postrider_inbox WHERE consumer = ? AND seen_ms <= ${NOW_MS} - 1000 * ?
    ORDER BY seen_ms LIMIT CAST(? AS INTEGER)) RETURNING '' AS result`,
  removeMark: "DELETE FROM postrider_inbox WHERE consumer = ? RETURNING '1' AS result",
  readCursor: "SELECT feed_cursor AS result FROM postrider_inbox_cursor WHERE consumer = ?",
  saveCursor: `INSERT INTO postrider_inbox_cursor VALUES (?, ?) ON CONFLICT DO UPDATE
    SET feed_cursor = excluded.feed_cursor WHERE feed_cursor = ? RETURNING 'true' AS result`,
  appended: "SELECT result FROM postrider_appended",
  committed: "SELECT result FROM postrider_appended",
  reset: `INSERT INTO postrider_reset_for_tests (file)
    SELECT file FROM pragma_database_list WHERE name = 'main'`,
};
const MYSQL: Statements = {
  append: "CALL postrider_append_many(?, ?)",
  cancel: "CALL postrider_cancel(?)",
  firstTime: "CALL postrider_first_time(?, ?)",
  prune: "CALL postrider_prune_inbox(?, ?, ?)",
  // Here and on SQL Server, the inbox's rights allow no other way to delete.
  removeMark: "CALL postrider_prune_inbox(?, 0, 1)",
  readCursor: "CALL postrider_read_inbox_cursor(?)",
  saveCursor: "CALL postrider_save_inbox_cursor(?, ?, ?)",
  appended: "CALL postrider_appended()",
  // On MySQL, a relay moves events from the outbox to the feed, and an unclaimed row is a draft.
  // The two SQL comments lift the limit on the result's length, for MariaDB and for MySQL.
  committed: `/*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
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
    WHERE IFNULL(connection_id, 0) >> 32 = 0 OR writer = connection_id) e`,
  reset: "CALL postrider_reset_for_tests()",
};
// Alone, SQL Server's cancel would commit at once. Bit 2 is IMPLICIT_TRANSACTIONS.
const NEEDS_TRANSACTION = `if @@trancount = 0 and @@options & 2 = 0
  throw 77101, N'no transaction is open; begin one [append.transaction]', 1;`;

/** Returns the SQL for a driver. Each result has one column of text, named `result`. */
export function writeStatements(driver: Driver, schema: string, outbox: string): Statements {
  if (driver.dialect === "sqlite") return SQLITE;
  if (driver.dialect === "mysql") return MYSQL;
  const [a, b, c] = (
    driver.marks ?? (driver.dialect === "postgres" ? "$1 $2 $3" : "@P1 @P2 @P3")
  ).split(" ");
  if (driver.dialect === "sqlserver") {
    const exec = `exec [${schema.replaceAll("]", "]]")}]`;
    return {
      append: `${exec}.[append_many] ${a}, ${b}`,
      cancel: `${NEEDS_TRANSACTION} ${exec}.[cancel] ${a}`,
      firstTime: `${exec}.[first_time] ${a}, ${b}`,
      prune: `${exec}.[prune_inbox] ${a}, ${b}, ${c}`,
      removeMark: `${exec}.[prune_inbox] ${a}, 0, 1`,
      readCursor: `${exec}.[read_inbox_cursor] ${a}`,
      saveCursor: `${exec}.[save_inbox_cursor] ${a}, ${b}, ${c}`,
      appended: `${exec}.[appended]`,
      reset: `${exec}.[reset_for_tests]`,
    };
  }
  const home = `"${schema.replaceAll('"', '""')}"`;
  const own = (suffix: string) => `${home}."${outbox.replaceAll('"', '""')}_${suffix}"`;
  return {
    append: `SELECT ${own("append_many")}(${a}, ${b}) AS result`,
    cancel: `SELECT ${own("cancel")}(${a}::text)::text AS result`,
    firstTime: `SELECT ${home}.first_time(${a}, ${b})::text AS result`,
    prune: `SELECT ${home}.prune_inbox(${a}, ${b}::text::interval, ${c}::text::int)::text AS result`,
    removeMark: `WITH gone AS (DELETE FROM ${home}.inbox WHERE consumer = ${a} AND id = '${MARK_ID}'
      RETURNING 1) SELECT count(*)::text AS result FROM gone`,
    // Like first_time, but under SERIALIZABLE it returns a new row's ctid instead of true.
    addMark: `WITH added AS (INSERT INTO ${home}.inbox (consumer, id)
      VALUES (${a}, '${MARK_ID}') ON CONFLICT DO NOTHING RETURNING ctid)
      SELECT coalesce(max(CASE current_setting('transaction_isolation')
      WHEN 'serializable' THEN CAST(ctid AS text) ELSE 'true' END), 'false') AS result FROM added`,
    // Returns the former setting. The planner would scan a small table even for a ctid.
    disableSeqScan: `SELECT CASE current_setting('enable_seqscan')
      WHEN set_config('enable_seqscan', 'off', true) THEN 'off' ELSE 'on' END AS result`,
    // Restores that setting. The name guards against a reused ctid, and || avoids its index.
    removeMarkAt: `WITH gone AS (DELETE FROM ${home}.inbox
      WHERE ctid = CAST(CAST(${a} AS text) AS tid) AND consumer || '' = ${b} RETURNING 1)
      SELECT (SELECT CAST(count(*) AS text) FROM gone) AS result
      FROM set_config('enable_seqscan', ${c}, true)`,
    readCursor: `SELECT ${home}.read_inbox_cursor(${a}) AS result`,
    saveCursor: `SELECT ${home}.save_inbox_cursor(${a}, ${b}, ${c})::text AS result`,
    appended: `SELECT coalesce(json_agg(e), '[]')::text AS result FROM (SELECT id, key, topic, type,
      not_before, content_type, headers, encode(payload, 'hex') AS hex FROM ${own("appended")}()) AS e`,
    committed: `SELECT coalesce(json_agg(e), '[]')::text AS result FROM (SELECT id, key, topic, type,
      content_type, headers, encode(CASE right(pg_typeof(payload)::text, 4)
      WHEN 'json' THEN convert_to(payload::text, 'UTF8') ELSE payload::text::bytea END, 'hex') AS hex
      FROM ${home}."${outbox.replaceAll('"', '""')}" ORDER BY seq) AS e`,
    reset: `SELECT ${home}.reset_for_tests()::text AS result`,
  };
}
