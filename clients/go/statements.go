package postrider

import (
	"fmt"
	"strings"
)

type database int

const (
	postgres database = iota
	sqlServer
	sqlite
	mysql
)

// A statement has a text for each database. Argument 1 is the schema, and 2 is the outbox.
type statement [4]string

const nowMs = `CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)`

// Alone, SQL Server's cancel would commit at once. Bit 2 is IMPLICIT_TRANSACTIONS.
const needsTransaction = `if @@trancount = 0 and @@options & 2 = 0
	throw 77101, N'no transaction is open; begin one [append.transaction]', 1; `

var (
	appendMany = statement{
		postgres:  `SELECT "%[1]s"."%[2]s_append_many"($1, $2)`,
		sqlServer: `exec [%[1]s].[append_many] @p1, @p2`,
		mysql:     `CALL postrider_append_many(?, ?)`,
		sqlite:    `INSERT INTO postrider_append_many (events, on_duplicate, bytes) VALUES (?, ?, ?)`,
	}
	cancel = statement{
		postgres:  `SELECT CAST("%[1]s"."%[2]s_cancel"($1::text) AS text)`,
		sqlServer: needsTransaction + `exec [%[1]s].[cancel] @p1`,
		mysql:     `CALL postrider_cancel(?)`,
		sqlite:    `DELETE FROM postrider_later WHERE id = ?`,
	}
	firstTime = statement{
		postgres:  `SELECT CAST("%[1]s".first_time($1, $2) AS text)`,
		sqlServer: `exec [%[1]s].[first_time] @p1, @p2`,
		mysql:     `CALL postrider_first_time(?, ?)`,
		sqlite: `INSERT INTO postrider_inbox (consumer, id, seen_ms) VALUES (?, ?, ` + nowMs + `)
			ON CONFLICT DO NOTHING`,
	}
	pruneInbox = statement{
		postgres:  `SELECT CAST("%[1]s".prune_inbox($1, $2::text::interval, 10000) AS text)`,
		sqlServer: `exec [%[1]s].[prune_inbox] @p1, @p2, 10000`,
		mysql:     `CALL postrider_prune_inbox(?, ?, 10000)`,
		sqlite: `DELETE FROM postrider_inbox WHERE (consumer, id) IN (
			SELECT consumer, id FROM postrider_inbox
			WHERE consumer = ? AND seen_ms <= ` + nowMs + ` - 1000 * ? ORDER BY seen_ms LIMIT 10000)`,
	}
	// On MySQL and SQL Server, the inbox's rights allow no other way to delete than to prune.
	removeMark = statement{
		postgres: `WITH gone AS (DELETE FROM "%[1]s".inbox WHERE consumer = $1 AND id = '` + markID + `' RETURNING 1)
			SELECT CAST(count(*) AS text) FROM gone`,
		sqlServer: `exec [%[1]s].[prune_inbox] @p1, 0, 1`,
		mysql:     `CALL postrider_prune_inbox(?, 0, 1)`,
		sqlite:    `DELETE FROM postrider_inbox WHERE consumer = ?`,
	}
	// Like first_time, but under SERIALIZABLE it returns a new row's ctid instead of true.
	addMark = statement{
		postgres: `WITH added AS (INSERT INTO "%[1]s".inbox (consumer, id)
			VALUES ($1, '` + markID + `') ON CONFLICT DO NOTHING RETURNING ctid)
			SELECT coalesce(max(CASE current_setting('transaction_isolation')
			WHEN 'serializable' THEN CAST(ctid AS text) ELSE 'true' END), 'false') FROM added`,
	}
	// Returns the former setting. The planner would scan a small table even for a ctid.
	// The verb prints nothing, and keeps Sprintf from reporting unused arguments.
	disableSeqScan = statement{
		postgres: `SELECT CASE current_setting('enable_seqscan')
			WHEN set_config('enable_seqscan', 'off', true) THEN 'off' ELSE 'on' END%.0[1]s`,
	}
	// Restores that setting. The name guards against a reused ctid, and || avoids its index.
	removeMarkAt = statement{
		postgres: `WITH gone AS (DELETE FROM "%[1]s".inbox
			WHERE ctid = CAST(CAST($1 AS text) AS tid) AND consumer || '' = $2 RETURNING 1)
			SELECT (SELECT CAST(count(*) AS text) FROM gone)
			FROM set_config('enable_seqscan', $3, true)`,
	}
	readCursor = statement{
		postgres:  `SELECT "%[1]s".read_inbox_cursor($1)`,
		sqlServer: `exec [%[1]s].[read_inbox_cursor] @p1`,
		mysql:     `CALL postrider_read_inbox_cursor(?)`,
		sqlite:    `SELECT coalesce(max(feed_cursor), '') FROM postrider_inbox_cursor WHERE consumer = ?`,
	}
	saveCursor = statement{
		postgres:  `SELECT CAST("%[1]s".save_inbox_cursor($1, $2, $3) AS text)`,
		sqlServer: `exec [%[1]s].[save_inbox_cursor] @p1, @p2, @p3`,
		mysql:     `CALL postrider_save_inbox_cursor(?, ?, ?)`,
		sqlite: `INSERT INTO postrider_inbox_cursor VALUES (?, ?)
			ON CONFLICT DO UPDATE SET feed_cursor = excluded.feed_cursor WHERE feed_cursor = ?`,
	}
	appended = statement{
		postgres: `SELECT CAST(coalesce(json_agg(e), '[]') AS text) FROM (
			SELECT id, key, topic, type, content_type, headers, not_before, encode(payload, 'hex') AS hex
			FROM "%[1]s"."%[2]s_appended"()) AS e`,
		sqlServer: `exec [%[1]s].[appended]`,
		mysql:     `CALL postrider_appended()`,
		sqlite:    `SELECT result FROM postrider_appended`,
	}
	// On MySQL, a relay moves events from the outbox to the feed, and an unclaimed row is a draft. The
	// two SQL comments lift the limit on the result's length, for MariaDB and for MySQL.
	committed = statement{
		postgres: `SELECT CAST(coalesce(json_agg(e), '[]') AS text) FROM (
			SELECT id, key, topic, type, content_type, headers, encode(CASE right(pg_typeof(payload)::text, 4)
			WHEN 'json' THEN convert_to(payload::text, 'UTF8') ELSE payload::text::bytea END, 'hex') AS hex
			FROM "%[1]s"."%[2]s" ORDER BY seq) AS e`,
		mysql: `/*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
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
		sqlite: appended[sqlite],
	}
	reset = statement{
		postgres:  `SELECT CAST("%[1]s".reset_for_tests() AS text)`,
		sqlServer: `exec [%[1]s].[reset_for_tests]`,
		mysql:     `CALL postrider_reset_for_tests()`,
		sqlite: `INSERT INTO postrider_reset_for_tests (file)
			SELECT file FROM pragma_database_list WHERE name = 'main'`,
	}
)

func (s statement) render(db database, schema, outbox string) string {
	switch db {
	case postgres:
		return fmt.Sprintf(s[db], strings.ReplaceAll(schema, `"`, `""`), strings.ReplaceAll(outbox, `"`, `""`))
	case sqlServer:
		return fmt.Sprintf(s[db], strings.ReplaceAll(schema, "]", "]]"))
	default:
		return s[db]
	}
}
