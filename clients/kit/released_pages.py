"""Runs the programs of the last releases' manuals against today's package."""

import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from . import brokers
from .consumers import BROKERS, PAGES, _describe_consumer, build_programs, list_programs
from .failing_commits import fail_commits
from .language import Language
from .pages import BLOCK, check_page, read_page
from .processes import ROOT, WAIT_SECONDS, Child, Failure, find_free_port, run, start
from .report import Report, expect
from .stores import Servers

# As many as `cargo xtask test --only upgrade` starts from.
RELEASES = 2
# These blocks name the package's version, so they are the ones that a user changes.
INSTALLATION = ("file=install.sh", "file=dependency.xml")
# The consumers of 0.1.2 give an event up after five attempts.
FAILURES = 2
# Up to 0.1.2, the consumers for brokers were blocks of these pages instead of samples.
_OLD_NAMES = {name: f"sinks/{name}" for name in brokers.NAMES}
_OLD_NAMES |= {"sqs": "sinks/aws", "feed": "receive", "handle": "sinks/consumers"}
OLD_PAGES = {block: f"docs/{name}.md" for block, name in _OLD_NAMES.items()}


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
    for commit in _list_commits():
        prefix = f"{language.name}/release {commit[:7]}"
        read = partial(_read_file, commit)
        if not (page := read_page(language, read)):
            continue
        if report.wants(name := f"{prefix}/page"):
            with report.case(name):
                page = _update_installation(page, read_page(language))
                check_page(report, language, servers, page=page)
        if not language.consumers:
            continue
        pages = PAGES if read("samples/consumers/README.md") else OLD_PAGES
        programs = list_programs(language, read, pages)
        shown = [one for program in programs for one in program.transports if one not in BROKERS]
        names = {f"{prefix}/{one} consumer": one for one in shown}
        if not (wanted := list(filter(report.wants, names))):
            continue
        with report.guard(prefix):
            folders = build_programs(language, servers, programs, {names[one] for one in wanted})
            for name in wanted:
                if names[name] != "feed" and (reason := brokers.explain_absence(names[name])):
                    report.skip(name, reason)
                    continue
                with report.case(name):
                    _check_consumer(language, servers, folders[names[name]], names[name])
