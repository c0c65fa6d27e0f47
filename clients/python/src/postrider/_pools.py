"""Gives the inbox a connection that nothing else uses, and leaves one of a pool to the application.

Handlers that held every connection would wait in vain as soon as they read through the pool.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any
from weakref import WeakValueDictionary

from ._drivers import recognise
from ._errors import Error

# The lock of each connection or pool that is in use, by its id. All inboxes share them.
_locks: WeakValueDictionary[int, Any] = WeakValueDictionary()
_locks_guard = threading.Lock()
# A handler's tasks inherit this. Each list holds a lock until its transaction ends.
_held: ContextVar[tuple[list[object], ...]] = ContextVar("postrider_held", default=())
# What psycopg, psycopg2, aiomysql and MySQL Connector call the size of their pool.
_SIZES = ("max_size", "maxconn", "maxsize", "pool_size")


def check_idle(is_open: object) -> None:
    if is_open:
        remedy = "end it first, or call first_time inside it"
        raise Error("inbox.transaction", f"a transaction is open already; {remedy}")


def try_to(clean_up: Callable[[], object]) -> None:
    """The failure of a lost connection must not hide the handler's error."""
    with suppress(Exception):
        clean_up()


def _is_factory(db: Any) -> bool:
    """Recognises SQLAlchemy's engines and session makers."""
    return db.__class__.__module__.startswith("sqlalchemy.") and not hasattr(db, "commit")


@contextmanager
def _find_lock(db: Any, create: Callable[[], Any]) -> Iterator[Any]:
    """Refuses a call from within a handler, which would wait for itself."""
    with _locks_guard:
        lock = _locks.setdefault(id(db), create())
    check_idle([lock] in _held.get())
    token = _held.set((*_held.get(), own := [lock]))
    try:
        yield lock
    finally:
        own.clear()
        _held.reset(token)


def _measure(db: Any) -> tuple[Any, int | None]:
    """Returns the pool behind `db`, and its size if it has a limit."""
    if _is_factory(db):
        pool: Any = getattr(getattr(db, "kw", {}).get("bind", db), "pool", None)
        overflow = getattr(pool, "_max_overflow", -1)
        return pool, pool.size() + overflow if overflow >= 0 else None
    if hasattr(db, "get_max_size"):
        return db, db.get_max_size()
    return db, next((getattr(db, name) for name in _SIZES if hasattr(db, name)), None)


def _find_turns(db: Any, semaphore: Callable[[int], Any], stack: ExitStack | AsyncExitStack) -> Any:
    pool, size = _measure(db)
    # A call from within a handler would wait for that handler's turn.
    if not size or any(_held.get()):
        return nullcontext()
    return stack.enter_context(_find_lock(pool, lambda: semaphore(max(1, size - 1))))


@contextmanager
def _end_after_failure(tx: Any) -> Iterator[None]:
    """A closed session would begin a new transaction for the rest of a failed handler's work."""
    try:
        yield
    except BaseException:
        if hasattr(session := getattr(tx, "sync_session", tx), "autobegin"):
            session.autobegin = False
        raise


def borrow(db: Any, stack: ExitStack) -> Any:
    """Returns a connection or session that nothing else uses until the stack closes."""
    if _is_factory(db) or hasattr(db, "getconn") or hasattr(db, "add_connection"):
        stack.enter_context(_find_turns(db, threading.Semaphore, stack))
    if _is_factory(db):
        tx = stack.enter_context(db() if callable(db) else db.connect())
        stack.enter_context(_end_after_failure(tx))
        return tx
    if hasattr(db, "getconn"):
        stack.callback(db.putconn, tx := db.getconn())
        return tx
    if hasattr(db, "add_connection"):  # MySQL Connector's pool lends a proxy.
        proxy = db.get_connection()
        stack.callback(try_to, proxy.close)
        return proxy._cnx
    driver = recognise(db.__class__, False)
    if driver != "django":  # Each thread has its own connection there.
        db = db() if driver == "sqlalchemy" and callable(db) else db
        stack.enter_context(stack.enter_context(_find_lock(db, threading.Lock)))
    return db


async def borrow_async(db: Any, stack: AsyncExitStack) -> Any:
    if _is_factory(db):
        lend = db if callable(db) else db.connect
    else:
        lend = db.connection if hasattr(db, "getconn") else getattr(db, "acquire", None)
    if lend:
        await stack.enter_async_context(_find_turns(db, asyncio.Semaphore, stack))
        tx = await stack.enter_async_context(lend())
        stack.enter_context(_end_after_failure(tx))
        return tx
    db = db() if recognise(db.__class__, True) == "sqlalchemy" and callable(db) else db
    await stack.enter_async_context(stack.enter_context(_find_lock(db, asyncio.Lock)))
    return db
