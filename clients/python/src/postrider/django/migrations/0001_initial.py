"""Runs what `postrider init --sql` printed for each database."""

import gzip
from pathlib import Path
from typing import Any

from django.db import migrations

from postrider.migrations import run_script


def install(_apps: object, editor: Any) -> None:
    vendor = editor.connection.vendor
    script = Path(__file__).with_name(f"0001_{vendor}.sql.gz")
    if not script.exists():
        raise ValueError(f"the app has no script for {vendor}; use that of `postrider init --sql`")
    run_script(editor.connection, gzip.decompress(script.read_bytes()).decode())


class Migration(migrations.Migration):
    # PostgreSQL and SQLite still run it in the migration's transaction. MySQL cannot.
    operations = (migrations.RunPython(install, atomic=False),)
