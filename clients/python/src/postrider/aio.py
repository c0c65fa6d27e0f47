"""For asyncio: `tx` is a connection or session of asyncpg, psycopg, aiomysql or SQLAlchemy."""

from collections.abc import Iterable
from datetime import timedelta
from uuid import UUID

from . import _calls
from ._calls import DEFAULT, Outbox
from ._drivers import AsyncTransaction as AsyncTransaction
from ._drivers import run_async
from ._events import Event, Message
from ._inbox import AsyncInbox

Inbox = AsyncInbox


async def append(
    tx: AsyncTransaction, event: Event, *, ignore_duplicates: bool = False, outbox: Outbox = DEFAULT
) -> UUID:
    """Appends an event, and returns its id. It is delivered only if the transaction commits."""
    return (await run_async(tx, outbox, _calls.Append([event], ignore_duplicates)))[0]


async def append_all(
    tx: AsyncTransaction,
    events: Iterable[Event],
    *,
    ignore_duplicates: bool = False,
    outbox: Outbox = DEFAULT,
) -> list[UUID]:
    """Appends up to 100,000 events in one statement, and returns their ids in order."""
    events = list(events)
    return await run_async(tx, outbox, _calls.Append(events, ignore_duplicates)) if events else []


async def cancel(tx: AsyncTransaction, id: UUID | str, *, outbox: Outbox = DEFAULT) -> bool:
    """Removes an event that waits for its time. False if none with this id still waits."""
    return await run_async(tx, outbox, _calls.Cancel(id))


async def first_time(
    tx: AsyncTransaction, consumer: str, id: UUID | str, *, outbox: Outbox = DEFAULT
) -> bool:
    """Records the id, and returns whether it is new. Handle the event in the same transaction."""
    return await run_async(tx, outbox, _calls.FirstTime(consumer, id))


async def prune_inbox(
    tx: AsyncTransaction, consumer: str, older_than: timedelta, *, outbox: Outbox = DEFAULT
) -> int:
    """Forgets up to 10,000 old ids, and returns their number. Repeat it until that is 0."""
    return await run_async(tx, outbox, _calls.PruneInbox(consumer, older_than))


async def appended(tx: AsyncTransaction, *, outbox: Outbox = DEFAULT) -> list[Message]:
    """For tests: lists this transaction's events. On SQLite it lists the whole outbox."""
    return await run_async(tx, outbox, _calls.Appended())


async def committed(tx: AsyncTransaction, *, outbox: Outbox = DEFAULT) -> list[Message]:
    """For tests: lists the whole outbox, whoever has committed it. Not on SQL Server."""
    return await run_async(tx, outbox, _calls.Committed())


async def reset(tx: AsyncTransaction, *, outbox: Outbox = DEFAULT) -> None:
    """For tests: deletes all events and the inbox. The database needs `test` in its name."""
    await run_async(tx, outbox, _calls.Reset())
