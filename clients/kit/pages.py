"""Follows a language's page in an empty project, with the package from its built file."""

import os
import re
import shutil
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from .consumer_trouble import Table, check_trouble, run_aside
from .failing_commits import fail_commits
from .language import Json, Language
from .processes import ROOT, WAIT_SECONDS, Failure, find_free_port, is_listening, run, start
from .report import Report, expect
from .stores import FEED_TOKEN, Servers, Store
from .webhooks import KEY, Request, catch_requests

BLOCK = re.compile(r"^```(\w*) ?([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
README = ROOT / "README.md"
README_LANGUAGE = "python"
MAX_APPEND_LINES = 10
# A language's page continues in a sample of its own, or in its section of the shared receivers.
OWN_SAMPLES = {"fastapi": "fastapi", "nestjs": "nestjs", "rust": "axum"}
SECTIONS = {"csharp": "C#", "go": "Go", "java": "Java", "python": "Django", "typescript": "Node.js"}


def read_file(path: str) -> str:
    return (ROOT / path).read_text() if (ROOT / path).exists() else ""


def read_page(language: Language, read: Callable[[str], str] = read_file) -> str:
    """Returns the page with its sample. `read` returns an empty text for a missing file."""
    parts = [read(f"docs/languages/{language.name}.md")]
    if sample := OWN_SAMPLES.get(language.name):
        parts.append(read(f"samples/{sample}/README.md"))
    else:
        receivers = read("samples/webhook-receivers/README.md")
        for heading in ("Run the relay", SECTIONS[language.name]):
            parts.append(receivers.partition(f"\n## {heading}\n")[2].partition("\n## ")[0])
    return "\n".join(filter(None, parts))


def _list_lines(code: str) -> list[str]:
    return [line.strip() for line in code.splitlines() if line.strip()]


def check_readme(language: Language) -> None:
    """The README links to the page, and shows only lines of its short first example."""
    tag, _, code = BLOCK.findall(read_page(language).partition("\n## Append")[2])[0]
    example = _list_lines(code)
    if len(example) > MAX_APPEND_LINES:
        raise Failure(f"the example has {len(example)} lines; the limit is {MAX_APPEND_LINES}")
    readme = README.read_text()
    if f"](docs/languages/{language.name}.md)" not in readme:
        raise Failure(f"README.md has no link to the page of {language.name}")
    blocks = BLOCK.findall(readme)
    shown = [line for one, _, code in blocks if one == tag for line in _list_lines(code)]
    if not shown and language.name == README_LANGUAGE:
        raise Failure(f"README.md has no block of {tag}")
    expect("lines of README.md that the page lacks", [s for s in shown if s not in example], [])


def check_readme_sql(servers: Servers) -> None:
    store = servers.create("postgres").init()
    [sql] = [code for tag, _, code in BLOCK.findall(README.read_text()) if tag == "sql"]
    id = store.query(f"CREATE TABLE orders (id int, total int); {sql}")
    expect("payloads", [line["data"] for line in store.deliver(id)], [{"order": 42}])


def _write_blocks(report: Report, language: Language, project: Path, page: str) -> None:
    for tag, mark, code in BLOCK.findall(page):
        if mark == "norun":
            report.skip(f"{language.name}/page/{code.splitlines()[0]}", "it cannot be installed")
            continue
        if not mark.startswith("file="):
            raise Failure(f"a block of {tag} has neither file=NAME nor norun:\n{code}")
        file = project / mark.removeprefix("file=")
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as opened:
            opened.write(code)


def _post(port: int, request: Request) -> int:
    headers = {k: v for k, v in request.headers.items() if k not in ("host", "content-length")}
    with closing(HTTPConnection("127.0.0.1", port, WAIT_SECONDS)) as connection:
        connection.request("POST", "/events", request.body, headers)
        return connection.getresponse().status


def _describe_database(store: Store) -> dict[str, str]:
    parts = {f"PG{part.upper()}": store.db[part] for part in ("host", "port", "user", "password")}
    parts.update(DATABASE_URL=store.db["url"], PGDATABASE=store.db["name"])
    return {name: str(value) for name, value in parts.items()}


def _start_trouble(
    report: Report, language: Language, servers: Servers, store: Store, project: Path, env: Json
) -> None:
    """Tests the page's receiver and its reader, with a copy of the table that they write."""
    [name] = re.findall(r"FROM (\w+)", language.handled)
    script = run(["pg_dump", "--schema-only", "--table", name, store.db["url"]])
    # Each page's handler reads one of these fields.
    table = Table(store.db["name"], name, script, '{{"order":{0},"id":{0}}}')

    def describe(command: str, port: int, own: Store) -> Json:
        changes = _describe_database(own) | {"PORT": str(port), "FEED_TOKEN": FEED_TOKEN}
        changes["FEED_URL"] = f"http://127.0.0.1:{port}/feed"
        return language.describe(command, project, **env | changes)

    for command in ("receiver", "reader"):
        title = f"{language.name}/page/{command} survives trouble"
        if command in language.commands and report.wants(title):
            port = find_free_port()
            url = f"http://127.0.0.1:{port}/events"
            sink = {"kind": "webhook", "url": url, "allow_private": True, "signing_keys": [KEY]}
            test = partial(check_trouble, servers, sink if command == "receiver" else {}, port)
            run_aside(
                report, servers, title, partial(test, partial(describe, command, port), table)
            )


def check_page(
    report: Report,
    language: Language,
    servers: Servers,
    package: Path | None = None,
    page: str = "",
) -> None:
    project = servers.make_folder()
    store = servers.create("postgres")
    del store.source["partitions"]
    _write_blocks(report, language, project, page or read_page(language))
    port = find_free_port()
    variables = {
        "PACKAGE": str(shutil.copy(package, project) if package else language.pack(project)),
        "WEBHOOK_KEY": KEY,
        "PORT": str(port),
    } | _describe_database(store)
    run(**language.describe("page", project, **variables))

    count = int(store.query("SELECT count(*) FROM postrider.outbox"))
    with start(**language.describe("receiver", project, **variables)) as receiver:
        receiver.wait_until("the receiver", lambda: is_listening(port))
        requests = catch_requests(store, count).values()
        if not any(one.headers["postrider-type"] == "OrderPlaced" for one in requests):
            raise Failure("the page delivered no OrderPlaced")
        table = language.handled.partition(" FROM ")[2].split()[0]
        # Python's page has handled its event already, and a repeat would write nothing.
        store.query(f"DELETE FROM {table}; DELETE FROM postrider.inbox")
        with fail_commits(store, table) as count_commits:
            statuses = [_post(port, one) // 100 for one in requests]
            expect("classes of the statuses while commits fail", statuses, [5] * count)
            expect("failed commits", count_commits(), count)
        for request in requests:
            changed = Request(request.headers, request.body + b" ")
            statuses = [_post(port, one) // 100 for one in (changed, request, request)]
            expect(f"{receiver.read_log()[-3000:]}\nclasses of the statuses", statuses, [4, 2, 2])
    expect("handled events", int(store.query(language.handled)), count)
    if os.getenv("FULL") and not page:
        _start_trouble(report, language, servers, store, project, variables)
