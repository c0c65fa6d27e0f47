"""Each driver's own way to connect, to begin a transaction and to set a savepoint.

Imports are local, so that a quick run does not load the ORMs.
"""

import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from importlib.util import find_spec
from typing import Any, NamedTuple

Json = dict[str, Any]


class Open(NamedTuple):
    tx: Any
    execute: Callable[[str], Any]
    begin: Callable[[], Any]
    savepoint: Callable[[], Any]
    pool: Any = None


def wrap_plain(
    connection: Any, save: str = "SAVEPOINT s", undo: str = "ROLLBACK TO s", start: str = ""
) -> Open:
    execute = connection.cursor().execute

    @contextmanager
    def begin() -> Iterator[None]:
        try:
            if start:
                execute(start)
            yield
            connection.commit()
        finally:
            connection.rollback()

    @contextmanager
    def savepoint() -> Iterator[None]:
        execute(save)
        try:
            yield
        except Exception:
            execute(undo)
            raise

    return Open(connection, execute, begin, savepoint)


async def open_sqlite3(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    connection = sqlite3.connect(
        db["path"], timeout=30, isolation_level=None, check_same_thread=False
    )
    stack.callback(connection.close)
    return wrap_plain(connection, start="BEGIN IMMEDIATE")


async def open_psycopg2(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    import psycopg2.extras

    connection = psycopg2.connect(db["url"], cursor_factory=psycopg2.extras.RealDictCursor)
    connection.autocommit = autocommit
    return wrap_plain(stack.enter_context(closing(connection)))


async def open_pymssql(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    import pymssql

    login = db["host"], db["user"], db["password"], db["name"]
    connection = stack.enter_context(
        pymssql.connect(*login, port=db["port"], autocommit=autocommit)
    )
    return wrap_plain(connection, "save transaction s", "rollback transaction s")


def describe_login(db: Json, autocommit: bool) -> Json:
    login = {part: db[part] for part in ("user", "password", "host", "port")}
    return login | {"autocommit": autocommit}


async def open_pymysql(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    from pymysql import connect, cursors

    login = describe_login(db, autocommit) | {"database": db["name"], "ssl_disabled": True}
    return wrap_plain(stack.enter_context(connect(**login, cursorclass=cursors.SSDictCursor)))


async def open_mysql_connector(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    from mysql.connector import connect

    # This character set has no emoji.
    login = describe_login(db, autocommit) | {"database": db["name"], "charset": "latin1"}
    return wrap_plain(stack.enter_context(connect(**login)))


async def open_aiomysql(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    from aiomysql import connect

    tx = await stack.enter_async_context(connect(**describe_login(db, True), db=db["name"]))

    @asynccontextmanager
    async def nest(begin: str, commit: str, undo: str) -> AsyncIterator[None]:
        await tx.query(begin)
        try:
            yield
        except Exception:
            await tx.query(undo)
            raise
        await tx.query(commit)

    savepoint = "SAVEPOINT s", "RELEASE SAVEPOINT s", "ROLLBACK TO s"
    return Open(tx, tx.query, lambda: nest("BEGIN", "COMMIT", "ROLLBACK"), lambda: nest(*savepoint))


async def open_psycopg(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    import psycopg

    tx = stack.enter_context(
        psycopg.connect(db["url"], autocommit=True, row_factory=psycopg.rows.dict_row)
    )
    return Open(tx, tx.execute, tx.transaction, tx.transaction)


async def open_psycopg_async(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    import psycopg

    tx = await psycopg.AsyncConnection.connect(db["url"], autocommit=autocommit)
    stack.push_async_callback(tx.close)
    return Open(tx, tx.execute, tx.transaction, tx.transaction)


async def open_asyncpg(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    import asyncpg

    pool = await stack.enter_async_context(
        asyncpg.create_pool(db["url"], min_size=1, max_size=1, ssl=False)
    )
    tx = await stack.enter_async_context(pool.acquire())
    return Open(tx, tx.execute, tx.transaction, tx.transaction, pool)


def describe_engine(db: Json, autocommit: bool, postgres: str, mysql: str) -> Json:
    from sqlalchemy import URL, NullPool

    options = {"poolclass": NullPool} | ({"isolation_level": "AUTOCOMMIT"} if autocommit else {})
    if db["kind"] == "sqlite":
        scheme = "sqlite+aiosqlite" if postgres == "asyncpg" else "sqlite"
        return options | {"url": f"{scheme}:///{db['path']}?timeout=30"}
    scheme = f"postgresql+{postgres}" if db["kind"] == "postgres" else "mssql+pymssql"
    if db["kind"] == "mysql":
        scheme = f"{db['server']}+{mysql}"
        if mysql != "aiomysql":
            # Each of the inbox's tries connects anew, and would load the system's certificates.
            options["connect_args"] = {"ssl_disabled": True}
    parts = (db[part] for part in ("user", "password", "host", "port", "name"))
    return options | {"url": URL.create(scheme, *parts)}


async def open_sqlalchemy(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    from sqlalchemy import create_engine, orm, text

    mysql = "mysqlconnector" if db.get("server") == "mysql" else "pymysql"
    engine = create_engine(**describe_engine(db, autocommit, "psycopg", mysql))
    tx = stack.enter_context(orm.Session(engine))
    return Open(tx, lambda sql: tx.execute(text(sql)), tx.begin, tx.begin_nested, engine)


async def open_sqlalchemy_async(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    engine = create_async_engine(**describe_engine(db, autocommit, "asyncpg", "aiomysql"))
    tx = await stack.enter_async_context(AsyncSession(engine))
    return Open(tx, lambda sql: tx.execute(text(sql)), tx.begin, tx.begin_nested, engine)


async def open_django(db: Json, autocommit: bool, stack: AsyncExitStack) -> Open:
    from django.conf import settings
    from django.db import ConnectionHandler, connection, connections, transaction

    if not settings.configured:
        settings.configure()
    if db["kind"] == "sqlite":
        options = {"timeout": 30, "transaction_mode": "IMMEDIATE"}
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": db["path"], "OPTIONS": options}
    else:
        database = {key.upper(): value for key, value in db.items()}
        database["ENGINE"] = "django.db.backends.postgresql"
    if db["kind"] == "mysql":
        database["ENGINE"] = "django.db.backends.mysql"
        # mysqlclient has no wheel. The tests use it if you install it.
        if not find_spec("MySQLdb"):
            import pymysql

            pymysql.install_as_MySQLdb()
    handler = ConnectionHandler({"default": database, "second": dict(database)})
    if autocommit:
        stack.callback(handler["second"].close)
        return Open(handler["second"], None, None, None)
    connections["default"] = handler["default"]
    stack.callback(connection.close)
    return Open(connection, connection.cursor().execute, transaction.atomic, transaction.atomic)


OPENERS = {
    "aiomysql": open_aiomysql,
    "asyncpg": open_asyncpg,
    "django": open_django,
    "mysql-connector": open_mysql_connector,
    "psycopg": open_psycopg,
    "psycopg-async": open_psycopg_async,
    "psycopg2": open_psycopg2,
    "pymssql": open_pymssql,
    "pymysql": open_pymysql,
    "sqlalchemy": open_sqlalchemy,
    "sqlalchemy-async": open_sqlalchemy_async,
    "sqlite3": open_sqlite3,
}
