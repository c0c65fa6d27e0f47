"""Begins and ends a transaction for the inbox.

Invariant: a block that ends without an error has committed. So an open transaction is refused:
the block would be only a savepoint in it, and the caller would acknowledge unsaved work.
"""

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from contextvars import ContextVar
from typing import Any
from weakref import WeakValueDictionary

from ._drivers import PLAIN, recognise
from ._errors import Error

_BEGIN = {"sqlite": "BEGIN IMMEDIATE", "mssql": "BEGIN TRANSACTION"}
# The lock of each connection that is in use, by the connection's id. All inboxes share them.
_locks: WeakValueDictionary[int, Any] = WeakValueDictionary()
_locks_guard = threading.Lock()
# A handler's tasks inherit this. Each list holds a lock until its transaction ends.
_held: ContextVar[tuple[list[object], ...]] = ContextVar("postrider_held", default=())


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
        _check_idle(not db.closed and db.info.transaction_status)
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
def _find_lock(db: Any, create: Callable[[], Any]) -> Iterator[Any]:
    """Refuses a call from within a handler, which would wait for itself."""
    with _locks_guard:
        lock = _locks.setdefault(id(db), create())
    _check_idle([lock] in _held.get())
    token = _held.set((*_held.get(), own := [lock]))
    try:
        yield lock
    finally:
        own.clear()
        _held.reset(token)


def _borrow(db: Any, stack: ExitStack) -> Any:
    """Returns a connection or session that nothing else uses until the stack closes."""
    if _is_factory(db):
        return stack.enter_context(db() if callable(db) else db.connect())
    if hasattr(db, "getconn"):
        stack.callback(db.putconn, tx := db.getconn())
        return tx
    if hasattr(db, "add_connection"):  # MySQL Connector's pool lends a proxy.
        proxy = db.get_connection()
        stack.callback(_try_to, proxy.close)
        return proxy._cnx
    driver = recognise(db.__class__, False)
    if driver != "django":  # Each thread has its own connection there.
        db = db() if driver == "sqlalchemy" and callable(db) else db
        stack.enter_context(stack.enter_context(_find_lock(db, threading.Lock)))
    return db


async def _borrow_async(db: Any, stack: AsyncExitStack) -> Any:
    if _is_factory(db):
        return await stack.enter_async_context(db() if callable(db) else db.connect())
    if lend := db.connection if hasattr(db, "getconn") else getattr(db, "acquire", None):
        return await stack.enter_async_context(lend())
    db = db() if recognise(db.__class__, True) == "sqlalchemy" and callable(db) else db
    await stack.enter_async_context(stack.enter_context(_find_lock(db, asyncio.Lock)))
    return db


def _try_to(clean_up: Callable[[], object]) -> None:
    """The failure of a lost connection must not hide the handler's error."""
    with suppress(Exception):
        clean_up()


@contextmanager
def _begin_django(db: Any) -> Iterator[None]:
    # As for durable=True, the blocks of Django's TestCase do not count.
    own = [one for one in db.atomic_blocks if not one._from_testcase]
    _check_idle(own or not (db.in_atomic_block or db.get_autocommit()))
    try:
        with sys.modules["django.db.transaction"].atomic(db.alias):
            yield
    except Exception:
        # Django itself replaces a dead connection only between requests.
        if not db.in_atomic_block and db.connection and not db.is_usable():
            _try_to(db.close)
        raise


@contextmanager
def _begin_sqlalchemy(db: Any) -> Iterator[None]:
    """The block of `with db.begin()` would refuse all work after a handler's commit."""
    _check_idle(db.in_transaction())
    db.begin()
    try:
        yield
        db.commit()
    except BaseException:
        _try_to(db.rollback)
        raise


@contextmanager
def begin(db: Any) -> Iterator[Any]:
    with ExitStack() as stack:
        tx = _borrow(db, stack)
        driver = recognise(tx.__class__, False)
        own = {"sqlalchemy": _begin_sqlalchemy, "django": _begin_django}.get(driver)
        with own(tx) if own else _begin_plain(tx, PLAIN[driver][0]):
            yield tx


@asynccontextmanager
async def begin_async(db: Any) -> AsyncIterator[Any]:
    async with AsyncExitStack() as stack:
        tx = await _borrow_async(db, stack)
        driver = recognise(tx.__class__, True)
        if driver == "asyncpg":
            _check_idle(tx.is_in_transaction())
            async with tx.transaction():
                yield tx
            return
        if driver == "psycopg":
            _check_idle(not tx.closed and tx.info.transaction_status)
        else:
            _check_idle(tx.get_transaction_status() if driver in PLAIN else tx.in_transaction())
        try:
            if driver != "psycopg":
                await tx.begin()
            elif tx.autocommit:
                level = tx.isolation_level and f"ISOLATION LEVEL {tx.isolation_level.name}"
                await tx.execute(f"BEGIN {level or ''}".replace("_", " "))
            yield tx
            await tx.commit()
        except BaseException:
            with suppress(Exception):
                await tx.rollback()
            raise
