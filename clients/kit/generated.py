"""The files of the packages that `postrider init --sql` determines."""

import gzip
import json
import re
from pathlib import Path

from .processes import ROOT, run
from .report import expect

DJANGO = "clients/python/src/postrider/django/migrations"


def _list_files(binary: Path) -> dict[str, str]:
    def print_script(vendor: str, *flags: str) -> str:
        return run([binary, "init", "--sql", "--database", vendor, *flags])

    files = {
        f"{DJANGO}/schema_postgresql.sql.gz": print_script("postgresql"),
        f"{DJANGO}/schema_mysql.sql.gz": print_script("mysql", "--plain"),
        f"{DJANGO}/schema_sqlite.sql.gz": print_script("sqlite"),
        f"{DJANGO}/0004_postgresql.sql.gz": print_script("postgresql", "--from-version", "23"),
    }
    scripts = print_script("mysql") + print_script("sqlite")
    pattern = r"^CREATE TABLE (?:IF NOT EXISTS )?(postrider_\w+)"
    names = sorted(set(re.findall(pattern, scripts, re.MULTILINE)))
    tables = (
        "// `python3 -m clients.kit generate` writes this file.\n\n"
        "/** Postrider's tables on MySQL and SQLite, for Prisma's `tables.external`. */\n"
        "export const tableNames: string[] = [\n"
        + "".join(f"  {json.dumps(name)},\n" for name in names)
        + "];\n"
    )
    return files | {"clients/typescript/src/tables.ts": tables}


def _read(path: Path) -> str | None:
    if not path.exists():
        return None
    data = path.read_bytes()
    return (gzip.decompress(data) if path.suffix == ".gz" else data).decode()


def _list_stale(binary: Path) -> dict[str, str]:
    """Compares texts, because versions of zlib compress the same text to different bytes."""
    return {path: text for path, text in _list_files(binary).items() if _read(ROOT / path) != text}


def generate(binary: Path) -> None:
    for path, text in _list_stale(binary).items():
        data = text.encode()
        (ROOT / path).write_bytes(gzip.compress(data, mtime=0) if path.endswith(".gz") else data)


def check_generated(binary: Path) -> None:
    stale = list(_list_stale(binary))
    remedy = "run `python3 -m clients.kit generate`; a new schema version needs a Django migration"
    expect(f"outdated files ({remedy})", stale, [])
