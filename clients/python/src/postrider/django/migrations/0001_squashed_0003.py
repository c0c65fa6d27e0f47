"""Creates Postrider's current schema, unless `postrider init` or another tool has created one."""

from typing import Any

from django.db import migrations

from . import _steps


def install(_apps: object, editor: Any) -> None:
    _steps.install(editor.connection)


class Migration(migrations.Migration):
    # The files of these names stay, because Django needs them for a database that has recorded
    # only some of the names.
    replaces = (
        ("postrider", "0001_initial"),
        ("postrider", "0002_upgrade"),
        ("postrider", "0003_upgrade"),
    )
    # PostgreSQL and SQLite still run it in the migration's transaction. MySQL cannot.
    operations = (migrations.RunPython(install, atomic=False),)
