"""Gives a page's consumer a poison event, a record without headers and a database restart."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import tomllib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path

from . import brokers
from .language import Json
from .processes import ROOT, WAIT_SECONDS, Child, Failure, find_free_port, run, start
from .report import expect
from .stores import Servers, Store, describe_postgres

# Returns the arguments that start the consumer on this database.
Describe = Callable[[Store], Json]

EVENTS, KEYS = 100, 5
FAILS_TWICE, POISON, INTERRUPTED = 7, 22, 52
# The outage outlasts the inbox's own retries, and the tries that a page allows its handler.
OUTAGE_SECONDS, OUTAGE_TRIES = 10, 6
# A feed's reader must go on beyond any small limit. These attempts take six seconds.
FEED_TRIES = 7
# Kubernetes kills a pod after this time by default.
STOP_SECONDS = 30

# The tries are counted by sequences, because a rollback does not reset those.
TABLES = f"""
CREATE TABLE shipments (number serial, details text CHECK (details <> '{POISON}'));
CREATE SEQUENCE failures;
CREATE SEQUENCE interruptions;
CREATE FUNCTION make_trouble() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF NEW.details = '{FAILS_TWICE}' THEN
        IF nextval('failures') <= 2 THEN RAISE 'not yet'; END IF;
    ELSIF NEW.details = '{INTERRUPTED}' THEN
        IF nextval('interruptions') = 1 THEN PERFORM pg_sleep({WAIT_SECONDS}); END IF;
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER make_trouble AFTER INSERT ON shipments FOR EACH ROW EXECUTE FUNCTION make_trouble()
"""
PLACES = {
    "kafka": r"kafka-\w+\[\d\]@\d+",
    "servicebus": r"sequence \d+",
    "nats": r"sequence \d+",
    "rabbitmq": r"queue rabbitmq-\w+",
    "redis": r"entry \d+-\d+",
    "sqs": r"message [\da-f-]{36}",
}


class _Database:
    """The consumer has its own PostgreSQL, so that a restart disturbs no other test."""

    def __init__(self, stack: ExitStack) -> None:
        data = stack.enter_context(tempfile.TemporaryDirectory())
        self._stack = stack
        self._options: Json = {"cwd": data}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            self._options["user"] = "nobody"
            shutil.chown(data, "nobody")
        flags = ["-N", "-Atrust", "-Upostgres", "-EUTF8", "--no-locale"]
        run(["initdb", *flags, data], **self._options)
        self.store = Store(Path(data), {}, describe_postgres(find_free_port(), "postgres"))
        self.start()
        script = run(["postrider", "init", "--sql", "--inbox", "--database", "postgres"])
        self.store.query(script + TABLES)

    def start(self) -> None:
        address = ["-h", "127.0.0.1", "-p", str(self.store.db["port"])]
        command = ["postgres", "-D", ".", "-k", "", "-F", *address]
        self._server = self._stack.enter_context(start(command, **self._options))
        ask = ["pg_isready", "-q", *address]
        self._server.wait_until("PostgreSQL", lambda: not subprocess.call(ask))

    def stop(self) -> None:
        self._server.process.send_signal(signal.SIGINT)
        self._server.process.wait(WAIT_SECONDS)

    def wait_for_rows(self, consumer: Child, rows: str, count: int) -> None:
        def has_them() -> bool:
            time.sleep(0.3)
            return int(self.store.query(f"SELECT count(*) FROM {rows}")) >= count

        consumer.wait_until(f"{count} of {rows}", has_them)


def _append(source: Store, numbers: Iterable[int], padding: str = "") -> list[str]:
    fields = {"topic": "orders", "type": "T"}
    texts = {n: b64encode(f"{n}{padding}".encode()).decode() for n in numbers}
    return source.append([fields | {"key": f"k{n % KEYS}", "base64": texts[n]} for n in texts])


def _wait_for_line(consumer: Child, pattern: str) -> None:
    consumer.wait_until(f"the line {pattern}", lambda: re.search(pattern, consumer.read_log()))


def _stop_cleanly(consumer: Child) -> None:
    consumer.send(signal.SIGTERM)
    status = consumer.process.wait(STOP_SECONDS)
    if status and "the loop has ended" not in consumer.read_log():
        raise Failure(f"SIGTERM ended the consumer with {status}\n{consumer.read_log()[-3000:]}")


def _check_set_aside(consumer: Child, sink: Json, folder: Path, id: str) -> None:
    place = PLACES[sink["kind"]]
    _wait_for_line(consumer, f"gave up on event {id} of key k{POISON % KEYS} at {place}: .*check")
    _wait_for_line(consumer, f"gave up on the message at {place}: .*not one of Postrider's")
    letters = brokers.call_client("read-dead", [sink], folder, 2)
    by_body = {b64decode(one["base64"]).decode(): one for one in letters}
    expect("dead letters", set(by_body), {"foreign", str(POISON)})
    expect("the dead letter keeps its id", id in str(by_body[str(POISON)]), True)


def _wait_for_tries(consumer: Child, event: str) -> None:
    consumer.wait_until(f"tries of {event}", lambda: consumer.read_log().count(event) >= FEED_TRIES)


def _check_feed_waits(consumer: Child, db: _Database, ids: list[str]) -> None:
    """The reader meets a missing table, and then the poison event. Each waits for its remedy."""
    for number, remedy in (
        (0, "ALTER TABLE not_migrated RENAME TO shipments"),
        (POISON, "ALTER TABLE shipments DROP CONSTRAINT shipments_details_check"),
    ):
        _wait_for_tries(consumer, f"{ids[number]} (key k{number % KEYS}")
        db.store.query(remedy)


def check_trouble(servers: Servers, sink: Json, port: int, describe: Describe) -> None:
    """The sink's destination has the record without headers already. A feed cannot have one."""
    source = servers.create("postgres").init()
    ids = _append(source, range(EVENTS))
    if sink.get("kind") == "kafka":
        page = (ROOT / "docs/sinks/kafka.md").read_text()
        [example] = re.findall(r"^librdkafka = .*", page, re.MULTILINE)
        settings = tomllib.loads(example)["librdkafka"]
        sink = sink | {f'librdkafka."{name}"': value for name, value in settings.items()}
    with source.start_relay(*filter(None, [sink]), feed_port=port), ExitStack() as stack:
        db = _Database(stack)
        if not sink:
            db.store.query("ALTER TABLE shipments RENAME TO not_migrated")
        with start(**describe(db.store)) as consumer:
            if not sink:
                _check_feed_waits(consumer, db, ids)
            db.wait_for_rows(consumer, "pg_stat_activity WHERE wait_event = 'PgSleep'", 1)
            before = len(consumer.read_log())
            db.stop()
            time.sleep(OUTAGE_SECONDS)
            if sink:
                consumer.wait_until(
                    "tries during the outage",
                    lambda: consumer.read_log()[before:].count("will retry") >= OUTAGE_TRIES,
                )
            db.start()
            db.wait_for_rows(consumer, "shipments", EVENTS - 1 if sink else EVENTS)
            if sink:
                _check_set_aside(consumer, sink, source.folder, ids[POISON])
                # A consumer that stops between two tries must leave its event to the next one.
                db.stop()
                ids += _append(source, [EVENTS])
                _wait_for_line(consumer, f"will retry event {ids[-1]}")
                _stop_cleanly(consumer)
                db.start()
            else:
                consumer.send(signal.SIGKILL)
        if sink:
            with start(**describe(db.store)) as consumer:
                db.wait_for_rows(consumer, "shipments", EVENTS)
                # This stop should find the consumer waiting for the broker.
                time.sleep(2)
                _stop_cleanly(consumer)
                expect("it gave up again", "gave up" in consumer.read_log(), False)
        rows = db.store.query("SELECT details FROM shipments ORDER BY number").split()
    # A standard queue of SQS keeps no order.
    handled = sorted(map(int, rows)) if sink.get("kind") == "sqs" else map(int, rows)
    wanted = [n for n in range(len(ids)) if n != POISON or not sink]
    by_key = [sorted(one, key=lambda n: n % KEYS) for one in (handled, wanted)]
    expect("events by key", *by_key)


def check_unreadable_compression(
    servers: Servers, sink: Json, port: int, describe: Describe
) -> None:
    """KafkaJS cannot read zstd, and a supervisor must see that as a failure."""
    source = servers.create("postgres").init()
    # The producer compresses only a batch that gets smaller by it.
    _append(source, [0], " " * 10_000)
    sink = sink | {'librdkafka."compression.type"': "zstd"}
    with source.start_relay(sink), start(**describe(source)) as consumer:
        expect("exit status", consumer.process.wait(WAIT_SECONDS), 1)
        _wait_for_line(consumer, "ZSTD compression not implemented")
