"""Gives a page's consumer a late migration, a slow handler, an outage and a poison event.

The consumer reads from a broker, reads the feed, or receives webhooks. Each event must take effect
once, in its key's order. Only the poison event may need a person, who follows the page.
"""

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
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from . import brokers
from .language import Json
from .processes import ROOT, WAIT_SECONDS, Child, Failure, find_free_port, run, start
from .report import Report, expect
from .stores import Servers, Store, describe_postgres

# Returns the arguments that start the consumer on this database.
Describe = Callable[[Store], Json]

# Each kind of trouble comes with so many events, and the numbers below choose among them.
BATCH, KEYS = 20, 5
FAILS_TWICE, SLOW, INTERRUPTED, POISON = 7, 13, 27, 42
MIGRATION_SECONDS = 60
# This outlasts the locks of Service Bus and SQS, NATS's wait for an acknowledgement, and the
# sessions and heartbeats of Kafka and RabbitMQ.
SLOW_SECONDS = 70
# This outlasts the relay's time-out twice, and stays below ADO.NET's for a statement.
SLOW_WEBHOOK_SECONDS = 25
# The outage outlasts the inbox's own retries, and the tries that a page allows its handler.
OUTAGE_SECONDS, OUTAGE_TRIES = 10, 11
# A consumer must name the poison event so often, before it gives up or anybody fixes the cause.
NAMED_TRIES = 7
# Kubernetes kills a pod after this time by default.
STOP_SECONDS = 30

# The tries are counted by sequences, because a rollback does not reset those. The pages' tables
# differ, but each has the event's number in its only column besides `id`.
TROUBLE = f"""
SET search_path = public;
CREATE TABLE effects (position serial, number int CONSTRAINT poison CHECK (number <> {POISON}));
CREATE SEQUENCE failures;
CREATE SEQUENCE interruptions;
CREATE FUNCTION make_trouble() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE
    event int := substring((to_jsonb(NEW) - 'id')::text FROM '\\d+');
BEGIN
    INSERT INTO effects (number) VALUES (event);
    IF event = {FAILS_TWICE} THEN
        IF nextval('failures') <= 2 THEN RAISE 'not yet'; END IF;
    ELSIF event = {SLOW} THEN
        PERFORM pg_sleep(:slow_seconds);
    ELSIF event = {INTERRUPTED} THEN
        IF nextval('interruptions') = 1 THEN PERFORM pg_sleep({WAIT_SECONDS}); END IF;
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER make_trouble AFTER INSERT ON :table FOR EACH ROW EXECUTE FUNCTION make_trouble();
ALTER TABLE :table RENAME TO not_migrated;
"""
CURE = "ALTER TABLE effects DROP CONSTRAINT poison"
PLACES = {
    "kafka": r"kafka-\w+\[\d\]@\d+",
    "servicebus": r"sequence \d+",
    "nats": r"sequence \d+",
    "rabbitmq": r"queue rabbitmq-\w+",
    "redis": r"entry \d+-\d+",
    "sqs": r"message [\da-f-]{36}",
}


class Table(NamedTuple):
    """Where a handler writes, and the format that makes a payload for it from an event's number."""

    database: str
    name: str
    script: str
    payload: str


SHIPMENTS = Table("shipping", "shipments", "CREATE TABLE shipments (details text);", "{}")


class _Database:
    """The consumer has its own PostgreSQL, so that a restart disturbs no other test."""

    def __init__(self, stack: ExitStack, table: Table, slow_seconds: int) -> None:
        data = stack.enter_context(tempfile.TemporaryDirectory())
        self._stack = stack
        self._options: Json = {"cwd": data}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            self._options["user"] = "nobody"
            shutil.chown(data, "nobody")
        flags = ["-N", "-Atrust", "-Upostgres", "-EUTF8", "--no-locale"]
        run(["initdb", *flags, data], **self._options)
        port = find_free_port()
        self.store = Store(Path(data), {}, describe_postgres(port, table.database))
        self.start()
        run(["createdb", "-h127.0.0.1", f"-p{port}", "-Upostgres", table.database])
        inbox = run(["postrider", "init", "--sql", "--inbox", "--database", "postgres"])
        trouble = TROUBLE.replace(":table", table.name).replace(":slow_seconds", str(slow_seconds))
        file = Path(data, "tables.sql")
        file.write_text(inbox + table.script + trouble)
        run(["psql", "-Xq", "-vON_ERROR_STOP=1", self.store.db["url"], "-f", file])

    def start(self) -> None:
        address = ["-h", "127.0.0.1", "-p", str(self.store.db["port"])]
        command = ["postgres", "-D", ".", "-k", "", "-F", *address]
        self.server = self._stack.enter_context(start(command, **self._options))
        ask = ["pg_isready", "-q", *address]
        self.server.wait_until("PostgreSQL", lambda: not subprocess.call(ask))

    def stop(self) -> None:
        self.server.process.send_signal(signal.SIGINT)
        self.server.process.wait(WAIT_SECONDS)


def _append(source: Store, numbers: Iterable[int], payload: str) -> list[str]:
    fields = {"topic": "orders", "type": "OrderPlaced", "content_type": "application/json"}
    texts = {n: b64encode(payload.format(n).encode()).decode() for n in numbers}
    return source.append([fields | {"key": f"k{n % KEYS}", "base64": texts[n]} for n in texts])


def _wait(consumer: Child, what: str, has_happened: Callable[[], object]) -> None:
    """Asks only once a second, because dozens of these tests wait side by side."""

    def pause_and_ask() -> object:
        time.sleep(1)
        return has_happened()

    consumer.wait_until(what, pause_and_ask)


def _wait_for_line(consumer: Child, pattern: str) -> None:
    _wait(consumer, f"the line {pattern}", lambda: re.search(pattern, consumer.read_log()))


def _stop_cleanly(consumer: Child) -> None:
    consumer.send(signal.SIGTERM)
    status = consumer.process.wait(STOP_SECONDS)
    if status and "the loop has ended" not in consumer.read_log():
        raise Failure(f"SIGTERM ended the consumer with {status}\n{consumer.read_log()[-3000:]}")


@dataclass
class _Trial:
    source: Store
    sink: Json
    table: Table
    db: _Database
    consumer: Child
    sets_aside: bool
    # An event's number is its index here.
    ids: list[str] = field(default_factory=list)

    def append(self, count: int) -> None:
        numbers = range(len(self.ids), len(self.ids) + count)
        self.ids += _append(self.source, numbers, self.table.payload)

    def wait_for_rows(self, rows: str, count: int) -> None:
        sql = f"SELECT count(*) FROM {rows}"
        _wait(self.consumer, f"{count} of {rows}", lambda: int(self.db.store.query(sql)) >= count)

    def migrate_late(self) -> None:
        """The slow event comes in the same batch."""
        self.append(BATCH)
        error = f'{self.table.name}" does not exist'
        _wait(self.consumer, "the first try", lambda: error in self.db.server.read_log())
        end = time.monotonic() + MIGRATION_SECONDS
        _wait(self.consumer, "the migration", lambda: time.monotonic() > end)
        self.db.store.query(f"ALTER TABLE not_migrated RENAME TO {self.table.name}")
        expect("events set aside", re.findall("gave up on event.*", self.consumer.read_log()), [])
        self.wait_for_rows("effects", len(self.ids))

    def restart_database(self) -> None:
        self.append(BATCH)
        self.wait_for_rows("pg_stat_activity WHERE wait_event = 'PgSleep'", 1)
        before = len(self.consumer.read_log())
        self.db.stop()
        time.sleep(OUTAGE_SECONDS)
        if self.sets_aside:
            _wait(
                self.consumer,
                "tries during the outage",
                lambda: self.consumer.read_log()[before:].count("will retry") >= OUTAGE_TRIES,
            )
        self.db.start()
        self.wait_for_rows("effects", len(self.ids))

    def cure_in_place(self) -> None:
        """The consumer names the poison event in its log, and retries it until it succeeds."""
        event = f"{self.ids[POISON]} (key k{POISON % KEYS}"
        read_log = self.consumer.read_log
        _wait(self.consumer, f"tries of {event}", lambda: read_log().count(event) >= NAMED_TRIES)
        self.db.store.query(CURE)

    def requeue_in_relay(self, relay: Child) -> None:
        """The relay parks the poison event only while it delivers other events."""

        def is_parked() -> bool:
            self.append(1)
            return "dead_letter_created" in relay.read_log()

        _wait(self.consumer, "a dead letter", is_parked)
        key = f"k{POISON % KEYS}"
        listed = run(["postrider", "dead-letters", "list"], cwd=self.source.folder)
        expect(f"parked keys in {listed}", re.findall(r" parked +\S+ +(\S+)", listed), [key])
        self.db.store.query(CURE)
        requeue = ["dead-letters", "requeue", "--key", key, "--state", "parked"]
        run(["postrider", *requeue], cwd=self.source.folder)

    def resend_in_broker(self) -> None:
        """The broker has had the record without headers from the start."""
        place, id = PLACES[self.sink["kind"]], self.ids[POISON]
        # Ten tries take three minutes. In one wait, that would leave a busy machine little time.
        retry, read_log = f"will retry event {id}", self.consumer.read_log
        _wait(self.consumer, retry, lambda: read_log().count(retry) >= NAMED_TRIES)
        _wait_for_line(
            self.consumer, f"gave up on event {id} of key k{POISON % KEYS} at {place}: .*poison"
        )
        _wait_for_line(self.consumer, f"gave up on the message at {place}: .*not one of Postrider")
        self.wait_for_rows("effects", len(self.ids) - 1)
        self.db.store.query(CURE)
        letters = brokers.call_client("resend", [self.sink], self.source.folder, 2)
        by_body = {b64decode(one["base64"]).decode(): one for one in letters}
        expect("dead letters", set(by_body), {"foreign", str(POISON)})
        expect("the dead letter keeps its id", id in str(by_body[str(POISON)]), True)

    def stop_between_tries(self) -> None:
        self.db.stop()
        self.append(1)
        _wait_for_line(self.consumer, f"will retry event {self.ids[-1]}")
        _stop_cleanly(self.consumer)
        expect("messages set aside", self.consumer.read_log().count("gave up on"), 2)
        self.db.start()

    def check_effects(self) -> None:
        rows = self.db.store.query("SELECT number FROM effects ORDER BY position").split()
        wanted = list(range(len(self.ids)))
        if self.sets_aside:
            # The rest of its batch has overtaken the poison event.
            wanted.insert(3 * BATCH - 1, wanted.pop(POISON))
        by_key = [sorted(map(int, one), key=lambda n: n % KEYS) for one in (rows, wanted)]
        expect("events by key", *by_key)
        written = self.db.store.query(f"SELECT count(*) FROM {self.table.name}")
        expect("the handler's rows", int(written), len(wanted))


def check_trouble(
    servers: Servers,
    sink: Json,
    port: int,
    describe: Describe,
    table: Table = SHIPMENTS,
    holds_back: bool = False,
) -> None:
    """Without a sink, the consumer reads the feed on this port.

    A broker's consumer sets a bad message aside, unless it `holds_back` the later ones.
    """
    source, kind = servers.create("postgres").init(), sink.get("kind")
    if kind == "kafka":
        page = (ROOT / "docs/sinks/kafka.md").read_text()
        [example] = re.findall(r"^librdkafka = .*", page, re.MULTILINE)
        settings = tomllib.loads(example)["librdkafka"]
        sink = sink | {f'librdkafka."{name}"': value for name, value in settings.items()}
    with ExitStack() as stack:
        db = _Database(stack, table, SLOW_WEBHOOK_SECONDS if kind == "webhook" else SLOW_SECONDS)
        relay = stack.enter_context(
            source.start_relay(sink) if sink else source.start_relay(feed_port=port)
        )
        consumer = stack.enter_context(start(**describe(db.store)))
        trial = _Trial(source, sink, table, db, consumer, kind in PLACES and not holds_back)
        trial.migrate_late()
        trial.restart_database()
        trial.append(BATCH)
        if trial.sets_aside:
            trial.resend_in_broker()
        elif kind == "webhook":
            trial.requeue_in_relay(relay)
        else:
            trial.cure_in_place()
        trial.wait_for_rows("effects", len(trial.ids))
        if trial.sets_aside:
            # A consumer that stops between two tries must leave its event to the next one.
            trial.stop_between_tries()
            trial.consumer = stack.enter_context(start(**describe(db.store)))
            trial.wait_for_rows("effects", len(trial.ids))
            # This stop should find the consumer waiting for the broker.
            time.sleep(2)
            _stop_cleanly(trial.consumer)
            expect("it gave up again", "gave up" in trial.consumer.read_log(), False)
        trial.check_effects()


def run_aside(report: Report, servers: Servers, name: str, test: Callable[[], None]) -> None:
    """Lets the other tests go on beside one that mostly waits. The servers stay until it ends."""
    servers.cleanup.enter_context(ThreadPoolExecutor(1)).submit(report.case(name)(test))


def check_unreadable_compression(
    servers: Servers, sink: Json, port: int, describe: Describe
) -> None:
    """KafkaJS cannot read zstd, and a supervisor must see that as a failure."""
    source = servers.create("postgres").init()
    # The producer compresses only a batch that gets smaller by it.
    _append(source, [0], "{}" + " " * 10_000)
    sink = sink | {'librdkafka."compression.type"': "zstd"}
    with source.start_relay(sink), start(**describe(source)) as consumer:
        expect("exit status", consumer.process.wait(WAIT_SECONDS), 1)
        _wait_for_line(consumer, "ZSTD compression not implemented")
