"""`postrider init --sql` in real migration tools: a later step fails, and the retry succeeds."""

import gzip
import os
import subprocess
import tempfile
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from projects import Project, build_alembic, build_django, build_drizzle, build_flyway
from test_next import check_all

POSTRIDER = os.environ["POSTRIDER"]
SERVER = urlsplit(os.environ["DATABASE_URL"])
VERSION_19 = Path(__file__).resolve().parents[2] / "harness/releases/1516d68/stores"

# Both need the tool's own search path. The second fails until the table `ready` exists.
BEFORE = "CREATE TABLE mine (id uuid)"
AFTER = "INSERT INTO mine SELECT postrider.append_json(n, 'orders', 'Migrated', '[]') FROM ready"


def run(*arguments: str | Path) -> str:
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, f"{arguments}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout


def query(sql: str, *flags: str | Path) -> str:
    return run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql, *flags).strip()


class Schema(NamedTuple):
    # Changes if a tool has replaced anything in a function.
    objects: str
    defaults_and_triggers: str


def describe_schema() -> Schema:
    def digest(rows: str) -> str:
        return query(
            f"""SELECT md5(string_agg(text, '' ORDER BY text)) FROM ({rows}) AS o (home, text)
            WHERE home = to_regnamespace('postrider')"""
        )

    objects = """SELECT pronamespace, concat(pg_get_functiondef(oid), proacl) FROM pg_proc
        UNION ALL SELECT relnamespace, relname::text FROM pg_class"""
    others = """SELECT relnamespace, concat(relname, pg_get_expr(adbin, adrelid))
            FROM pg_attrdef JOIN pg_class ON pg_class.oid = adrelid
        UNION ALL SELECT relnamespace, concat(relname, tgname)
            FROM pg_trigger JOIN pg_class ON pg_class.oid = tgrelid WHERE NOT tgisinternal"""
    return Schema(digest(objects), digest(others))


def enter_copy(template: str) -> str:
    """Copies a database and creates a folder, and makes them the current ones."""
    name = f"tool_{uuid.uuid4().hex}"
    query(f"CREATE DATABASE {name} TEMPLATE {template}", "-d", SERVER.geturl())
    os.environ["PGDATABASE"] = name
    os.chdir(tempfile.mkdtemp(dir="."))
    return name


def create_template(version: int) -> str:
    """Its copies can be compared, although some functions hold the OIDs of tables."""
    name = enter_copy("template0")
    if version:
        dumps = (VERSION_19 / f"postgres-{part}.psql.gz" for part in ("schema", "rows"))
        Path("dump.psql").write_bytes(b"".join(gzip.decompress(at.read_bytes()) for at in dumps))
        query("SET session_replication_role = replica", "--file=dump.psql")
    return name


def configure(outbox: str = "outbox") -> str:
    url = SERVER._replace(path=os.environ["PGDATABASE"]).geturl()
    text = f"[source]\nkind = 'postgres-feed'\nurl = '{url}'\noutbox = '{outbox}'\n"
    Path("relay.toml").write_text(text)
    return "--config=relay.toml"


def print_script(version: int) -> str:
    if not version:
        return run(POSTRIDER, "init", "--sql")
    command = (POSTRIDER, "init", "--sql", f"--from-version={version}")
    return run(*command) + run(*command, configure("logged")) + run(*command, configure("changes"))


def check_tool(build: Callable[[str, str, str], Project], version: int, expected: Schema) -> None:
    project = build(BEFORE, print_script(version), AFTER)
    for name, text in project.files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    before = describe_schema()

    failed = subprocess.run(project.command.split(), capture_output=True, text=True, timeout=300)
    assert 'relation "ready" does not exist' in failed.stderr, failed.stderr[-2000:]
    assert query("SELECT to_regclass('mine')") == "", "the script committed an earlier step"
    assert describe_schema() == before, "the script committed itself"

    query("CREATE TABLE ready AS SELECT 42 AS n")
    run(*project.command.split())
    assert describe_schema().objects == expected.objects, "the tool changed the script"
    query("SELECT postrider.tick()")
    n = query("SELECT max(partitions) FROM postrider.generation WHERE outbox = 'outbox'")
    feed = f"postrider.read_feed('outbox', postrider.partition_of('42', {n}), NULL, 1000, {n})"
    assert query(f"SELECT key FROM {feed} JOIN mine USING (id)") == "42", (
        "the event is not in the feed"
    )
    run(POSTRIDER, "consumers", "list", configure())
    assert describe_schema() == expected, "the schema differs from that of postrider init"


def main() -> None:
    os.environ.update(PGHOST=str(SERVER.hostname), PGPORT=str(SERVER.port))
    os.environ.update(PGUSER=str(SERVER.username), PGPASSWORD=unquote(SERVER.password or ""))
    passed = 0
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for version in (19, 0):
            template = create_template(version)
            enter_copy(template)
            run(POSTRIDER, "init", configure())
            expected = describe_schema()
            for build in (build_alembic, build_django, build_drizzle, build_flyway):
                print(build.__name__, "from version", version, flush=True)
                enter_copy(template)
                check_tool(build, version, expected)
                passed += 1
    more, skipped = check_all()
    print(f"test result: ok. {passed + more} passed; 0 failed; {skipped} ignored")


if __name__ == "__main__":
    main()
