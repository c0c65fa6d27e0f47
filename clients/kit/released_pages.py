"""Runs the programs of the last releases' manuals against today's package."""

import re
import time
from contextlib import ExitStack
from pathlib import Path

from . import brokers
from .consumers import PAGES, PROGRAMS, VARIABLES, _describe_consumer
from .failing_commits import fail_commits
from .language import Language
from .pages import BLOCK, check_page
from .processes import ROOT, WAIT_SECONDS, Child, Failure, find_free_port, run, start
from .report import Report, expect
from .stores import Servers

# As many as `cargo xtask test --only upgrade` starts from.
RELEASES = 2
# These blocks name the package's version, so they are the ones that a user changes.
INSTALLATION = ("file=install.sh", "file=dependency.xml")
# The consumers of 0.1.2 give an event up after five attempts.
FAILURES = 2


def _list_commits() -> list[str]:
    marks = [file.read_text().split() for file in ROOT.glob("releases/*/release.txt")]
    return [commit for commit, _ in sorted(marks, key=lambda mark: int(mark[1]))[-RELEASES:]]


def _read_file(commit: str, path: str) -> str:
    """Returns an empty text if the release lacks the file."""
    is_there = run(["git", "ls-tree", commit, path], cwd=ROOT)
    return is_there and run(["git", "show", f"{commit}:{path}"], cwd=ROOT)


def _update_installation(page: str, today: str) -> str:
    blocks = {one[2]: one[0] for one in BLOCK.finditer(today) if one[2] in INSTALLATION}
    return BLOCK.sub(lambda one: blocks.get(one[2], one[0]), page)


def _build_consumers(commit: str, language: Language, program: str, folder: Path) -> None:
    tag, name, read_variable = PROGRAMS[language.name]
    lines = []
    for line in program.splitlines():
        lines.append(line)
        if transport := line.partition(" block: ")[2]:
            blocks = BLOCK.findall(_read_file(commit, f"docs/{PAGES[transport]}"))
            [code] = [code for one, mark, code in blocks if (one, mark) == (tag, "consumer")]
            for text, variable in VARIABLES.items():
                code = code.replace(f'"{text}"', read_variable.format(variable))
            lines += [line[: -len(line.lstrip())] + one for one in code.splitlines()]
    (folder / name).write_text("\n".join(lines))
    run(**language.describe("consumers", folder))


def _has_ended(consumer: Child) -> bool:
    """Java's consumer of 0.1.1 leaves its client of Service Bus open, which keeps the JVM alive."""
    has_exited = consumer.process.poll() is not None
    return has_exited or 'Exception in thread "main"' in consumer.read_log()


def _check_consumer(language: Language, servers: Servers, folder: Path, transport: str) -> None:
    """An event that was acknowledged in spite of its failed commit would be missing."""
    store, port = servers.create("postgres").init(), find_free_port()
    store.query("CREATE TABLE shipments (number serial, details text)")
    # The payloads are 1 and 2.
    event = {"key": "k", "topic": "orders", "type": "T"}
    store.append([event | {"base64": text} for text in ("MQ==", "Mg==")])

    def list_shipments() -> list[int]:
        return store.list_numbers("SELECT details FROM shipments ORDER BY number")

    with ExitStack() as stack:
        sinks = []
        if transport != "feed":
            # Only `prepare` creates the group that the consumer for Redis needs.
            action = "prepare" if transport == "redis" else "create"
            broker = brokers.start_broker(transport, 1, servers.make_folder(), action)
            sinks = stack.enter_context(broker)
        count_commits = stack.enter_context(fail_commits(store, "shipments", FAILURES))
        stack.enter_context(store.start_relay(*sinks, feed_port=port))
        command = _describe_consumer(language, folder, sinks[0] if sinks else {}, port, store)
        deadline = time.monotonic() + WAIT_SECONDS
        # Like a supervisor, this restarts a consumer that a failure has ended.
        for _ in range(FAILURES + 1):
            with start(**command) as consumer:
                while 2 not in list_shipments() and not _has_ended(consumer):
                    if time.monotonic() > deadline:
                        raise Failure(f"the consumer hangs\n{consumer.read_log()[-3000:]}")
                    time.sleep(0.2)
                log = consumer.read_log()[-3000:]
            if 2 in list_shipments():
                break
        expect(f"{log}\nshipments", list_shipments(), [1, 2])
        expect("commits", count_commits(), FAILURES + 2)


def check_released_pages(report: Report, language: Language, servers: Servers) -> None:
    path = f"docs/languages/{language.name}.md"
    for commit in _list_commits():
        prefix = f"{language.name}/release {commit[:7]}"
        if not (page := _read_file(commit, path)):
            continue
        if report.wants(name := f"{prefix}/page"):
            with report.case(name):
                page = _update_installation(page, (ROOT / path).read_text())
                check_page(report, language, servers, page=page)
        if not language.consumers:
            continue
        program = _read_file(commit, f"clients/consumers/{PROGRAMS[language.name][1]}")
        shown = re.findall(r" block: (?!handle)(\w+)", program)
        names = {f"{prefix}/{one} consumer": one for one in shown}
        if not (wanted := list(filter(report.wants, names))):
            continue
        with report.guard(prefix):
            _build_consumers(commit, language, program, folder := servers.make_folder())
            for name in wanted:
                if names[name] != "feed" and (reason := brokers.explain_absence(names[name])):
                    report.skip(name, reason)
                    continue
                with report.case(name):
                    _check_consumer(language, servers, folder, names[name])
