"""Each operation's SQL, parameters and result. The database checks the limits."""

import json
import re
from base64 import b64encode
from collections.abc import Mapping
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import count
from typing import ClassVar, NamedTuple
from uuid import UUID, uuid4

from ._errors import Error
from ._events import Event, Message, encode, to_json


class Outbox(NamedTuple):
    """The relay's settings `schema` and `outbox`, if you changed them."""

    schema: str = "postrider"
    name: str = "outbox"


DEFAULT = Outbox()
MYSQL = ("mysql", "mariadb")
# A mark is a row of the inbox with a name of its own, and this id.
MARK_ID = "00000000-0000-0000-0000-000000000000"
_NOW_MS = "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)"
# A text of 1 to 255 printable ASCII characters without an escape.
_PLAIN = r'"[ !#-\[\]-~]{1,255}"'
_TRACE = f'"trace(?:parent|state)":{_PLAIN}'
_USUAL = re.compile(
    rf'\[\{{"key":{_PLAIN},"topic":{_PLAIN},"type":{_PLAIN},"content_type":{_PLAIN},'
    rf'(?:"headers":\{{{_TRACE}(?:,{_TRACE})?\}},)?"base64":"'
)
_MAX_PAYLOAD_BYTES = 1 << 24


@lru_cache(maxsize=1024)
def render(sql: str, outbox: Outbox, style: str) -> str:
    """Fills in the names, and the placeholders of a DB-API `paramstyle`."""
    close = "]" if "exec [" in sql else '"'
    names = [name.replace(close, close * 2) for name in outbox]
    if style == "numeric_dollar":
        numbers = count(1)
        sql = re.sub(r"\?", lambda _: f"${next(numbers)}", sql)
    elif style != "qmark" and "?" in sql:
        sql = sql.replace("?", "%s")
        names = [name.replace("%", "%%") for name in names]
    return sql.format(*names)


class Call[T]:
    """One statement, which returns one value or counts its rows."""

    sql: ClassVar[Mapping[str, str]]
    # The error's code outside a transaction, if the call needs one.
    guard: ClassVar[str | None] = None

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return ()

    def read(self, result: str) -> T:
        raise NotImplementedError


def _for_each(**sql: str) -> dict[str, str]:
    return sql | {"microsoft": sql["mssql"], "mariadb": sql["mysql"]}


def _mark_if_usual(text: str) -> str:
    """Marks the JSON of one event that PostgreSQL cannot refuse, and so need not parse."""
    return "\t\r\t" + text if len(text) <= _MAX_PAYLOAD_BYTES and _USUAL.match(text) else text


class Append(Call[list[UUID]]):
    guard = "append.transaction"
    sql = _for_each(
        postgresql='SELECT "{0}"."{1}_append_many"(?, ?) AS result',
        mssql="exec [{0}].[append_many] ?, ?",
        mysql="CALL postrider_append_many(?, ?)",
        sqlite="INSERT INTO postrider_append_many (events, bytes, on_duplicate) VALUES (?, ?, ?)",
    )

    def __init__(self, events: list[Event], ignore_duplicates: bool) -> None:
        self.events = events
        self.on_duplicate = "ignore" if ignore_duplicates else "fail"
        self.ids: list[UUID] = []

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        rows = []
        data = bytearray()
        for at, event in enumerate(self.events):
            fields, payload = encode(event, at)
            rows.append(fields)
            if database == "sqlite":  # It can neither decode base 64 nor return ids.
                self.ids.append(UUID(fields["id"]) if "id" in fields else uuid4())
                fields.update(at=len(data), length=len(payload))
                data += self.ids[-1].bytes + payload
            else:
                fields["base64"] = b64encode(payload).decode()
        if database == "sqlite":
            return to_json(rows), bytes(data), self.on_duplicate
        if database in MYSQL:  # ASCII survives a connection in latin1 or utf8mb3.
            return json.dumps(rows), self.on_duplicate
        if database == "postgresql" and len(rows) == 1:
            return _mark_if_usual(to_json(rows)), self.on_duplicate
        return to_json(rows), self.on_duplicate

    def read(self, result: str) -> list[UUID]:
        return self.ids or list(map(UUID, result.split(",")))


def _parse_id(id: UUID | str, code: str) -> UUID:
    try:
        return UUID(str(id))
    except ValueError as error:
        raise Error(code, "id is not a UUID; pass the event's id") from error


class Cancel(Call[bool]):
    guard = "append.transaction"
    sql = _for_each(
        postgresql='SELECT CAST("{0}"."{1}_cancel"(CAST(? AS text)) AS text) AS result',
        # Alone, the procedure would commit at once. Bit 2 is IMPLICIT_TRANSACTIONS.
        mssql="if @@trancount = 0 and @@options & 2 = 0"
        " throw 77101, N'no transaction is open; begin one [append.transaction]', 1;"
        " exec [{0}].[cancel] ?",
        mysql="CALL postrider_cancel(?)",
        sqlite="DELETE FROM postrider_later WHERE id = ?",
    )

    def __init__(self, id: UUID | str) -> None:
        self.id = _parse_id(id, "append.invalid")

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return (self.id.bytes if database == "sqlite" else str(self.id),)

    def read(self, result: str) -> bool:
        return result in ("true", "1")


def _check_consumer(consumer: str) -> str:
    if not 0 < len(consumer.encode()) <= 255 or "\0" in consumer:
        raise Error("inbox.invalid", "consumer must have 1 to 255 bytes, and no NUL")
    return consumer


class FirstTime(Call[bool]):
    guard = "inbox.transaction"
    sql = _for_each(
        postgresql='SELECT CAST("{0}".first_time(?, ?) AS text) AS result',
        mssql="exec [{0}].[first_time] ?, ?",
        mysql="CALL postrider_first_time(?, ?)",
        sqlite=f"INSERT INTO postrider_inbox (consumer, id, seen_ms) VALUES (?, ?, {_NOW_MS})"
        " ON CONFLICT DO NOTHING",
    )

    def __init__(self, consumer: str, id: UUID | str) -> None:
        self.consumer = _check_consumer(consumer)
        self.id = _parse_id(id, "inbox.invalid")

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return self.consumer, self.id.bytes if database == "sqlite" else str(self.id)

    def read(self, result: str) -> bool:
        return result in ("true", "1")


class PruneInbox(Call[int]):
    sql = _for_each(
        postgresql='SELECT "{0}".prune_inbox(?, CAST(CAST(? AS text) AS interval), 10000)'
        " AS result",
        mssql="exec [{0}].[prune_inbox] ?, ?, 10000",
        mysql="CALL postrider_prune_inbox(?, ?, 10000)",
        sqlite="DELETE FROM postrider_inbox WHERE (consumer, id) IN (SELECT consumer, id"
        f" FROM postrider_inbox WHERE consumer = ? AND seen_ms <= {_NOW_MS} - 1000 * ?"
        " ORDER BY seen_ms LIMIT 10000)",
    )

    def __init__(self, consumer: str, older_than: timedelta) -> None:
        if older_than < timedelta():
            raise Error("inbox.invalid", "older_than must not be negative")
        self.parameters = _check_consumer(consumer), str(int(older_than.total_seconds()))

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return self.parameters

    def read(self, result: str) -> int:
        return int(result)


class AddMark(Call[str]):
    """Like first_time, but under SERIALIZABLE it returns a new row's ctid instead of true."""

    guard = "inbox.transaction"
    sql: ClassVar[Mapping[str, str]] = {
        **FirstTime.sql,
        "postgresql": 'WITH added AS (INSERT INTO "{0}".inbox (consumer, id)'
        " VALUES (?, CAST(CAST(? AS text) AS uuid)) ON CONFLICT DO NOTHING RETURNING ctid)"
        " SELECT coalesce(max(CASE current_setting('transaction_isolation')"
        " WHEN 'serializable' THEN CAST(ctid AS text) ELSE 'true' END), 'false')"
        " AS result FROM added",
    }

    def __init__(self, name: str) -> None:
        self.row = FirstTime(name, MARK_ID)

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return self.row.bind(database)

    def read(self, result: str) -> str:
        return result


class DisableSeqScan(Call[str]):
    """Returns the former setting. The planner would scan a small table even for a ctid."""

    guard = "inbox.transaction"
    sql: ClassVar[Mapping[str, str]] = {
        "postgresql": "SELECT CASE current_setting('enable_seqscan')"
        " WHEN set_config('enable_seqscan', 'off', true) THEN 'off' ELSE 'on' END AS result"
    }

    def read(self, result: str) -> str:
        return result


class RemoveMarkAt(Call[bool]):
    """Restores that setting. The name guards against a reused ctid, and || avoids its index."""

    sql: ClassVar[Mapping[str, str]] = {
        "postgresql": 'WITH gone AS (DELETE FROM "{0}".inbox'
        " WHERE ctid = CAST(CAST(? AS text) AS tid) AND consumer || '' = ? RETURNING 1)"
        " SELECT (SELECT CAST(count(*) AS text) FROM gone) AS result"
        " FROM set_config('enable_seqscan', ?, true)"
    }

    def __init__(self, ctid: str, name: str, setting: str) -> None:
        self.parameters = ctid, name, setting

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return self.parameters

    def read(self, result: str) -> bool:
        return result == "1"


class RemoveMark(Call[bool]):
    """On MySQL and SQL Server, the inbox's rights allow no other way to delete than to prune."""

    guard = "inbox.transaction"
    sql = _for_each(
        postgresql='WITH gone AS (DELETE FROM "{0}".inbox WHERE consumer = ?'
        f" AND id = '{MARK_ID}' RETURNING 1) SELECT count(*) AS result FROM gone",
        mssql="exec [{0}].[prune_inbox] ?, 0, 1",
        mysql="CALL postrider_prune_inbox(?, 0, 1)",
        sqlite="DELETE FROM postrider_inbox WHERE consumer = ?",
    )

    def __init__(self, name: str) -> None:
        self.name = name

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return (self.name,)

    def read(self, result: str) -> bool:
        return result == "1"


class Ping(Call[None]):
    """It is answered after every statement that was sent before it."""

    sql = _for_each(
        **dict.fromkeys(("postgresql", "mssql", "mysql", "sqlite"), "SELECT 1 AS result")
    )

    def read(self, result: str) -> None:
        return None


class ReadCursor(Call[str]):
    sql = _for_each(
        postgresql='SELECT "{0}".read_inbox_cursor(?) AS result',
        mssql="exec [{0}].[read_inbox_cursor] ?",
        mysql="CALL postrider_read_inbox_cursor(?)",
        sqlite="SELECT coalesce(max(feed_cursor), '') AS result FROM postrider_inbox_cursor"
        " WHERE consumer = ?",
    )

    def __init__(self, consumer: str) -> None:
        self.consumer = consumer

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return (self.consumer,)

    def read(self, result: str) -> str:
        return result


class SaveCursor(Call[bool]):
    """Returns False if another reader has moved the cursor."""

    guard = "inbox.transaction"
    sql = _for_each(
        postgresql='SELECT CAST("{0}".save_inbox_cursor(?, ?, ?) AS text) AS result',
        mssql="exec [{0}].[save_inbox_cursor] ?, ?, ?",
        mysql="CALL postrider_save_inbox_cursor(?, ?, ?)",
        sqlite="INSERT INTO postrider_inbox_cursor VALUES (?, ?) ON CONFLICT DO UPDATE"
        " SET feed_cursor = excluded.feed_cursor WHERE feed_cursor = ?",
    )

    def __init__(self, consumer: str, cursor: str, previous: str) -> None:
        self.parameters = consumer, cursor, previous

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        return self.parameters

    def read(self, result: str) -> bool:
        return result in ("true", "1")


class Appended(Call[list[Message]]):
    sql = _for_each(
        postgresql="SELECT CAST(coalesce(json_agg(e), '[]') AS text) AS result FROM (SELECT id,"
        " key, topic, type, content_type, headers, encode(payload, 'hex') AS hex,"
        """ to_char(not_before AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') AS not_before"""
        ' FROM "{0}"."{1}_appended"()) AS e',
        mssql="exec [{0}].[appended]",
        mysql="CALL postrider_appended()",
        sqlite="SELECT result FROM postrider_appended",
    )

    def read(self, result: str) -> list[Message]:
        messages = []
        for row in json.loads(result):
            fields = {name: row[name] for name in ("key", "topic", "type", "content_type")}
            fields.update(headers=row.get("headers") or {}, payload=bytes.fromhex(row["hex"]))
            if due := row.get("not_before"):
                fields["not_before"] = datetime.fromisoformat(due)
            messages.append(Message(UUID(row["id"]), **fields))
        return messages


class Committed(Appended):
    # On MySQL, a relay moves events from the outbox to the feed, and an unclaimed row is a draft.
    # The two SQL comments lift the limit on the result's length, for MariaDB and for MySQL.
    sql = _for_each(
        postgresql="SELECT CAST(coalesce(json_agg(e), '[]') AS text) AS result FROM (SELECT id,"
        " key, topic, type, content_type, headers, encode(CASE right(pg_typeof(payload)::text, 4)"
        " WHEN 'json' THEN convert_to(payload::text, 'UTF8') ELSE payload::text::bytea END, 'hex')"
        ' AS hex FROM "{0}"."{1}" ORDER BY seq) AS e',
        mssql="",
        mysql="""/*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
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
        WHERE IFNULL(connection_id, 0) >> 32 = 0 OR writer = connection_id) e""",
        sqlite=Appended.sql["sqlite"],
    )

    def bind(self, database: str) -> tuple[str | bytes, ...]:
        if not self.sql[database]:
            raise TypeError("committed does not work on SQL Server; use appended before the commit")
        return ()


class Reset(Call[None]):
    sql = _for_each(
        postgresql='SELECT "{0}".reset_for_tests() AS result',
        mssql="exec [{0}].[reset_for_tests]",
        mysql="CALL postrider_reset_for_tests()",
        sqlite="INSERT INTO postrider_reset_for_tests (file)"
        " SELECT file FROM pragma_database_list WHERE name = 'main'",
    )

    def read(self, result: str) -> None:
        return None
