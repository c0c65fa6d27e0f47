"""Runs a migration's script, if the schema needs it and this role owns the schema.

Django's loader skips this module, because its name begins with an underscore.
"""

import gzip
import re
import warnings
from pathlib import Path
from typing import Any, NamedTuple

from django.db import DatabaseError

from postrider.migrations import run_script

# The catalogue is open to every role, even to one without a right on Postrider's schema. The body
# of `saved_setup` has a copy of the version.
_POSTGRESQL = """SELECT pg_get_userbyid(c.relowner), pg_has_role(c.relowner, 'MEMBER'),
        (SELECT max(prosrc) FROM pg_proc WHERE pronamespace = n.oid AND proname = 'saved_setup')
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = 'postrider' AND c.relname = 'outbox'"""
_MYSQL_TABLE = """SELECT 1 FROM information_schema.tables
    WHERE table_schema = DATABASE() AND table_name = 'postrider_state'"""
_MYSQL = """SELECT s.version, r.definer, CAST(r.definer AS BINARY) = CURRENT_USER()
    FROM postrider_state AS s LEFT JOIN information_schema.routines AS r
        ON r.routine_schema = DATABASE() AND r.routine_name = 'postrider_append_many'"""
_SQLITE_TABLE = "SELECT 1 FROM sqlite_master WHERE name = 'postrider_migration'"


class Schema(NamedTuple):
    """The installed schema. Its version is 0 if there is none."""

    version: int = 0
    owner: str | None = None
    is_ours: bool = True


def query(connection: Any, sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def read_schema(connection: Any) -> Schema:
    if connection.vendor == "postgresql":
        for owner, is_ours, setup in query(connection, _POSTGRESQL):
            # Versions up to 19 have no copy. In the others, the schema's version comes first.
            version = re.search(r'"version": (\d+)', setup or "")
            return Schema(int(version[1]) if version else 1, owner, is_ours)
    elif connection.vendor == "mysql" and query(connection, _MYSQL_TABLE):
        for version, owner, is_ours in query(connection, _MYSQL):
            return Schema(version, owner, bool(is_ours))
    elif connection.vendor == "sqlite" and query(connection, _SQLITE_TABLE):
        [[version]] = query(connection, "SELECT max(version) FROM postrider_migration")
        return Schema(version or 0)
    return Schema()


def run_file(connection: Any, name: str) -> None:
    script = Path(__file__).with_name(f"{name}_{connection.vendor}.sql.gz")
    run_script(connection, gzip.decompress(script.read_bytes()).decode())


def install(connection: Any) -> None:
    """Creates the current schema, unless there is a schema of any version."""
    if connection.vendor not in ("postgresql", "mysql", "sqlite"):
        raise ValueError(
            f"the app has no script for {connection.vendor}; use that of `postrider init --sql`"
        )
    if read_schema(connection).version:
        return
    try:
        run_file(connection, "schema")
    except DatabaseError as error:
        raise type(error)(
            f"cannot create Postrider's tables: {error}\nIf another role is to own them, run "
            "`postrider init` as that role, make this role a writer, and migrate again."
        ) from error


def upgrade(connection: Any, name: str, start: int) -> None:
    """Runs the script that upgrades the version `start`, if the schema has it and is ours."""
    schema = read_schema(connection)
    if schema.version == start and schema.is_ours:
        run_file(connection, name)


def warn_if_outdated(connection: Any, current: int) -> None:
    """Only warns, because another role may own the schema, and upgrade it after this deployment."""
    schema = read_schema(connection)
    if 0 < schema.version < current:
        owner = f"{schema.owner}, who owns it" if schema.owner else "its owner"
        warnings.warn(
            f"Postrider's schema has version {schema.version}. Before you upgrade the relays, run "
            f"the new `postrider init` as {owner}. docs/upgrade.md says whether writers and relays "
            "must stop for that.",
            stacklevel=2,
        )
