"""Runs the script of `postrider init --sql` in Alembic or Django, and hides its tables."""

import re
import sys
from typing import Any

__all__ = ["include_name", "run_script"]


def _print_offline(statement: str, database: str) -> None:
    """Alembic's own `execute` would take colons for parameters, and double each percent sign."""
    if database in ("mysql", "mariadb"):
        statement = f"DELIMITER $$\n{statement.removesuffix(';')}\n$$\nDELIMITER ;"
    elif database == "mssql":
        statement += "\nGO"
    sys.modules["alembic.op"].get_context().impl.static_output(statement)


def run_script(connection: Any, script: str) -> None:
    """Pass Alembic's `op.get_bind()`, or Django's `schema_editor.connection`."""
    if re.search(r"^DELIMITER ", script, re.MULTILINE):
        raise ValueError("only the mysql client knows DELIMITER; print the script with --plain")
    for statement in re.split(
        r"^(?:#?--> statement-breakpoint|go)\s*$", script, flags=re.MULTILINE
    ):
        if not statement.strip():
            continue
        if hasattr(connection, "exec_driver_sql"):
            connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        elif type(connection).__name__ == "MockConnection":  # `alembic upgrade --sql`
            _print_offline(statement.strip(), connection.dialect.name)
        else:
            with connection.cursor() as cursor:
                cursor.execute(statement)


def include_name(name: str | None, kind: str, parents: object) -> bool:
    """For Alembic's `context.configure`: hides Postrider's tables from `--autogenerate`."""
    if kind == "schema":
        return name != "postrider"
    return not (kind == "table" and str(name).startswith("postrider_"))
