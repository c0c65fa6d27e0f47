"""The shapes by which a type checker finds the type of a handler's transaction."""

from collections.abc import Callable
from typing import Protocol


class Pool[Lent](Protocol):
    """A pool of psycopg or psycopg2."""

    def getconn(self) -> Lent: ...


class SessionMaker[Lent](Protocol):
    def __call__(self) -> Lent: ...


class Engine[Lent](Protocol):
    def connect(self) -> Lent: ...


class _Acquires(Protocol):
    @property
    def acquire(self) -> Callable[..., object]: ...


class _AddsConnections(Protocol):
    @property
    def add_connection(self) -> Callable[..., object]: ...


# The pools of asyncpg, aiomysql and MySQL Connector do not declare what a handler gets.
OpaquePool = _Acquires | _AddsConnections
