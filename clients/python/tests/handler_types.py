"""Only mypy reads this. It fails if a line marked `type: ignore` has no error."""

import sqlite3
from typing import Any, assert_type

import postrider
import psycopg
from postrider import Inbox, Message, aio
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker


def infer(pool: ConnectionPool, engine: Engine, sqlite: sqlite3.Connection, untyped: Any) -> None:
    assert_type(Inbox(pool, "c"), Inbox[psycopg.Connection])
    assert_type(Inbox(engine, "c"), Inbox[Connection])
    assert_type(Inbox(sessionmaker(engine), "c"), Inbox[Session])
    assert_type(Inbox(scoped_session(sessionmaker(engine)), "c"), Inbox[Session])
    assert_type(Inbox(Session(engine), "c"), Inbox[Session])
    assert_type(Inbox(sqlite, "c"), Inbox[sqlite3.Connection])
    Inbox(untyped, "c").handle_once(untyped, lambda tx, _: tx.anything())


def infer_async(pool: AsyncConnectionPool, engine: AsyncEngine) -> None:
    assert_type(aio.Inbox(pool, "c"), aio.Inbox[psycopg.AsyncConnection])
    assert_type(aio.Inbox(engine, "c"), aio.Inbox[AsyncConnection])
    assert_type(aio.Inbox(async_sessionmaker(engine), "c"), aio.Inbox[AsyncSession])
    assert_type(aio.Inbox(AsyncSession(engine), "c"), aio.Inbox[AsyncSession])


def keep_released_annotations(engine: Engine) -> postrider.Inbox:
    return Inbox(db=engine, consumer="c", on_failure=lambda f: "retry" if f.attempt else "stop")


def refuse(engine: Engine, event: Message) -> None:
    def handle(_tx: int, _event: Message) -> None: ...

    Inbox("postgres://", "c")  # type: ignore
    Inbox(engine, "c", on_failure=lambda _: "again")  # type: ignore
    Inbox(engine, "c").handle_once(event, handle)  # type: ignore
