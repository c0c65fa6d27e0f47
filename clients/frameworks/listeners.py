"""Runs the manual's blocks for Spring and JTA, and a listener that acknowledges early."""

import os
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

from confluent_kafka import Consumer, TopicPartition

from ..kit.failing_commits import fail_commits
from ..kit.pages import BLOCK
from ..kit.processes import CACHE, ROOT, WAIT_SECONDS, run, start
from ..kit.report import expect
from ..kit.stores import Store
from . import relay

PAGES = {"Spring": "docs/receive.md", "JTA": "docs/appendix/drivers.md"}
APPLICATIONS = ("Spring", "Jta", "AcknowledgesInsideTransaction")
# Hibernate and the database's driver come with the install of java.
CLASSES = f".:{relay.INSTALLED}/jars/*:{CACHE}/clients/java/lib/*"
# Spring's default error handler drops a record after ten attempts.
FAILURES = 11
TABLE = """DROP TABLE IF EXISTS shipments;
CREATE TABLE shipments (number serial, id uuid, details text)"""


def _compile(topic: str) -> None:
    program = Path(__file__).with_name("Listeners.java").read_text()
    for heading, path in PAGES.items():
        page = (ROOT / path).read_text()
        _, _, code = BLOCK.findall(page.partition(f"\n### {heading}\n")[2])[0]
        program = program.replace(f"// block: {heading}", code)
    own = program.replace('"orders", groupId = "shipping"', f'"{topic}", groupId = "{topic}"')
    Path("Listeners.java").write_text(own)
    sources = ["-sourcepath", str(ROOT / "clients/java/src/main/java"), "Listeners.java"]
    run(["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", CLASSES, "-d", ".", *sources])


def a_listener_acknowledges_only_what_is_committed(application: str) -> None:
    topic, url = relay.create_topic(), os.environ["DATABASE_URL"]
    # Two sinks send each event twice.
    relay.init(relay.OUTBOX, relay.format_kafka(topic), relay.format_kafka(topic))
    for payload in "12":
        relay.append("orders", "OrderPlaced", payload)
    relay.deliver()
    _compile(topic)
    store, db = Store(Path(), {}, {"kind": "postgres", "url": url}), urlsplit(url)
    store.query(TABLE)
    jdbc = f"jdbc:postgresql://{db.hostname}:{db.port}{db.path}?user={db.username}"
    env = os.environ | {"JDBC_URL": jdbc, "BROKERS": relay.KAFKA}
    # Narayana would otherwise listen on a port.
    java = [*relay.JAVA, "-DCoordinatorEnvironmentBean.transactionStatusManagerEnable=false"]
    with ExitStack() as stack:
        group = Consumer({"bootstrap.servers": relay.KAFKA, "group.id": topic})
        stack.callback(group.close)

        def count_acknowledged() -> int:
            time.sleep(0.5)
            return max(0, int(group.committed([TopicPartition(topic, 0)], WAIT_SECONDS)[0].offset))

        with fail_commits(store, "shipments") as count_commits:
            command = [*java, "-cp", CLASSES, "Listeners", application]
            listener = stack.enter_context(start(command, env=env))
            listener.wait_until(
                "failed commits", lambda: count_acknowledged() or count_commits() > FAILURES
            )
            expect("acknowledged records while commits fail", count_acknowledged(), 0)
        # The end of each transaction takes an offset too.
        end = relay.read_topic(topic)[3].offset() + 1
        listener.wait_until("four acknowledged records", lambda: count_acknowledged() >= end)
    expect("shipments", store.list_numbers("SELECT details FROM shipments ORDER BY number"), [1, 2])
