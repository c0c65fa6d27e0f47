"""The files of the packages that `postrider init --sql` determines."""

import json
import re
from pathlib import Path

from .processes import ROOT, run
from .report import expect

DJANGO = "clients/python/src/postrider/django/migrations"


def _list_files(binary: Path) -> dict[str, str]:
    # The first script for PostgreSQL was released, so the second one upgrades what it creates.
    numbers = {"postgresql": "0002", "mysql": "0001", "sqlite": "0001"}
    flags = {"postgresql": ["--from-version", "21"], "mysql": ["--plain"], "sqlite": []}
    scripts = {
        vendor: run([binary, "init", "--sql", "--database", vendor, *more])
        for vendor, more in flags.items()
    }
    pattern = r"^CREATE TABLE (?:IF NOT EXISTS )?(postrider_\w+)"
    names = sorted(set(re.findall(pattern, scripts["mysql"] + scripts["sqlite"], re.MULTILINE)))
    tables = (
        "// `python3 -m clients.kit generate` writes this file.\n\n"
        "/** Postrider's tables on MySQL and SQLite, for Prisma's `tables.external`. */\n"
        "export const tableNames: string[] = [\n"
        + "".join(f"  {json.dumps(name)},\n" for name in names)
        + "];\n"
    )
    files = {f"{DJANGO}/{numbers[vendor]}_{vendor}.sql": text for vendor, text in scripts.items()}
    return files | {"clients/typescript/src/tables.ts": tables}


def generate(binary: Path) -> None:
    for path, text in _list_files(binary).items():
        (ROOT / path).write_text(text)


def check_generated(binary: Path) -> None:
    stale = [
        path for path, text in _list_files(binary).items() if (ROOT / path).read_text() != text
    ]
    remedy = (
        "run `python3 -m clients.kit generate`; after a release, add a Django migration instead"
    )
    expect(f"outdated files ({remedy})", stale, [])
