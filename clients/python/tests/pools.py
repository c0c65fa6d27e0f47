"""Each driver's usual pool, and how a handler uses the connection that it gets."""

import threading
from contextlib import AsyncExitStack, closing
from typing import Any

from drivers import Json, describe_engine, describe_login

_READING = threading.Lock()


async def open_pool(request: Json, stack: AsyncExitStack) -> Any:
    """Returns None for a driver without a pool."""
    db, size = request["db"], min(16, request["once"]["workers"])
    match request["driver"]:
        case "psycopg":
            from psycopg_pool import ConnectionPool

            return stack.enter_context(ConnectionPool(db["url"], min_size=size, open=False))
        case "psycopg-async":
            from psycopg_pool import AsyncConnectionPool

            pool = AsyncConnectionPool(db["url"], min_size=size, open=False)
            return await stack.enter_async_context(pool)
        case "psycopg2":
            from psycopg2.pool import ThreadedConnectionPool

            stack.callback((pool := ThreadedConnectionPool(size, size, db["url"])).closeall)
            return pool
        case "asyncpg":
            from asyncpg import create_pool

            return await stack.enter_async_context(create_pool(db["url"], min_size=1, ssl=False))
        case "aiomysql":
            from aiomysql import create_pool

            pool = create_pool(**describe_login(db, False), db=db["name"], maxsize=size)
            return await stack.enter_async_context(pool)
        case "mysql-connector":
            from mysql.connector.pooling import MySQLConnectionPool

            pool = MySQLConnectionPool(size, **describe_login(db, False), database=db["name"])
            stack.callback(pool._remove_connections)
            return pool
        case "sqlalchemy":
            from sqlalchemy import create_engine, orm

            url = describe_engine(db, False, "psycopg", "pymysql")["url"]
            # PyMySQL would load the system's certificates for each connection.
            plain = {"ssl_disabled": True} if db["kind"] == "mysql" else {}
            engine = create_engine(url, pool_size=size, max_overflow=0, connect_args=plain)
            stack.callback(engine.dispose)
            return orm.sessionmaker(engine)
        case "sqlalchemy-async":
            from sqlalchemy.ext.asyncio import create_async_engine

            engine = create_async_engine(describe_engine(db, False, "asyncpg", "aiomysql")["url"])
            stack.push_async_callback(engine.dispose)
            return engine
    return None


async def read_through(driver: str, pool: Any, step: Json) -> None:
    """Runs a step on another connection of the inbox's pool."""
    match driver:
        case "asyncpg":
            await pool.execute(step["text"])
        case "psycopg-async" | "sqlalchemy-async":
            async with pool.connection() if driver == "psycopg-async" else pool.connect() as tx:
                await execute(driver, tx, step)
        case "sqlalchemy":
            with pool() as tx:
                execute(driver, tx, step)
        case _:
            # psycopg2's pool does not wait for a free connection.
            with _READING:
                execute(driver, tx := pool.getconn(), step)
                tx.rollback()
                pool.putconn(tx)


def execute(driver: str, tx: Any, step: Json) -> Any:
    sql = step["text"]
    # asyncpg has no such methods, and Django forbids them in a transaction.
    if step.get("own") and driver not in ("asyncpg", "django"):
        return getattr(tx, sql.lower())()
    if driver.startswith("sqlalchemy"):
        from sqlalchemy import text

        return tx.execute(text(sql))
    if run := getattr(tx, "execute", None) or getattr(tx, "query", None):
        return run(sql)
    with closing(tx.cursor()) as cursor:
        return cursor.execute(sql)
