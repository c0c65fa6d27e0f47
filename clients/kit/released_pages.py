"""Runs the programs of the last release's manual against today's package."""

import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from . import brokers
from .consumers import BROKERS, _describe_consumer, build_programs, list_programs
from .failing_commits import fail_commits
from .language import Language
from .pages import BLOCK, check_page, read_page
from .processes import ROOT, WAIT_SECONDS, Failure, find_free_port, run, start
from .report import Report, expect
from .stores import Servers

# These blocks name the package's version, so they are the ones that a user changes.
INSTALLATION = ("file=install.sh", "file=dependency.xml")
# So many commits fail before one succeeds.
FAILURES = 2


def _read_file(commit: str, path: str) -> str:
    """Returns an empty text if the release lacks the file."""
    is_there = run(["git", "ls-tree", commit, path], cwd=ROOT)
    return is_there and run(["git", "show", f"{commit}:{path}"], cwd=ROOT)


def _update_installation(page: str, today: str) -> str:
    blocks = {one[2]: one[0] for one in BLOCK.finditer(today) if one[2] in INSTALLATION}
    return BLOCK.sub(lambda one: blocks.get(one[2], one[0]), page)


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
                while 2 not in list_shipments() and consumer.process.poll() is None:
                    if time.monotonic() > deadline:
                        raise Failure(f"the consumer hangs\n{consumer.read_log()[-3000:]}")
                    time.sleep(0.2)
                log = consumer.read_log()[-3000:]
            if 2 in list_shipments():
                break
        expect(f"{log}\nshipments", list_shipments(), [1, 2])
        expect("commits", count_commits(), FAILURES + 2)


def check_released_pages(report: Report, language: Language, servers: Servers) -> None:
    commit = (ROOT / "harness/releases/last.txt").read_text().strip()
    prefix = f"{language.name}/release {commit[:7]}"
    read = partial(_read_file, commit)
    if not (page := read_page(language, read)):
        return
    if report.wants(name := f"{prefix}/page"):
        with report.case(name):
            page = _update_installation(page, read_page(language))
            check_page(report, language, servers, page=page)
    if not language.consumers:
        return
    programs = list_programs(language, read)
    shown = [one for program in programs for one in program.transports if one not in BROKERS]
    names = {f"{prefix}/{one} consumer": one for one in shown}
    if not (wanted := list(filter(report.wants, names))):
        return
    with report.guard(prefix):
        folders = build_programs(language, servers, programs, {names[one] for one in wanted})
        for name in wanted:
            if names[name] != "feed" and (reason := brokers.explain_absence(names[name])):
                report.skip(name, reason)
                continue
            with report.case(name):
                _check_consumer(language, servers, folders[names[name]], names[name])
