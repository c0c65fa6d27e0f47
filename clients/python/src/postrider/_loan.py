"""Lends a transaction to a handler, which may leave tasks or threads behind that still use it.

Invariant: where the driver allows it, no statement of a handler is sent after the inbox has decided
to commit or roll back. It would commit alone, or in somebody else's transaction.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any

from ._drivers import recognise
from ._errors import Error

# Every statement of these drivers, also of their cursors, passes one of these methods.
_SENDERS = {"psycopg": ("wait",), "aiomysql": ("query", "begin", "commit", "rollback")}
_running: ContextVar[Loan | None] = ContextVar("postrider_loan", default=None)


class Loan:
    def __init__(self, tx: Any) -> None:
        self.tx = tx
        self.has_ended = False
        self._is_used = False

    def take_use(self) -> bool:
        """Returns whether the handler has sent a statement since the last call."""
        is_used, self._is_used = self._is_used, False
        return is_used

    def admit(self) -> None:
        # A later handler on the same connection may use a wrapper that an earlier one has made.
        now = _running.get()
        owner = now if now and now.tx is self.tx and not now.has_ended else self
        if owner.has_ended:
            raise Error("inbox.transaction", "the handler has ended; await each of its statements")
        owner._is_used = True


@lru_cache(maxsize=256)
def _derive_guarded(kind: type, driver: str) -> type:
    def guard(name: str) -> Callable[..., Any]:
        def send(self: Any, *values: Any, **options: Any) -> Any:
            self._postrider_loan.admit()
            return getattr(kind, name)(self, *values, **options)

        return send

    # The driver's finaliser would take the shared connection for a forgotten one.
    members = {"__slots__": ("_postrider_loan",), "__del__": lambda _: None}
    return type(kind.__name__, (kind,), members | {name: guard(name) for name in _SENDERS[driver]})


def _copy_guarded(tx: Any, driver: str, loan: Loan) -> Any:
    view: Any = object.__new__(_derive_guarded(tx.__class__, driver))
    view.__dict__, view._postrider_loan = tx.__dict__, loan
    return view


@contextmanager
def lend(tx: Any, is_async: bool) -> Iterator[tuple[Any, Loan]]:
    """Yields what the handler gets. It is an instance of the class of `tx`, with the same state."""
    view, loan, driver = tx, Loan(tx), recognise(tx.__class__, is_async)
    # A tracer's proxy only pretends to be of its class, and stays as it is.
    if driver in _SENDERS and type(tx) is tx.__class__:
        view = _copy_guarded(tx, driver, loan)
    elif driver == "asyncpg" and getattr(type(tx), "__slots__", ()) == ("_con", "_holder"):
        # The pool disables its own proxy too, but only some turns of the loop after the rollback.
        view = object.__new__(tx.__class__)
        view._con, view._holder = tx._con, tx._holder
    token = _running.set(loan)
    try:
        yield view, loan
    finally:
        loan.has_ended = True
        if driver == "asyncpg" and view is not tx:
            view._con = None
        _running.reset(token)
