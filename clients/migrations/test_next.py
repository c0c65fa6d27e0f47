"""Each tool on each database: migrate as the page says, then generate and apply the next migration.

Where a tool needs its filter, a run without the filter must propose to drop the outbox.
"""

import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

POSTRIDER = os.environ["POSTRIDER"]
CLIENTS = Path(__file__).resolve().parents[1]
SERVERS = {"postgres": "DATABASE_URL", "mysql": "POSTRIDER_TEST_MYSQL_9", "sqlite": ""}


def run(*arguments: str | Path) -> str:
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run(arguments, text=True, timeout=600, **options)  # type: ignore[call-overload]
    assert done.returncode == 0, f"{arguments}: {done.stdout[-3000:]}"
    return str(done.stdout)


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@dataclass
class Database:
    kind: str
    url: SplitResult

    @staticmethod
    def create(kind: str) -> Database:
        if kind == "sqlite":
            return Database(kind, urlsplit(f"file:{Path.cwd()}/shop.db"))
        server, name = urlsplit(os.environ[SERVERS[kind]]), f"tool_{uuid.uuid4().hex}"
        Database(kind, server).query(f"CREATE DATABASE {name}")
        return Database(kind, server._replace(path=f"/{name}"))

    def query(self, sql: str) -> list[str]:
        url = self.url
        if self.kind == "sqlite":
            with closing(sqlite3.connect(url.path)) as db:
                return [row[0] for row in db.execute(sql)]
        if self.kind == "postgres":
            return run("psql", "-XAtq", url.geturl(), "-c", sql).split()
        login = [f"-h{url.hostname}", f"-P{url.port}", f"-u{url.username}", url.path[1:]]
        return run("mariadb", "--no-defaults", "-BN", *login, "-e", sql).split()

    def list_tables(self) -> set[str]:
        home = "DATABASE()" if self.kind == "mysql" else "'postrider', 'public'"
        sql = f"SELECT table_name FROM information_schema.tables WHERE table_schema IN ({home})"
        return set(self.query("SELECT name FROM sqlite_master" if self.kind == "sqlite" else sql))

    def print_script(self, is_plain: bool = True) -> str:
        flags = ["--plain"] if is_plain and self.kind == "mysql" else []
        return run(POSTRIDER, "init", "--sql", "--database", self.kind, *flags)


# A tool's function migrates, and returns the step that adds the table `orders`.
Next = Callable[[], object]


def migrate_with_alembic(db: Database) -> Next:
    driver = {"postgres": "postgresql+psycopg", "mysql": "mysql+pymysql"}.get(db.kind)
    url = db.url._replace(scheme=driver).geturl() if driver else f"sqlite:///{db.url.path}"
    run("alembic", "init", "m")
    environment = f"""
import sqlalchemy as sa, postrider.migrations
from alembic import context
metadata = sa.MetaData()
sa.Table("orders", metadata, sa.Column("id", sa.Integer, primary_key=True))
filter = None if context.get_x_argument() else postrider.migrations.include_name
with sa.create_engine({url!r}).connect() as connection:
    context.configure(connection, target_metadata=metadata, include_name=filter,
                      include_schemas={db.kind == "postgres"})
    with context.begin_transaction():
        context.run_migrations()
"""
    revision = """
import pathlib, postrider.migrations
from alembic import op
revision, down_revision = "1", None
def upgrade():
    postrider.migrations.run_script(op.get_bind(), pathlib.Path("postrider.sql").read_text())
"""
    write(
        {"m/env.py": environment, "m/versions/1.py": revision, "postrider.sql": db.print_script()}
    )
    run("alembic", "upgrade", "head")
    proposal = run("sh", "-c", "! alembic -x unfiltered check")
    assert "remove_table" in proposal, "the filter is not needed"
    return lambda: (run("alembic", "revision", "--autogenerate"), run("alembic", "upgrade", "head"))


def migrate_with_django(db: Database) -> Next:
    url, engine = db.url, {"postgres": "postgresql", "sqlite": "sqlite3"}.get(db.kind, db.kind)
    settings = {"ENGINE": f"django.db.backends.{engine}", "HOST": url.hostname, "PORT": url.port}
    settings.update(NAME=url.path if db.kind == "sqlite" else url.path[1:], USER=url.username)
    apps = "import pymysql; pymysql.install_as_MySQLdb()\n"
    apps += "INSTALLED_APPS = ['postrider.django', 'shop']"
    model = "from django.db.models import Model\n"
    model += "class Order(Model):\n  class Meta: db_table = 'orders'"
    write({"settings.py": f"{apps}\nDATABASES = {{'default': {settings}}}", "shop/models.py": ""})

    def manage(*words: str) -> str:
        return run("python", "-m", "django", *words, "--settings", "settings")

    manage("migrate")
    write({"shop/models.py": model, "shop/migrations/__init__.py": ""})
    return lambda: (manage("makemigrations"), manage("migrate"))


def migrate_with_drizzle(db: Database) -> Next:
    core = {"postgres": "pg"}.get(db.kind, db.kind)
    dialect = {"postgres": "postgresql"}.get(db.kind, db.kind)
    config: dict[str, object] = {"dialect": dialect, "schema": "schema.ts"}
    config["dbCredentials"] = {"url": db.url.geturl()}
    write({"drizzle.config.json": json.dumps(config), "schema.ts": "export {};"})
    run("drizzle-kit", "generate", "--custom", "--name", "postrider")
    write({"drizzle/0000_postrider.sql": db.print_script()})
    run("drizzle-kit", "migrate")
    if db.kind == "mysql":
        run("drizzle-kit", "pull", "--out=seen", f"--dialect={dialect}", f"--url={db.url.geturl()}")
        assert "postrider_outbox" in Path("seen/schema.ts").read_text(), "the filter is not needed"
    schema = f"""import {{ {core}Table, text }} from "drizzle-orm/{core}-core";
export const orders = {core}Table("orders", {{ id: text() }});"""
    config["tablesFilter"] = ["!postrider_*"]
    write({"drizzle.config.json": json.dumps(config), "schema.ts": schema})
    # On SQLite, push fails at any view that its filter hides.
    steps = ["generate", "migrate"] + ["push --force"] * (db.kind != "sqlite")
    return lambda: [run("drizzle-kit", *step.split()) for step in steps]


def migrate_with_flyway(db: Database) -> Next:
    url = db.url
    scheme = {"postgres": "postgresql"}.get(db.kind, db.kind)
    address = url.path if db.kind == "sqlite" else f"//{url.hostname}:{url.port}{url.path}"
    program = """class Migrate { public static void main(String[] given) {
  org.flywaydb.core.Flyway.configure().dataSource(given[0], given[1], "")
      .locations("filesystem:sql").load().migrate(); } }"""
    write({"Migrate.java": program, "sql/V1__postrider.sql": db.print_script(is_plain=False)})

    def migrate() -> str:
        return run(
            "java",
            "-XX:TieredStopAtLevel=1",
            "Migrate.java",
            f"jdbc:{scheme}:{address}",
            url.username or "",
        )

    migrate()
    write({"sql/V2__orders.sql": "CREATE TABLE orders (id int);"})
    return migrate


def migrate_with_prisma(db: Database) -> Next:
    """Prisma 6 has an engine in WebAssembly, which needs no download. It works only on SQLite."""
    url = json.dumps(db.url.geturl())
    config = f"""import {{ PrismaLibSQL }} from "@prisma/adapter-libsql";
import {{ tableNames }} from "{CLIENTS}/typescript/src/tables.ts";
export default {{ engine: "js", adapter: async () => new PrismaLibSQL({{ url: {url} }}),
  experimental: {{ adapter: true, externalTables: true }},
  tables: {{ external: process.env.UNFILTERED ? [] : tableNames }} }};"""
    source = f'datasource db {{\n provider = "sqlite"\n url = {url}\n}}\n'
    write({"prisma.config.ts": config, "schema.prisma": source + "model orders {\n id Int @id\n}"})
    # With this adapter, `prisma db execute` runs only the first statement of a file.
    with closing(sqlite3.connect(db.url.path)) as connection:
        connection.executescript(db.print_script())
    push = ["prisma", "db", "push", "--accept-data-loss", "--skip-generate"]
    saved = Path(db.url.path).read_bytes()
    run("env", "UNFILTERED=1", *push)
    assert "postrider_outbox" not in db.list_tables(), "the filter is not needed"
    Path(db.url.path).write_bytes(saved)
    return lambda: run(*push)


def check_tool(migrate: Callable[[Database], Next], kind: str) -> None:
    os.symlink(os.environ["TOOLS"], "node_modules")
    db = Database.create(kind)
    take_next_step = migrate(db)
    before = db.list_tables()
    assert {"outbox", "postrider_outbox"} & before, before
    take_next_step()
    after = db.list_tables()
    assert "orders" in after - before and not before - after, before ^ after
    source = {"postgres": "postgres-feed"}.get(kind, kind)
    url = db.url.path if kind == "sqlite" else db.url.geturl()
    write({"postrider.toml": f"[source]\nkind = '{source}'\nurl = '{url}'"})
    run(POSTRIDER, "init")


def check_all(pattern: str = "") -> tuple[int, int]:
    """Returns how many pairs passed, and how many cannot run."""
    passed = skipped = 0
    os.environ["PYTHONPATH"] = str(CLIENTS / "python/src")
    tools = [
        migrate_with_alembic,
        migrate_with_django,
        migrate_with_drizzle,
        migrate_with_flyway,
        migrate_with_prisma,
    ]
    for migrate in tools:
        for kind, variable in SERVERS.items():
            lacks_engine = migrate is migrate_with_prisma and kind != "sqlite"
            if lacks_engine or (variable and not os.getenv(variable)):
                skipped += 1
            elif pattern in (name := f"{migrate.__name__} on {kind}"):
                print(name, flush=True)
                with tempfile.TemporaryDirectory() as folder:
                    os.chdir(folder)
                    check_tool(migrate, kind)
                    passed += 1
    return passed, skipped


if __name__ == "__main__":
    print(check_all(sys.argv[1]))
