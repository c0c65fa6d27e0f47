"""Creates Postrider's schema, unless `postrider init` or another tool has."""

from typing import Any

from django.db import migrations

from . import _steps


def install(_apps: object, editor: Any) -> None:
    # A later migration of the same run can then be sure that nobody appends yet.
    editor.connection.postrider_is_new = _steps.install(editor.connection)


class Migration(migrations.Migration):
    # PostgreSQL and SQLite still run it in the migration's transaction. MySQL cannot.
    operations = (migrations.RunPython(install, atomic=False),)
