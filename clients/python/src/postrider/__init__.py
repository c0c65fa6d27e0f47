"""Append events in your own transaction, and receive each event once.

`tx` is Django's `connection`, a `Session` or `Connection` of SQLAlchemy, or a connection of
psycopg, psycopg2, sqlite3, mysqlclient, PyMySQL, MySQL Connector, pymssql or pyodbc.
`postrider.aio` has the same functions for asyncio.
"""

from collections.abc import Iterable
from datetime import timedelta
from uuid import UUID

from . import _calls
from ._calls import DEFAULT, Outbox
from ._decode import (
    from_feed,
    from_kafka,
    from_nats,
    from_rabbitmq,
    from_redis,
    from_service_bus,
    from_sqs,
)
from ._drivers import Transaction, run
from ._errors import Error
from ._events import Event, EventType, Message
from ._inbox import Decision, Failure, Inbox
from ._webhook import from_webhook, sign_webhook, verify_webhook

__all__ = [
    "Decision",
    "Error",
    "Event",
    "EventType",
    "Failure",
    "Inbox",
    "Message",
    "Outbox",
    "Transaction",
    "append",
    "append_all",
    "appended",
    "cancel",
    "committed",
    "first_time",
    "from_feed",
    "from_kafka",
    "from_nats",
    "from_rabbitmq",
    "from_redis",
    "from_service_bus",
    "from_sqs",
    "from_webhook",
    "prune_inbox",
    "reset",
    "sign_webhook",
    "verify_webhook",
]


def append(
    tx: Transaction, event: Event, *, ignore_duplicates: bool = False, outbox: Outbox = DEFAULT
) -> UUID:
    """Appends an event, and returns its id. It is delivered only if the transaction commits."""
    return run(tx, outbox, _calls.Append([event], ignore_duplicates))[0]


def append_all(
    tx: Transaction,
    events: Iterable[Event],
    *,
    ignore_duplicates: bool = False,
    outbox: Outbox = DEFAULT,
) -> list[UUID]:
    """Appends up to 100,000 events in one statement, and returns their ids in order."""
    events = list(events)
    return run(tx, outbox, _calls.Append(events, ignore_duplicates)) if events else []


def cancel(tx: Transaction, id: UUID | str, *, outbox: Outbox = DEFAULT) -> bool:
    """Removes an event that waits for its time. False if none with this id still waits."""
    return run(tx, outbox, _calls.Cancel(id))


def first_time(tx: Transaction, consumer: str, id: UUID | str, *, outbox: Outbox = DEFAULT) -> bool:
    """Records the id, and returns whether it is new. Handle the event in the same transaction."""
    return run(tx, outbox, _calls.FirstTime(consumer, id))


def prune_inbox(
    tx: Transaction, consumer: str, older_than: timedelta, *, outbox: Outbox = DEFAULT
) -> int:
    """Forgets up to 10,000 old ids, and returns their number. Repeat it until that is 0."""
    return run(tx, outbox, _calls.PruneInbox(consumer, older_than))


def appended(tx: Transaction, *, outbox: Outbox = DEFAULT) -> list[Message]:
    """For tests: lists this transaction's events. On SQLite it lists the whole outbox."""
    return run(tx, outbox, _calls.Appended())


def committed(tx: Transaction, *, outbox: Outbox = DEFAULT) -> list[Message]:
    """For tests: lists the whole outbox, whoever has committed it. Not on SQL Server."""
    return run(tx, outbox, _calls.Committed())


def reset(tx: Transaction, *, outbox: Outbox = DEFAULT) -> None:
    """For tests: deletes all events and the inbox. The database needs `test` in its name."""
    run(tx, outbox, _calls.Reset())
