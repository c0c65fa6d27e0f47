"""Upgrades Postrider's schema from that of release 0.1.2, or says who must do that."""

import re
from typing import Any

from django.db import migrations

from . import _steps

CURRENT = {"postgresql": 23, "mysql": 4, "sqlite": 6}


def replace_procedures(connection: Any) -> None:
    """Gives a new outbox on MySQL the current procedures. Appends would fail meanwhile."""
    released = _steps.read_file(connection, "0001")
    for name in re.findall(r"^CREATE PROCEDURE IF NOT EXISTS (\w+)", released, re.MULTILINE):
        _steps.query(connection, f"DROP PROCEDURE {name}")
    _steps.run_file(connection, "0003")


def upgrade(_apps: object, editor: Any) -> None:
    connection = editor.connection
    is_new = vars(connection).pop("postrider_is_new", False)
    if connection.vendor == "postgresql":
        _steps.upgrade(connection, "0003", 22)
    elif connection.vendor == "mysql" and is_new:
        replace_procedures(connection)
    _steps.warn_if_outdated(connection, CURRENT.get(connection.vendor, 0))


class Migration(migrations.Migration):
    dependencies = (("postrider", "0002_upgrade"),)
    operations = (migrations.RunPython(upgrade, atomic=False),)
