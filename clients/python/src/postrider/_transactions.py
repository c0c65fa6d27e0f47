"""Begins and ends a transaction for the inbox.

Invariant: a block that ends without an error has committed. So an open transaction is refused:
the block would be only a savepoint in it, and the caller would acknowledge unsaved work.
"""

import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from typing import Any

from ._drivers import PLAIN, recognise
from ._errors import Error

_BEGIN = {"sqlite": "BEGIN IMMEDIATE", "mssql": "BEGIN TRANSACTION"}


def _is_factory(db: Any) -> bool:
    """Recognises SQLAlchemy's engines and session makers."""
    return db.__class__.__module__.startswith("sqlalchemy.") and not hasattr(db, "commit")


def _check_idle(is_open: object) -> None:
    if is_open:
        remedy = "end it first, or call first_time inside it"
        raise Error("inbox.transaction", f"a transaction is open already; {remedy}")


@contextmanager
def _begin_plain(db: Any, database: str) -> Iterator[None]:
    if database == "postgresql":
        _check_idle(db.info.transaction_status)
        is_implicit = not db.autocommit
    elif database == "mssql":
        is_implicit = not getattr(db, "autocommit_state", db.autocommit)
    else:
        is_implicit = database == "sqlite" and getattr(db, "autocommit", None) is False
        is_open = getattr(db, "in_transaction", False) or (getattr(db, "server_status", 0) or 0) & 1
        _check_idle(is_open and not is_implicit)
    with closing(db.cursor()) as cursor:
        if not is_implicit:
            cursor.execute(_BEGIN.get(database, "BEGIN"))
        try:
            yield
            db.commit() if is_implicit else cursor.execute("COMMIT")
        except BaseException:
            with suppress(Exception):  # The server may have ended the transaction.
                db.rollback() if is_implicit else cursor.execute("ROLLBACK")
            raise


@contextmanager
def begin(db: Any) -> Iterator[Any]:
    if _is_factory(db):
        with db.begin() as tx:
            yield tx
        return
    driver = recognise(db.__class__, False)
    if driver == "sqlalchemy":
        db = db() if callable(db) else db
        _check_idle(db.in_transaction())
        block = db.begin()
    elif driver == "django":
        # As for durable=True, the blocks of Django's TestCase do not count.
        own = [one for one in db.atomic_blocks if not one._from_testcase]
        _check_idle(own or not (db.in_atomic_block or db.get_autocommit()))
        block = sys.modules["django.db.transaction"].atomic(db.alias)
    else:
        block = _begin_plain(db, PLAIN[driver][0])
    with block:
        yield db


@asynccontextmanager
async def begin_async(db: Any) -> AsyncIterator[Any]:
    if _is_factory(db):
        async with db.begin() as tx:
            yield tx
        return
    driver = recognise(db.__class__, True)
    if driver == "aiomysql":
        _check_idle(db.get_transaction_status())
        await db.begin()
        try:
            yield db
            await db.commit()
        except BaseException:
            with suppress(Exception):
                await db.rollback()
            raise
        return
    if driver == "sqlalchemy":
        db = db() if callable(db) else db
        _check_idle(db.in_transaction())
    else:
        _check_idle(db.is_in_transaction() if driver == "asyncpg" else db.info.transaction_status)
    async with db.begin() if driver == "sqlalchemy" else db.transaction():
        yield db
