"""Real databases, and the real relay on them."""

import json
import os
import re
import secrets
import shutil
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import unquote, urlsplit

from .language import Json
from .processes import Child, find_free_port, run, start

FEED_TOKEN = secrets.token_hex(32)
SQLSERVER = "POSTRIDER_TEST_SQLSERVER"
# The servers that the kit does not start. `cargo xtask` starts those of MySQL and MariaDB.
VARIABLES = {
    "sqlserver": SQLSERVER,
    "mysql": "POSTRIDER_TEST_MYSQL_9",
    "mariadb": "POSTRIDER_TEST_MARIADB",
}


@dataclass
class Store:
    """An outbox: `source` is for the relay, `db` and `names` are for the test program."""

    folder: Path
    source: Json
    db: Json = field(default_factory=dict)
    names: Json = field(default_factory=dict)

    def configure(self, *sinks: Json, feed_port: int = 0) -> None:
        tables = [("[source]", self.source | self.names), ("[admin]", {"listen": "off"})]
        tables += [
            ("[[sink]]", one) for one in sinks or [{"kind": "jsonl", "path": "events.jsonl"}]
        ]
        if feed_port:
            tables.append(("[serve]", {"listen": f"127.0.0.1:{feed_port}"}))
            tables.append(("[[serve.reader]]", {"name": "kit", "token": FEED_TOKEN}))
        lines = []
        for head, table in tables:
            lines += [head, *(f"{key} = {json.dumps(value)}" for key, value in table.items())]
        (self.folder / "postrider.toml").write_text("\n".join(lines))

    def init(self) -> Store:
        self.configure()
        run(["postrider", "init"], cwd=self.folder)
        return self

    def start_relay(self, *sinks: Json, feed_port: int = 0) -> AbstractContextManager[Child]:
        self.configure(*sinks, feed_port=feed_port)
        return start(["postrider", "run"], cwd=self.folder)

    def deliver(self, *last_ids: str) -> list[Json]:
        """Returns all that the relay delivers.

        An SQL outbox has one partition, so the relay has read every event before the last one. It
        delivers what it has read before it stops.
        """
        file = self.folder / "events.jsonl"
        file.touch()
        with self.start_relay() as relay:
            relay.wait_until(
                "the last events", lambda: all(id.encode() in file.read_bytes() for id in last_ids)
            )
        return [json.loads(line) for line in file.read_bytes().splitlines()]

    def query(self, sql: str) -> str:
        return run(["psql", "-XAtq", self.db["url"], "-c", sql]).strip()

    def execute(self, sql: str) -> None:
        """Runs a statement on any database but SQL Server. PostgreSQL's names get their schema."""
        if self.db["kind"] == "postgres":
            self.query(sql.replace("postrider_", "postrider."))
        elif self.db["kind"] == "mysql":
            run_mysql(self.db, f"USE {self.db['name']}; {sql}")
        else:
            with closing(sqlite3.connect(self.db["path"], timeout=60)) as db:
                db.executescript(sql)

    def list_numbers(self, sql: str) -> list[int]:
        """Like `execute`, for a query with one column."""
        if self.db["kind"] == "sqlite":
            with closing(sqlite3.connect(self.db["path"], timeout=60)) as db:
                return [number for [number] in db.execute(sql)]
        if self.db["kind"] == "mysql":
            return list(map(int, run_mysql(self.db, f"USE {self.db['name']}; {sql}").split()))
        return list(map(int, self.query(sql.replace("postrider_", "postrider.")).split()))

    def append(self, events: list[Json]) -> list[str]:
        """Appends on PostgreSQL without a package, and returns the ids."""
        file = self.folder / "append.sql"
        file.write_text(f"SELECT postrider.outbox_append_many($json${json.dumps(events)}$json$)")
        return run(["psql", "-XAtq", self.db["url"], "-f", file]).strip().split(",")


def describe_postgres(port: int, name: str) -> Json:
    url = f"postgres://postgres:kit@127.0.0.1:{port}/{name}"
    login = {"user": "postgres", "password": "kit", "name": name}
    return {"kind": "postgres", "url": url, "host": "127.0.0.1", "port": port, **login}


def describe_sqlserver(url: str) -> Json:
    pairs = re.findall(r"([^=;]+)=\s*(?:'((?:[^']|'')*)'|([^;]*))", url)
    parts = {key.strip().lower(): bare or quoted.replace("''", "'") for key, quoted, bare in pairs}

    def find(*keys: str) -> str:
        return next((parts[key] for key in keys if key in parts), "")

    host, _, port = find("server", "data source").removeprefix("tcp:").partition(",")
    return {
        "kind": "sqlserver",
        "url": url,
        "host": host,
        "port": int(port or 1433),
        "user": find("user id", "uid", "user"),
        "password": find("password", "pwd"),
        "name": find("database", "initial catalog"),
    }


def describe_mysql(server: str, name: str) -> Json:
    url = urlsplit(os.environ[VARIABLES[server]])._replace(path=name)
    db: Json = {"kind": "mysql", "server": server, "url": url.geturl(), "name": name}
    db.update(host=url.hostname, port=url.port or 3306)
    db.update(user=unquote(url.username or ""), password=unquote(url.password or ""))
    return db | {"dsn": "{user}:{password}@tcp({host}:{port})/{name}".format(**db)}


def run_mysql(db: Json, sql: str) -> str:
    login = [f"--{part}={db[part]}" for part in ("host", "port", "user", "password")]
    return run(["mariadb", "--no-defaults", "-N", "--protocol=tcp", *login, "--execute", sql])


@dataclass
class Servers:
    folder: Path
    port: int
    cleanup: ExitStack

    def make_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.folder))

    def create(self, kind: str, names: Json | None = None) -> Store:
        """Returns an empty database, whose name allows a reset."""
        folder = self.make_folder()
        name = f"test_{secrets.token_hex(6)}"
        if kind == "sqlite":
            path = str(folder / "test.db")
            source = {"kind": kind, "url": path, "partitions": 1}
            return Store(folder, source, {"kind": kind, "path": path})
        if kind == "sqlserver":
            source = {"kind": kind, "url": f"env:{SQLSERVER}", "partitions": 1}
            db = describe_sqlserver(os.environ[SQLSERVER])
            return Store(folder, source, db, {"schema": name})
        if kind in ("mysql", "mariadb"):
            db = describe_mysql(kind, name)
            run_mysql(db, f"CREATE DATABASE {name}")
            self.cleanup.callback(run_mysql, db, f"DROP DATABASE {name}")
            return Store(folder, {"kind": "mysql", "url": db["url"], "partitions": 1}, db)
        Store(folder, {}, describe_postgres(self.port, "postgres")).query(f"CREATE DATABASE {name}")
        db = describe_postgres(self.port, name)
        source = {"kind": "postgres-feed", "url": db["url"], "partitions": 1}
        return Store(folder, source, db, names or {})


@contextmanager
def start_servers(binary: Path) -> Iterator[Servers]:
    """Starts PostgreSQL, and puts its programs and the relay on the search path."""
    programs = os.getenv("POSTRIDER_TEST_POSTGRES_15_BIN", "/usr/lib/postgresql/15/bin")
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryDirectory() as data:
        os.environ["POSTRIDER"] = f"{scratch}/postrider"
        Path(scratch, "postrider").symlink_to(binary.resolve(strict=True))
        os.environ["PATH"] = f"{scratch}:{programs}:{os.environ['PATH']}"
        options: Json = {"cwd": data}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            options["user"] = "nobody"
            shutil.chown(data, "nobody")
        run(["initdb", "-N", "-Atrust", "-Upostgres", "-EUTF8", "--no-locale", data], **options)
        port = find_free_port()
        address = ["-h", "127.0.0.1", "-p", str(port)]
        with start(["postgres", "-D", data, "-k", data, "-F", "-N500", *address], **options) as pg:
            pg.wait_until("PostgreSQL", lambda: not subprocess.call(["pg_isready", "-q", *address]))
            with ExitStack() as cleanup:
                yield Servers(Path(scratch), port, cleanup)
