"""Begins and ends a transaction for the inbox.

Invariant: a block that ends without an error has committed. So an open transaction is refused:
the block would be only a savepoint in it, and the caller would acknowledge unsaved work.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import (
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from time import monotonic
from typing import Any

from ._drivers import PLAIN, recognise
from ._errors import Error
from ._pools import borrow, borrow_async, check_idle, try_to

_BEGIN = {"sqlite": "BEGIN IMMEDIATE", "mssql": "BEGIN TRANSACTION"}
# How long a cancelled call still waits for the database to answer its BEGIN or ROLLBACK.
_GRACE_SECONDS = 5


def _check_commit(cursor: Any) -> None:
    """After a failed statement, PostgreSQL answers COMMIT with ROLLBACK, and without an error."""
    if getattr(cursor, "statusmessage", None) == "ROLLBACK":
        raise Error("inbox.transaction", "the commit rolled back, because a statement had failed")


@contextmanager
def _begin_plain(db: Any, driver: str) -> Iterator[None]:
    database = PLAIN[driver][0]
    if database == "postgresql":
        check_idle(not db.closed and db.info.transaction_status)
        is_implicit = not db.autocommit
    elif database == "mssql":
        is_implicit = not getattr(db, "autocommit_state", db.autocommit)
    else:
        is_implicit = database == "sqlite" and getattr(db, "autocommit", None) is False
        is_open = getattr(db, "in_transaction", False) or (getattr(db, "server_status", 0) or 0) & 1
        check_idle(is_open and not is_implicit)
    with closing(db.cursor()) as cursor:
        if not is_implicit:
            cursor.execute(_BEGIN.get(database, "BEGIN"))
        try:
            yield
            # Only a cursor shows the answer. psycopg2 would not notice that its transaction ends.
            if not is_implicit or driver == "psycopg":
                cursor.execute("COMMIT")
                _check_commit(cursor)
            if is_implicit:
                db.commit()
        except BaseException:
            with suppress(Exception):  # The server may have ended the transaction.
                db.rollback() if is_implicit else cursor.execute("ROLLBACK")
            raise


@contextmanager
def _begin_django(db: Any) -> Iterator[None]:
    # As for durable=True, the blocks of Django's TestCase do not count.
    own = [one for one in db.atomic_blocks if not one._from_testcase]
    check_idle(own or not (db.in_atomic_block or db.get_autocommit()))
    try:
        with sys.modules["django.db.transaction"].atomic(db.alias):
            yield
    except Exception:
        # Django itself replaces a dead connection only between requests.
        if not db.in_atomic_block and db.connection and not db.is_usable():
            try_to(db.close)
        raise


@contextmanager
def _begin_sqlalchemy(db: Any) -> Iterator[None]:
    """The block of `with db.begin()` would refuse all work after a handler's commit."""
    check_idle(db.in_transaction())
    db.begin()
    try:
        yield
        db.commit()
    except BaseException:
        try_to(db.rollback)
        raise


@contextmanager
def begin(db: Any) -> Iterator[Any]:
    with ExitStack() as stack:
        tx = borrow(db, stack)
        driver = recognise(tx.__class__, False)
        own = {"sqlalchemy": _begin_sqlalchemy, "django": _begin_django}.get(driver)
        with own(tx) if own else _begin_plain(tx, driver):
            yield tx


async def _outlast_cancellation(step: Awaitable[object]) -> None:
    """Lets a step end before a cancellation takes effect. anyio repeats that at every await."""
    task = asyncio.ensure_future(step)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        deadline = monotonic() + _GRACE_SECONDS
        while not task.done() and monotonic() < deadline:
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task], timeout=deadline - monotonic())
        if not task.cancel() and not task.cancelled():
            task.exception()  # Otherwise asyncio logs it as forgotten.
        raise
    task.result()


async def _roll_back_asyncpg(tx: Any, transaction: Any) -> None:
    try:
        try:
            await transaction.rollback()
        except Exception:  # asyncpg refuses that after its own BEGIN or COMMIT has failed.
            await tx.execute("ROLLBACK")
    except BaseException:
        try_to(tx.terminate)
        raise


@asynccontextmanager
async def _begin_asyncpg(tx: Any) -> AsyncIterator[None]:
    check_idle(tx.is_in_transaction())
    transaction = tx.transaction()
    try:
        # After a cancelled start, asyncpg would take every later transaction for a savepoint.
        await _outlast_cancellation(transaction.start())
        yield
        await transaction.commit()
    except BaseException:
        with suppress(Exception):
            await _outlast_cancellation(_roll_back_asyncpg(tx, transaction))
        raise


async def _roll_back(tx: Any, driver: str) -> None:
    """Closes a connection that cannot roll back, so that nobody finds its transaction open."""
    try:
        await tx.rollback()
    except BaseException:
        if driver == "aiomysql":
            tx.close()
        else:
            await (tx.close() if driver == "psycopg" else tx.invalidate())
        raise


@asynccontextmanager
async def _begin_other(tx: Any, driver: str) -> AsyncIterator[None]:
    if driver == "psycopg":
        check_idle(not tx.closed and tx.info.transaction_status)
    else:
        check_idle(tx.get_transaction_status() if driver in PLAIN else tx.in_transaction())
    try:
        if driver != "psycopg":
            await tx.begin()
        elif tx.autocommit:
            level = tx.isolation_level and f"ISOLATION LEVEL {tx.isolation_level.name}"
            await tx.execute(f"BEGIN {level or ''}".replace("_", " "))
        yield
        if driver == "psycopg":
            _check_commit(await tx.execute("COMMIT", prepare=False))
        await tx.commit()
    except BaseException:
        with suppress(Exception):
            await _outlast_cancellation(_roll_back(tx, driver))
        raise


@asynccontextmanager
async def begin_async(db: Any) -> AsyncIterator[Any]:
    async with AsyncExitStack() as stack:
        tx = await borrow_async(db, stack)
        driver = recognise(tx.__class__, True)
        async with _begin_asyncpg(tx) if driver == "asyncpg" else _begin_other(tx, driver):
            yield tx
