"""Upgrades Postrider's schema from that of release 0.1.1."""

import gzip
from pathlib import Path
from typing import Any

from django.db import migrations

from postrider.migrations import run_script


def upgrade(_apps: object, editor: Any) -> None:
    vendor = editor.connection.vendor
    if vendor == "sqlite":
        # If `postrider init` has upgraded the schema, the script could replace newer triggers.
        with editor.connection.cursor() as cursor:
            cursor.execute("SELECT 1 FROM sqlite_schema WHERE name = 'postrider_check_members'")
            if not cursor.fetchall():
                return
    script = Path(__file__).with_name(f"0002_{vendor}.sql.gz")
    run_script(editor.connection, gzip.decompress(script.read_bytes()).decode())


class Migration(migrations.Migration):
    dependencies = (("postrider", "0001_initial"),)
    operations = (migrations.RunPython(upgrade, atomic=False),)
