"""Upgrades Postrider's schema from that of release 0.1.1."""

from typing import Any

from django.db import migrations

from . import _steps

START = {"postgresql": 21, "mysql": 2, "sqlite": 5}


def upgrade(_apps: object, editor: Any) -> None:
    connection = editor.connection
    # On MySQL, the script can fail an append, so only `postrider init` upgrades an outbox in use.
    is_safe = connection.vendor != "mysql" or getattr(connection, "postrider_is_new", False)
    if is_safe and (start := START.get(connection.vendor)):
        _steps.upgrade(connection, "0002", start)


class Migration(migrations.Migration):
    dependencies = (("postrider", "0001_initial"),)
    operations = (migrations.RunPython(upgrade, atomic=False),)
