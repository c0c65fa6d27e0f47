"""The shapes by which a type checker finds the type of a handler's transaction."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, TypeVar

if TYPE_CHECKING:
    # With a default, the annotation `Inbox` needs no argument. Checkers bring this module along.
    import typing_extensions

    Tx = typing_extensions.TypeVar("Tx", default=typing_extensions.Any)
else:
    Tx = TypeVar("Tx")
Lent = TypeVar("Lent", covariant=True)


class Pool(Protocol[Lent]):
    """A pool of psycopg or psycopg2."""

    def getconn(self) -> Lent: ...


class SessionMaker(Protocol[Lent]):
    def __call__(self) -> Lent: ...


class Engine(Protocol[Lent]):
    def connect(self) -> Lent: ...


class _Acquires(Protocol):
    @property
    def acquire(self) -> Callable[..., object]: ...


class _AddsConnections(Protocol):
    @property
    def add_connection(self) -> Callable[..., object]: ...


# The pools of asyncpg, aiomysql and MySQL Connector do not declare what a handler gets.
OpaquePool = _Acquires | _AddsConnections
