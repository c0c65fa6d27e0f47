"""Upgrades Postrider's schema from the previous version, or says who must upgrade it."""

from typing import Any

from django.db import migrations

from . import _steps

CURRENT = {"postgresql": 24, "mysql": 5, "sqlite": 7}


def upgrade(_apps: object, editor: Any) -> None:
    connection = editor.connection
    # Only this upgrade is safe while the application and the relays run.
    if connection.vendor == "postgresql":
        _steps.upgrade(connection, "0004", 23)
    _steps.warn_if_outdated(connection, CURRENT.get(connection.vendor, 0))


class Migration(migrations.Migration):
    dependencies = (("postrider", "0001_squashed_0003"),)
    operations = (migrations.RunPython(upgrade, atomic=False),)
