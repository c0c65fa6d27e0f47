"""Runs a call on the caller's connection. Drivers are recognised by name, and never imported."""

import sys
from collections.abc import Callable
from contextlib import closing
from functools import lru_cache
from inspect import iscoroutinefunction
from typing import Any, Protocol

from ._calls import MYSQL, Call, Outbox, render
from ._errors import Error, raise_if_coded


class Transaction(Protocol):
    """A connection or session that is not in autocommit, or has begun a transaction."""

    def commit(self) -> None: ...


class _Executes(Protocol):
    @property
    def execute(self) -> Callable[..., object]: ...


class _Commits(Protocol):
    async def commit(self) -> None: ...


# The same for asyncio. asyncpg has no `commit`, and aiomysql no `execute`.
AsyncTransaction = _Executes | _Commits


# The database and the `paramstyle` of each plain driver.
PLAIN = {
    "psycopg": ("postgresql", "format"),
    "psycopg2": ("postgresql", "format"),
    "sqlite3": ("sqlite", "qmark"),
    **dict.fromkeys(("MySQLdb", "pymysql", "mysql", "aiomysql"), ("mysql", "format")),
    "pymssql": ("mssql", "format"),
    **dict.fromkeys(("pyodbc", "mssql_python"), ("mssql", "qmark")),
}
# ODBC's SQL_WVARCHAR without a size, which is nvarchar(max).
_LONG_TEXT = (-9, 0, 0)


@lru_cache(maxsize=256)
def recognise(kind: type, is_async: bool) -> str:
    packages = (base.__module__.partition(".")[0] for base in kind.__mro__)
    driver = next((p for p in packages if p in (*PLAIN, "asyncpg", "django", "sqlalchemy")), None)
    commit = getattr(kind, "commit", None)
    # Django's and asyncpg's connections may be proxies.
    if not driver or not (commit or driver in ("asyncpg", "django")):
        raise TypeError(f"pass the connection or session of a supported driver, not {kind}")
    if is_async != (driver == "asyncpg" or iscoroutinefunction(commit)):
        raise TypeError(f"use the functions of postrider{'' if is_async else '.aio'} for {kind}")
    return driver


def _commits_each_statement(raw: Any, database: str) -> bool:
    if database == "sqlite":
        is_automatic = raw.isolation_level is None or getattr(raw, "autocommit", None) is True
        return is_automatic and not raw.in_transaction
    # The statements for SQL Server and MySQL check for themselves. libpq's status 0 is "idle".
    if database != "postgresql" or not raw.autocommit:
        return False
    return not hasattr(raw, "info") or bool(raw.info.transaction_status == 0)


def _prepare[T](
    call: Call[T], outbox: Outbox, database: str, style: str, is_outside: bool
) -> tuple[Any, ...]:
    """Returns the statement, and its parameters if it has any."""
    if database not in call.sql:
        raise TypeError(f"{database} has no outbox; use PostgreSQL, MySQL, SQLite or SQL Server")
    if is_outside and call.guard:
        remedy = "begin one, as with Django's transaction.atomic(), and pass its connection"
        raise Error(call.guard, f"there is no open transaction; {remedy}")
    sql = render(call.sql[database], outbox, style)
    parameters = call.bind(database)
    return (sql, parameters) if parameters else (sql,)


def _first_column(_cursor: object) -> Callable[[Any], Any]:
    return lambda values: values[0]


def _read_value(rows: Any) -> object:
    [row] = rows
    value = row["result"] if isinstance(row, dict) else row[0]
    return value.decode() if isinstance(value, bytes | bytearray) else value


def _fetch(cursor: Any, database: str) -> object:
    value = _read_value(cursor.fetchall())
    # A CALL ends with a status of its own, which would answer the caller's next statement.
    while database in MYSQL and cursor.nextset():
        pass
    return value


def _is_incomplete(row: object) -> bool:
    """Returns whether a new row lacks a required value that a flush would not supply."""
    state = sys.modules["sqlalchemy"].inspect(row)
    mapper = state.mapper
    if mapper.dispatch.before_insert or state.session.dispatch.before_flush:
        return False  # A listener may supply any value.
    supplied = {mapper.version_id_col, *(table._autoincrement_column for table in mapper.tables)}
    return any(
        state.dict.get(name) is None
        and not getattr(column, "nullable", True)
        and column.default is None
        and column.server_default is None
        and not (column in supplied or column.foreign_keys)
        and not (name in state.dict and column.type.should_evaluate_none)
        for name, column in mapper.columns.items()
    )


def _flush(session: Any) -> Any:
    """Returns the session's connection.

    Rows must be locked before the event's key, as in transactions where a query has flushed them.
    A row that is still incomplete, perhaps for want of this event's id, would fail the flush.
    """
    session = session() if callable(session) else session
    if session.autoflush and not session._flushing and not any(map(_is_incomplete, session.new)):
        session.flush()
    return session.connection()


def _skip_release(_tx: object, _cursor: object, sql: str, values: object, *_: object) -> object:
    """sqlite3 sends no BEGIN before a savepoint, and releasing the outermost one then commits.

    A savepoint that stays ends with its transaction.
    """
    return ("SELECT 1" if sql.startswith("RELEASE SAVEPOINT sa_savepoint_") else sql), values


def _declare_texts(cursor: Any, parameters: tuple[object, ...] = ()) -> None:
    """pyodbc would send a long text as ntext, which collations with _SC or _UTF8 refuse."""
    if parameters:
        cursor.setinputsizes([_LONG_TEXT] * len(parameters))


def _declare_own_texts(_tx: object, cursor: Any, _sql: str, values: Any, run: Any, _: bool) -> None:
    if run and run.execution_options.get("postrider"):
        _declare_texts(cursor, values)


def _listen_once(tx: Any, listener: Callable[..., object], **options: bool) -> None:
    event = sys.modules["sqlalchemy.event"]
    if not getattr(tx, mark := f"_postrider{listener.__name__}", False):
        setattr(tx, mark, True)
        event.listen(tx, "before_cursor_execute", listener, **options)


def _execute[T](tx: Any, outbox: Outbox, call: Call[T]) -> object:
    driver = recognise(tx.__class__, False)
    if driver == "sqlalchemy":
        tx = tx if hasattr(tx, "exec_driver_sql") else _flush(tx)
        if not tx.in_transaction():
            tx.begin()  # As the statement would. On SQLite, an event handler may send the BEGIN.
        database = tx.dialect.name
        pooled = tx.connection
        raw = pooled.driver_connection if database == "sqlite" else pooled.dbapi_connection
        is_outside = _commits_each_statement(raw, database)
        if database == "sqlite" and tx.in_nested_transaction():
            _listen_once(tx, _skip_release, retval=True)
        if tx.dialect.driver in ("pyodbc", "aioodbc") and database == "mssql":
            _listen_once(tx, _declare_own_texts)
        statement = _prepare(call, outbox, database, tx.dialect.paramstyle, is_outside)
        options = {"no_parameters": True, "postrider": True}
        result = tx.exec_driver_sql(*statement, execution_options=options)
        if tx.dialect.driver == "mysqlconnector" and not tx.dialect.is_async:  # Others drain it.
            with closing(result):
                return _fetch(result.cursor, database)
        return result.scalar_one() if result.returns_rows else result.rowcount
    if driver == "django":
        database = tx.vendor
        # Django does not notice when an error makes SQLite roll back.
        is_outside = tx.get_autocommit() or (
            database == "sqlite" and _commits_each_statement(tx.connection, database)
        )
        statement = _prepare(call, outbox, database, "format", is_outside)
    else:
        database, style = PLAIN[driver]
        statement = _prepare(call, outbox, database, style, _commits_each_statement(tx, database))
    if driver == "psycopg":
        return tx.cursor(row_factory=_first_column).execute(*statement).fetchone()
    with closing(tx.cursor()) as cursor:
        if driver == "pyodbc" or database == "microsoft":  # mssql-django uses pyodbc.
            _declare_texts(cursor, *statement[1:])
        cursor.execute(*statement)
        if cursor.description is None:
            return cursor.rowcount
        return _fetch(cursor, database)


async def _execute_async[T](tx: Any, outbox: Outbox, call: Call[T]) -> object:
    driver = recognise(tx.__class__, True)
    if driver == "sqlalchemy":
        tx = tx() if callable(tx) else tx
        return await tx.run_sync(_execute, outbox, call)
    if driver == "asyncpg":
        is_outside = not (hasattr(tx, "is_in_transaction") and tx.is_in_transaction())
        sql, *rest = _prepare(call, outbox, "postgresql", "numeric_dollar", is_outside)
        return await tx.fetchval(sql, *(rest[0] if rest else ()))
    database, style = PLAIN[driver]
    statement = _prepare(call, outbox, database, style, _commits_each_statement(tx, database))
    if database in MYSQL:
        async with await tx.cursor() as cursor:
            await cursor.execute(*statement)
            value = _read_value(await cursor.fetchall())
            await cursor.nextset()
            return value
    return await (await tx.cursor(row_factory=_first_column).execute(*statement)).fetchone()


def run[T](tx: Transaction, outbox: Outbox, call: Call[T]) -> T:
    try:
        return call.read(str(_execute(tx, outbox, call)))
    except Exception as error:
        raise_if_coded(error)
        raise


async def run_async[T](tx: AsyncTransaction, outbox: Outbox, call: Call[T]) -> T:
    try:
        return call.read(str(await _execute_async(tx, outbox, call)))
    except Exception as error:
        raise_if_coded(error)
        raise
