"""The Django app's migrations, on a new database, an old one, and one that another role owns."""

import gzip
import os
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path
from typing import Any
from unittest import TestCase, skipUnless
from urllib.parse import urlsplit

POSTRIDER = os.environ["POSTRIDER"]
RELEASES = Path(__file__).resolve().parents[3] / "harness/releases"
# The releases whose app ended with each of these migrations.
ENDED_WITH = {"0001_initial": "4f29d04", "0002_upgrade": "7d17aac", "0003_upgrade": "bf56379"}


def run(*arguments: str, code: int = 0, **options: Any) -> str:
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=300, **options)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


class Site:
    """A database with two accounts, `owner` and `app`."""

    def __init__(self, server: str) -> None:
        self.server = urlsplit(server)
        self.is_mysql = self.server.scheme == "mysql"
        self.name = f"django_{uuid.uuid4().hex[:12]}"
        self.owner, self.app = f"{self.name}_owner", f"{self.name}_app"
        self.ask(f"CREATE DATABASE {self.name}", self.server.path[1:])
        on = f"{self.name}.*" if self.is_mysql else f"DATABASE {self.name}"
        self.ask(f"CREATE USER {self.owner}; CREATE USER {self.app}")
        self.ask(f"GRANT ALL ON {on} TO {self.owner}")
        if self.is_mysql:
            self.ask(f"GRANT ALL ON {on} TO {self.app}")
        else:
            self.ask(f"GRANT ALL ON SCHEMA public TO {self.owner}, {self.app}")

    def ask(self, sql: str, database: str | None = None) -> str:
        url, database = self.server, self.name if database is None else database
        if self.is_mysql:
            login = [f"-h{url.hostname}", f"-P{url.port}", f"-u{url.username}", database]
            return run("mariadb", "--no-defaults", "-BN", *filter(None, login), "-e", sql)
        return run("psql", "-XAtq", url._replace(path=database).geturl(), "-c", sql)

    def migrate(self, user: str, *words: str, code: int = 0) -> str:
        engine = "mysql" if self.is_mysql else "postgresql"
        database = {"ENGINE": f"django.db.backends.{engine}", "NAME": self.name, "USER": user}
        database.update(HOST=self.server.hostname, PORT=self.server.port)
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "settings.py").write_text(
                "import pymysql; pymysql.install_as_MySQLdb()\n"
                f"INSTALLED_APPS = ['postrider.django']\nDATABASES = {{'default': {database}}}"
            )
            command = [sys.executable, "-m", "django", "migrate", *words, "--settings=settings"]
            source = {"PYTHONPATH": str(Path(__file__).resolve().parents[1] / "src")}
            return run(*command, code=code, cwd=folder, env=os.environ | source)

    def forget_migrations(self) -> None:
        self.ask("DROP TABLE django_migrations")

    def restore(self, release: str) -> None:
        """Gives a PostgreSQL database the stores of a release, which `owner` then owns."""
        dumps = (RELEASES / release / f"stores/postgres-{at}.psql.gz" for at in ("schema", "rows"))
        schema, rows = (gzip.decompress(dump.read_bytes()).decode() for dump in dumps)
        script = f"SET ROLE {self.owner};\n{schema}RESET ROLE;\n"
        script += f"SET session_replication_role = replica;\n{rows}"
        url = self.server._replace(path=self.name).geturl()
        run("psql", "-XAtq", "-vON_ERROR_STOP=1", url, input=script)

    def record_migrations(self, names: list[str]) -> None:
        self.ask(
            f"SET ROLE {self.owner}; CREATE TABLE django_migrations"
            " (id serial PRIMARY KEY, app text, name text, applied timestamptz DEFAULT now());"
            f"INSERT INTO django_migrations (app, name) SELECT 'postrider', unnest(ARRAY{names})"
        )

    def init(self) -> str:
        address = f"{self.owner}@{self.server.hostname}:{self.server.port}"
        url = self.server._replace(netloc=address, path=self.name).geturl()
        with tempfile.TemporaryDirectory() as folder:
            kind = "mysql" if self.is_mysql else "postgres-feed"
            Path(folder, "postrider.toml").write_text(f"[source]\nkind = '{kind}'\nurl = '{url}'")
            return run(POSTRIDER, "init", cwd=folder)


class DjangoOnPostgres(TestCase):
    variable = "DATABASE_URL"

    def test_a_new_database_gets_the_current_schema(self) -> None:
        site = Site(os.environ[self.variable])
        self.assertNotIn("postrider init", site.migrate(site.owner))
        self.assertNotRegex(site.init(), "upgraded|outdated")

    def test_another_owners_schema_is_left_alone_and_stops_no_deployment(self) -> None:
        site = Site(os.environ[self.variable])
        if not site.is_mysql:
            self.assertIn("run `postrider init` as that role", site.migrate(site.app, code=1))
            site.forget_migrations()
        site.migrate(site.owner)
        site.forget_migrations()
        self.assertNotIn("postrider init", site.migrate(site.app))


class DjangoOnOldPostgres(TestCase):
    version = "SELECT max(version) FROM postrider.migration WHERE part = 'outbox'"

    def test_each_prefix_of_the_replaced_migrations_migrates(self) -> None:
        for count, (name, release) in enumerate(ENDED_WITH.items(), 1):
            with self.subTest(name):
                site = Site(os.environ["DATABASE_URL"])
                site.restore(release)
                site.record_migrations(list(ENDED_WITH)[:count])
                said = site.migrate(site.owner)
                is_previous = release == "bf56379"
                self.assertEqual("postrider init" in said, not is_previous, said)
                self.assertEqual(site.ask(self.version) == "24\n", is_previous)
                self.assertIn("No migrations to apply", site.migrate(site.owner))

    def test_another_owners_schema_is_not_upgraded(self) -> None:
        site = Site(os.environ["DATABASE_URL"])
        site.restore("bf56379")
        self.assertIn(f"`postrider init` as {site.owner}", site.migrate(site.app))
        self.assertEqual(site.ask(self.version), "23\n")


@skipUnless(os.getenv("POSTRIDER_TEST_MARIADB"), "it needs a server")
class DjangoOnMariaDb(DjangoOnPostgres):
    variable = "POSTRIDER_TEST_MARIADB"
