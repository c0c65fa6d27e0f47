"""The relay in the current folder, and its Kafka topics."""

import json
import os
import secrets
import sqlite3
import uuid
from contextlib import closing
from pathlib import Path
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from ..kit.language import Json
from ..kit.processes import CACHE, COMMAND_SECONDS, WAIT_SECONDS, start
from ..kit.report import expect

KAFKA = os.getenv("POSTRIDER_TEST_KAFKA", "").partition(" ")[0]
INSTALLED = CACHE / "clients/frameworks"
JAVA = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dfile.encoding=UTF-8"]
OUTBOX = '[source]\nkind = "sqlite"\nurl = "outbox.db"\npartitions = 1\n'


def make_name() -> str:
    return f"test_{secrets.token_hex(6)}"


def format_table(head: str, **settings: object) -> str:
    return f"{head}\n" + "".join(f"{key} = {json.dumps(it)}\n" for key, it in settings.items())


def format_kafka(topic: str, **settings: object) -> str:
    settings = {"kind": "kafka", "name": make_name(), "brokers": KAFKA, "topic": topic} | settings
    return format_table("[[sink]]", **settings)


def call(*arguments: str, status: int = 0) -> str:
    with start(["postrider", *arguments]) as child:
        found = child.process.wait(COMMAND_SECONDS)
        expect(f"{child.read_log()[-3000:]}\nexit code of {arguments}", found, status)
        return child.read_log()


def init(*tables: str) -> None:
    Path("postrider.toml").write_text("\n".join([*tables, '[admin]\nlisten = "off"']))
    call("init")


def deliver(status: int = 0) -> None:
    call("run", "--once", f"--timeout={WAIT_SECONDS}s", status=status)


def append(topic: str, kind: str, payload: str | bytes, headers: Json | None = None) -> str:
    """Appends an event with the key `k` to `OUTBOX`, and returns its id."""
    id = uuid.uuid4()
    content_type = "application/json" if isinstance(payload, str) else "application/x-protobuf"
    row = [id.bytes, topic, kind, content_type, json.dumps(headers or {}), payload]
    with closing(sqlite3.connect("outbox.db")) as db, db:
        db.execute("INSERT INTO postrider_append VALUES (?, 'k', ?, ?, ?, ?, ?)", row)
    return str(id)


def connect_admin() -> Any:
    return AdminClient({"bootstrap.servers": KAFKA})


def create_topic(partitions: int = 1, config: Json | None = None) -> str:
    name = make_name()
    admin = connect_admin()
    admin.create_topics([NewTopic(name, partitions, 1, config=config or {})])[name].result()
    return name


def read_topic(topic: str) -> list[Any]:
    """Returns the committed records of the first partition."""
    settings = {"bootstrap.servers": KAFKA, "group.id": topic, "enable.partition.eof": True}
    with closing(Consumer(settings | {"enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        records = []
        while not (record := consumer.poll(WAIT_SECONDS)).error():
            records.append(record)
        expect("the topic's end", record.error().code(), KafkaError._PARTITION_EOF)
        return records
