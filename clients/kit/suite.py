"""Chooses and runs the tests of one language."""

import os
from dataclasses import dataclass
from pathlib import Path

from .cases import Case, complete
from .consumers import check_consumers
from .csharp import check_entities, check_nuget_packages
from .csharp_azure import check_azure_page
from .decoders import Recording, check_decoders
from .feed_reader import check_feed_reader
from .handlers import check_handlers
from .language import NUGET, Driver, Language, Program
from .microsoft import check_cosmos, check_tsql
from .pages import check_page, check_readme
from .processes import run
from .released_pages import check_released_pages
from .report import Report, expect
from .short_way import check_short_way
from .stores import VARIABLES, Servers
from .transactions import (
    Session,
    check_cases,
    check_committed_on_mysql,
    check_older_schema,
    check_round_trips,
)
from .webhooks import check_webhooks

ONLY_IN_FULL = "it runs with --full"


@dataclass
class Suite:
    report: Report
    servers: Servers
    cases: list[Case]
    emulator: Path
    is_full: bool
    recording: Recording

    def run(self, language: Language) -> None:
        report = self.report
        language.run_if_declared("build")
        if "test" in language.commands and report.wants(name := f"{language.name}/unit"):
            with report.guard(name):
                self._run_own_tests(name, language)
        for driver in language.never_run:
            report.skip(f"{language.name}/{driver}", "it cannot be installed")
        if language.package_of and report.wants(name := f"{language.name}/page"):
            with report.case(name):
                check_page(report, language, self.servers)
        if not language.drivers:
            return
        with language.start_program() as program:
            self._run_program(language, program)
        if report.wants(name := f"{language.name}/readme"):
            with report.case(name):
                check_readme(language)
        if not self.is_full:
            report.skip(f"{language.name}/page", ONLY_IN_FULL)
        elif report.wants(name := f"{language.name}/page"):
            with report.case(name):
                check_page(report, language, self.servers)
        if self.is_full:
            check_released_pages(report, language, self.servers)
        else:
            report.skip(f"{language.name}/releases", ONLY_IN_FULL)
        if not language.consumers:
            return
        if self.is_full:
            check_consumers(report, language, self.servers)
        else:
            report.skip(f"{language.name}/consumers", ONLY_IN_FULL, len(language.consumers))

    def _run_own_tests(self, name: str, language: Language) -> None:
        url = self.servers.create("postgres").init().db["url"]
        output = run(**language.describe("test", DATABASE_URL=url))
        self.report.add_counts(name, output)

    def _run_program(self, language: Language, program: Program) -> None:
        report = self.report
        covered = {"mariadb"}
        for driver in language.drivers:
            for kind in driver.databases + ["mariadb"] * ("mysql" in driver.databases):
                # The long run of careless handlers takes a language's first driver for a database.
                # On PostgreSQL, it also takes the first driver that offers each further habit.
                traits = {kind, *driver.offers} if kind == "postgres" else {kind}
                size = 2000 if self.is_full and traits - covered else 16
                covered |= traits
                with report.guard(name := f"{language.name}/{driver.name}/{kind}"):
                    self._run_driver(name, program, driver, kind, size)
        if report.wants(name := f"{language.name}/webhook"):
            with report.guard(name):
                store = self.servers.create("postgres").init()
                check_webhooks(report, name, Session(program, language.drivers[0].name, store))
        if report.wants(name := f"{language.name}/decodes"):
            with report.guard(name):
                check_decoders(report, name, program, self.recording)
        has_tsql = any("sqlserver" in driver.databases for driver in language.drivers)
        if has_tsql and report.wants(name := f"{language.name}/tsql"):
            with report.case(name):
                check_tsql(program, self.servers.make_folder())
        if language.cosmos and report.wants(name := f"{language.name}/cosmos"):
            with report.guard(name):
                check_cosmos(report, name, program, self.servers.make_folder(), self.emulator)
        if language.name == "csharp":
            if report.wants("csharp/entities"):
                check_entities(report, language, program, self.servers.make_folder(), self.emulator)
            if report.wants(name := "csharp/azure"):
                with report.guard(name):
                    check_azure_page(report, language, self.servers, self.emulator)
            check_nuget_packages(report, language, self.servers)
        if not self.is_full:
            report.skip(f"{language.name}/refuses 100,001 events", ONLY_IN_FULL)
        elif report.wants(name := f"{language.name}/refuses 100,001 events"):
            with report.case(name):
                store = self.servers.create("postgres").init()
                session = Session(program, language.drivers[0].name, store)
                step = {"do": "appendAll", "events": [complete({"base64": ""}, "t")] * 100_001}
                answer = program.ask(**session.build_request(steps=[step]))
                expect(f"error in {answer!r:.500}", answer.get("error"), "append.invalid")

    def _run_driver(
        self, prefix: str, program: Program, driver: Driver, kind: str, size: int
    ) -> None:
        report = self.report
        dialect = "mysql" if kind == "mariadb" else kind
        cases = [case for case in self.cases if dialect in case.databases]
        # A payload of 16 MiB takes seconds, so only a language's main drivers send one.
        # MariaDB's default max_allowed_packet has no room for it.
        sends_large = driver.quick and kind != "mariadb"
        cases = [case for case in cases if sends_large or not case.large]
        # MySQL's procedures are slow, so a quick run has only the drivers that are made for it.
        is_quick = driver.quick and (dialect != "mysql" or driver.databases == [kind])
        if not (self.is_full or is_quick or driver.quick_on == kind):
            # The same cases run on other pairs of driver and database, so none is skipped.
            return
        if driver.needs_nuget and not os.getenv(NUGET):
            report.skip(prefix, f"{NUGET} is not set", len(cases))
            return
        if kind in VARIABLES and not os.getenv(VARIABLES[kind]):
            report.skip(prefix, f"{VARIABLES[kind]} names no server", len(cases))
            return
        groups: dict[str, list[Case]] = {}
        for case in cases:
            name = f"{prefix}/{case.name}"
            if not driver.has(case.needs, dialect):
                report.skip(name, "it does not apply to this driver")
            elif case.large and not self.is_full:
                report.skip(name, ONLY_IN_FULL)
            elif report.wants(name):
                groups.setdefault(str(case.names or ""), []).append(case)
        stores = {
            key: self.servers.create(kind, its[0].names).init() for key, its in groups.items()
        }
        for key, store in stores.items():
            check_cases(report, prefix, Session(program, driver.name, store), groups[key])
        if kind == "sqlite" and report.wants(name := f"{prefix}/an older schema refuses a time"):
            with report.case(name):
                check_older_schema(Session(program, driver.name, self.servers.create(kind)))
        if dialect == "mysql" and report.wants(name := f"{prefix}/committed lists moved events"):
            with report.case(name):
                store = self.servers.create(kind).init()
                check_committed_on_mysql(Session(program, driver.name, store))
        if kind != "sqlserver" and report.wants(
            name := f"{prefix}/reads a feed with only an inbox"
        ):
            with report.case(name):
                check_feed_reader(Session(program, driver.name, self.servers.create(kind)))
        if kind != "sqlserver":
            check_handlers(report, prefix, program, driver, lambda: self.servers.create(kind), size)
        if kind == "postgres":
            check_short_way(
                report,
                prefix,
                driver,
                lambda: Session(program, driver.name, self.servers.create(kind)),
            )
        if kind == "postgres" and report.wants(name := f"{prefix}/1,000 events are one statement"):
            with report.case(name):
                store = stores.get("") or self.servers.create(kind).init()
                trips = 1 if driver.has("a status", dialect) else 2
                check_round_trips(Session(program, driver.name, store), trips)
