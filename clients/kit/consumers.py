"""Runs the sample consumers and those of the pages: kills them often, and gives them trouble."""

import os
import re
import signal
from base64 import b64encode
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from . import brokers
from .consumer_trouble import Describe, check_trouble, check_unreadable_compression, run_aside
from .language import Json, Language
from .pages import BLOCK, read_file
from .processes import find_free_port, run, start
from .report import Report, expect
from .stores import FEED_TOKEN, Servers, Store

PAGES = {"feed": "samples/feed-readers/README.md"}
# The brokers that each language's program in samples/consumers reads.
SAMPLES = {
    "go": ["kafka", "servicebus"],
    "java": ["kafka", "servicebus"],
    "python": brokers.NAMES,
    "rust": ["kafka", "nats"],
    "typescript": ["kafka", "servicebus"],
}
# Each language's tag in the pages, the name of its programs' files, and how it reads a variable.
PROGRAMS = {
    "csharp": ("csharp", "Program.cs", 'Environment.GetEnvironmentVariable("{}")!'),
    "go": ("go", "main.go", 'os.Getenv("{}")'),
    "java": ("java", "Consumer.java", 'System.getenv("{}")'),
    "python": ("python", "consumer.py", 'os.environ["{}"]'),
    "rust": ("rs", "consumer.rs", 'read_variable("{}")'),
    "typescript": ("ts", "consumer.ts", "process.env.{}!"),
}
# These strings of the programs become variables, so that one build serves every test.
VARIABLES = {
    "https://orders.example/feed": "FEED_URL",
    "localhost:9092": "BROKERS",
    "orders-dead": "DEAD_LETTERS",
} | dict.fromkeys(["orders", "events:orders", "EVENTS", "shipping"], "DESTINATION")
# These variables get their values from the sink's settings.
SETTINGS = {
    "DESTINATION": "name",
    "BROKERS": "brokers",
    "SERVICEBUS_CONNECTION_STRING": "connection_string",
    "REDIS_URL": "url",
    "QUEUE_URL": "queue_url",
    "AWS_ENDPOINT_URL_SQS": "endpoint",
    "AWS_DEFAULT_REGION": "region",
    "AWS_ACCESS_KEY_ID": "access_key_id",
    "AWS_SECRET_ACCESS_KEY": "secret_access_key",
}
BROKERS = {"spring": "kafka"}
EVENTS, KEYS, KILLS = 2000, 5, 20

Check = Callable[[Servers, Json, int, Describe], None]
# Returns the text of a file of the repository, or an empty text if the file is missing.
Read = Callable[[str], str]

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


class Program(NamedTuple):
    transports: list[str]
    code: str


def _read_block(transport: str, tag: str, read: Read) -> str:
    if transport == "spring":
        section = read("docs/receive.md").partition("\n### Spring\n")[2]
        # The program has its own inbox and handler. clients/frameworks runs the whole class.
        methods = re.sub(
            r"(?s)@Component.*?(  @KafkaListener.*)}", r"\1", BLOCK.findall(section)[0][2]
        )
        # An annotation takes only constants, in which Spring fills in variables.
        return re.sub('"(orders|shipping)"', '"${DESTINATION}"', methods)
    blocks = BLOCK.findall(read(PAGES[transport]))
    [code] = [code for one, mark, code in blocks if (one, mark) == (tag, "consumer")]
    return str(code)


def _insert_variables(code: str, language: Language) -> str:
    for text, variable in VARIABLES.items():
        code = code.replace(f'"{text}"', PROGRAMS[language.name][2].format(variable))
    return code


def _fill_in_blocks(program: str, language: Language, read: Read) -> Program:
    """Puts each block below the line that names it, and variables in place of its addresses."""
    lines = []
    for line in program.splitlines():
        lines.append(line)
        if transport := line.partition(" block: ")[2]:
            code = _read_block(transport, PROGRAMS[language.name][0], read)
            indent = line[: -len(line.lstrip())]
            lines += [indent + one for one in _insert_variables(code, language).splitlines()]
    return Program(re.findall(r" block: (?!handle)(\w+)", program), "\n".join(lines))


def _adapt_sample(sample: str, language: Language) -> Program:
    """The inbox keeps its name, and TypeScript's package is compiled from its source."""
    lines = [
        line if "Inbox" in line else _insert_variables(line, language)
        for line in sample.replace('"postrider-client"', '"./src/index.js"').splitlines()
    ]
    return Program(SAMPLES[language.name], "\n".join(lines))


def list_programs(language: Language, read: Read = read_file) -> list[Program]:
    """Returns the program around the pages' blocks and the sample, where the language has them."""
    name, programs = PROGRAMS[language.name][1], []
    if program := read(f"clients/consumers/{name}"):
        programs.append(_fill_in_blocks(program, language, read))
    if sample := read(f"samples/consumers/{name}"):
        programs.append(_adapt_sample(sample, language))
    return programs


def build_programs(
    language: Language, servers: Servers, programs: list[Program], wanted: set[str]
) -> dict[str, Path]:
    """Builds the programs for the wanted transports, and returns each transport's folder."""
    folders: dict[str, Path] = {}
    for program in programs:
        if wanted.intersection(program.transports):
            folder = servers.make_folder()
            (folder / PROGRAMS[language.name][1]).write_text(program.code)
            run(**language.describe("consumers", folder))
            folders |= dict.fromkeys(program.transports, folder)
    return folders


def _describe_consumer(language: Language, folder: Path, sink: Json, port: int, own: Store) -> Json:
    """Returns the arguments of `start`. Without a sink, the consumer reads the feed."""
    env = {f"PG{part.upper()}": str(own.db[part]) for part in ("host", "port", "user", "password")}
    env.update(PGDATABASE=own.db["name"], TRANSPORT=sink.get("kind", "feed"), PYTHONUNBUFFERED="1")
    env.update(FEED_URL=f"http://127.0.0.1:{port}/feed", FEED_TOKEN=FEED_TOKEN)
    env.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
    env["DESTINATION"] = "shipping"
    env |= {variable: sink[key] for variable, key in SETTINGS.items() if key in sink}
    env["NATS_URL"] = sink.get("servers", [""])[0]
    # With the default of a minute, RabbitMQ would miss the heartbeats only after two or three.
    env["RABBITMQ_URL"] = f"{env['NATS_URL']}?heartbeat=15"
    env["DEAD_QUEUE_URL"] = sink.get("queue_url", "").replace(".fifo", "-dead.fifo")
    env["DEAD_LETTERS"] = f"{sink.get('name')}-dead"
    return language.describe("consumer", folder, **env)


def _append(store: Store, numbers: range) -> None:
    payloads = {n: b64encode(f"{n}".encode()).decode() for n in numbers}
    store.append(
        [
            {"key": f"k{n % KEYS}", "topic": "orders", "type": "T", "base64": text}
            for n, text in payloads.items()
        ]
    )


def _kill_repeatedly(command: Json, source: Store, own: Store) -> None:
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

        with start(**command) as consumer:
            consumer.wait_until(f"{gate} events", has_passed)
            consumer.send(signal.SIGKILL)


def _check_kills(servers: Servers, sink: Json, port: int, describe: Describe) -> None:
    source, own = servers.create("postgres").init(), servers.create("postgres")
    own.query(run(["postrider", "init", "--sql", "--inbox", "--database", "postgres"]) + TABLES)
    _append(source, range(EVENTS // 2))
    # The second sink sends one key's events again.
    sinks = [sink, sink | {"name": "repeats", "include_keys": ["k0"]}] if sink else []
    with source.start_relay(*sinks, feed_port=port):
        _kill_repeatedly(describe(own), source, own)
    handled = list(map(int, own.query("SELECT details FROM shipments ORDER BY number").split()))
    expect(
        "events by key",
        sorted(handled, key=lambda n: n % KEYS),
        sorted(range(EVENTS), key=lambda n: n % KEYS),
    )
    expect("ids after pruning", own.query("SELECT count(*) FROM postrider.inbox"), str(EVENTS))


def check_consumers(report: Report, language: Language, servers: Servers) -> None:
    prefix = f"{language.name}/consumers"
    programs: list[Program] = []
    with report.guard(prefix):
        programs = list_programs(language)
    shown = [one for program in programs for one in program.transports]
    # A sample that is missing must fail its tests, not remove them.
    shown += [one for one in SAMPLES.get(language.name, []) if one not in shown]
    # Spring's listener sets nothing aside, so a record without headers would stop it for good.
    checks: dict[str, Check] = {"spring": partial(check_trouble, holds_back=True)}
    tests = [(one, "survives trouble", checks.get(one, check_trouble)) for one in shown]
    tests += [(one, "survives kills", _check_kills) for one in language.consumers]
    if language.name == "typescript":
        tests.append(("kafka", "fails at zstd", check_unreadable_compression))
    tests = [test for test in tests if report.wants(f"{prefix}/{test[0]} {test[1]}")]

    def run_test(transport: str, check: Check) -> None:
        with ExitStack() as stack:
            sink: Json = {}
            if transport != "feed":
                action = "prepare" if check is check_trouble else "create"
                broker = BROKERS.get(transport, transport)
                [sink] = stack.enter_context(
                    brokers.start_broker(broker, 1, servers.make_folder(), action)
                )
            port = find_free_port()

            def describe(own: Store) -> Json:
                command = _describe_consumer(language, folders[transport], sink, port, own)
                command["env"]["TRANSPORT"] = transport
                return command

            check(servers, sink, port, describe)

    with report.guard(prefix):
        folders = build_programs(language, servers, programs, {test[0] for test in tests})
        for transport, title, check in tests:
            name = f"{prefix}/{transport} {title}"
            broker = BROKERS.get(transport, transport)
            if broker != "feed" and (reason := brokers.explain_absence(broker)):
                report.skip(name, reason)
            elif title == "survives trouble":
                run_aside(report, servers, name, partial(run_test, transport, check))
            else:
                with report.case(name):
                    run_test(transport, check)
