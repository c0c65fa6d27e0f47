"""Runs the consumers that the pages show, and kills them again and again."""

import json
import signal
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path

from . import brokers
from .language import Json, Language
from .pages import BLOCK
from .processes import ROOT, Failure, find_free_port, run, start
from .report import Report, expect
from .stores import FEED_TOKEN, Servers, Store

PAGES = {"feed": "receive.md", "kafka": "sinks/kafka.md", "servicebus": "sinks/servicebus.md"}
# Each language's tag in the pages, and its program in clients/consumers.
PROGRAMS = {
    "csharp": ("csharp", "Program.cs"),
    "go": ("go", "main.go"),
    "java": ("java", "Consumer.java"),
    "python": ("python", "consumer.py"),
    "typescript": ("ts", "consumer.ts"),
}
EVENTS, KEYS, KILLS, MAX_LINES = 2000, 5, 20, 15

# Past the gate, a handler slows down until it is killed. So no kill comes after the last event.
TABLES = """
CREATE TABLE gate AS SELECT 0 AS count;
CREATE TABLE shipments (number serial, details text);
CREATE FUNCTION slow_down() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_sleep(greatest(0, (SELECT count(*) FROM shipments) - count - 10) * 0.02) FROM gate;
    RETURN NEW;
END $$;
CREATE TRIGGER slow_down AFTER INSERT ON shipments FOR EACH ROW EXECUTE FUNCTION slow_down();
INSERT INTO postrider.inbox VALUES ('shipping', gen_random_uuid(), now() - interval '15 days')"""


def _read_block(transport: str, tag: str) -> str:
    blocks = BLOCK.findall((ROOT / "docs" / PAGES[transport]).read_text())
    [code] = [code for one, mark, code in blocks if (one, mark) == (tag, "consumer")]
    if (count := len(code.splitlines())) > MAX_LINES:
        raise Failure(f"the consumer has {count} lines; the limit is {MAX_LINES}")
    return str(code)


def _write_program(language: Language, folder: Path, sinks: dict[str, Json], port: int) -> None:
    """Puts each block below the line that names it, and the tests' addresses into it."""
    tag, name = PROGRAMS[language.name]
    lines = []
    for line in (ROOT / "clients/consumers" / name).read_text().splitlines():
        lines.append(line)
        if transport := line.partition(" block: ")[2]:
            sink, indent = sinks.get(transport, {}), line[: -len(line.lstrip())]
            code = _read_block(transport, tag).replace(
                "https://orders.example", f"http://127.0.0.1:{port}"
            )
            code = code.replace("localhost:9092", sink.get("brokers", ""))
            for word in ('"orders"', '"shipping"'):
                code = code.replace(word, json.dumps(sink.get("name", "")))
            lines += [indent + one for one in code.splitlines()]
    (folder / name).write_text("\n".join(lines))


def _append(store: Store, numbers: range) -> None:
    payloads = {n: b64encode(f"{n}".encode()).decode() for n in numbers}
    store.append(
        [
            {"key": f"k{n % KEYS}", "topic": "orders", "type": "T", "base64": text}
            for n, text in payloads.items()
        ]
    )


def _kill_repeatedly(
    language: Language, folder: Path, source: Store, own: Store, **env: str
) -> None:
    for kills in range(KILLS + 1):
        gate = (kills + 1) * 80 if kills < KILLS else EVENTS
        own.query(f"UPDATE gate SET count = {gate}")
        if kills == 5:
            run(["postrider", "partitions", "raise", "4", "--yes"], cwd=source.folder)
            _append(source, range(EVENTS // 2, EVENTS))

        def has_passed(gate: int = gate) -> bool:
            return (
                int(own.query("SELECT count(*), pg_sleep(0.1) FROM shipments").split("|")[0])
                >= gate
            )

        with start(**language.describe("consumer", folder, **env)) as consumer:
            consumer.wait_until(f"{gate} events", has_passed)
            consumer.send(signal.SIGKILL)


def _check_consumer(
    language: Language, servers: Servers, folder: Path, transport: str, sink: Json | None, port: int
) -> None:
    source, own = servers.create("postgres").init(), servers.create("postgres")
    own.query(run(["postrider", "init", "--sql", "--inbox", "--database", "postgres"]) + TABLES)
    _append(source, range(EVENTS // 2))
    # The second sink sends one key's events again.
    sinks = [sink, sink | {"name": "repeats", "include_keys": ["k0"]}] if sink else []
    env = {f"PG{part.upper()}": str(own.db[part]) for part in ("host", "port", "user", "password")}
    env.update(PGDATABASE=own.db["name"], TRANSPORT=transport, FEED_TOKEN=FEED_TOKEN)
    env["SERVICEBUS_CONNECTION_STRING"] = (sink or {}).get("connection_string", "")
    with source.start_relay(*sinks, feed_port=port):
        _kill_repeatedly(language, folder, source, own, **env)
    handled = list(map(int, own.query("SELECT details FROM shipments ORDER BY number").split()))
    expect(
        "events by key",
        sorted(handled, key=lambda n: n % KEYS),
        sorted(range(EVENTS), key=lambda n: n % KEYS),
    )
    expect("ids after pruning", own.query("SELECT count(*) FROM postrider.inbox"), str(EVENTS))


def check_consumers(report: Report, language: Language, servers: Servers) -> None:
    names = {one: f"{language.name}/consumers/{one}" for one in language.consumers}
    wanted = [one for one, name in names.items() if report.wants(name)]
    folder, port, sinks = servers.make_folder(), find_free_port(), {}
    with report.guard(f"{language.name}/consumers"), ExitStack() as stack:
        for transport in [one for one in wanted if one != "feed"]:
            if reason := brokers.explain_absence(transport):
                report.skip(names[transport], reason)
                wanted.remove(transport)
            else:
                [sinks[transport]] = stack.enter_context(brokers.start_broker(transport, 1, folder))
        if wanted:
            _write_program(language, folder, sinks, port)
            run(**language.describe("consumers", folder))
        for transport in wanted:
            with report.case(names[transport]):
                _check_consumer(language, servers, folder, transport, sinks.get(transport), port)
