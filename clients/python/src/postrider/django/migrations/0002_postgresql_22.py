"""Upgrades Postrider's schema on PostgreSQL from version 21."""

from pathlib import Path
from typing import Any

from django.db import migrations

from postrider.migrations import run_script


def upgrade(_apps: object, editor: Any) -> None:
    if editor.connection.vendor == "postgresql":
        script = Path(__file__).with_name("0002_postgresql.sql")
        run_script(editor.connection, script.read_text(encoding="utf-8"))


class Migration(migrations.Migration):
    dependencies = (("postrider", "0001_initial"),)
    operations = (migrations.RunPython(upgrade, atomic=False),)
