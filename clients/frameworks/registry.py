"""A real Apicurio, and Confluent's deserialisers on the events of an outbox."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf.wrappers_pb2 import StringValue  # type: ignore[import-untyped,unused-ignore]

from ..kit.language import Json
from ..kit.processes import find_free_port, is_listening, start
from ..kit.report import expect
from . import relay

ORDER = {"name": "Zoë", "total": "-19.99", "at": "2026-02-28T12:30:00+02:00", "code": "AP8="}
DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
FIELDS = [
    {"name": "name", "type": ["null", "string"]},
    {"name": "total", "type": DECIMAL},
    {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    {"name": "code", "type": "bytes"},
    {"name": "count", "type": "int", "default": 7},
]
FORMATS: dict[str, Json] = {
    "JSON": {
        "schema": json.dumps({"type": "object", "properties": {"name": {"type": "string"}}}),
        "reader": lambda client: JSONDeserializer(None, schema_registry_client=client),
        "payload": json.dumps(ORDER),
        "value": ORDER,
        "reason": "field name",
    },
    "AVRO": {
        "schema": json.dumps({"type": "record", "name": "Order", "fields": FIELDS}),
        "reader": AvroDeserializer,
        "payload": json.dumps(ORDER),
        "value": {
            "name": "Zoë",
            "total": Decimal("-19.99"),
            "at": datetime(2026, 2, 28, 10, 30, tzinfo=UTC),
            "code": b"\0\xff",
            "count": 7,
        },
        "reason": "field name",
    },
    # `Order` has the fields of a class that comes with Protobuf, so nothing needs `protoc`.
    "PROTOBUF": {
        "schema": 'syntax = "proto3"; message First {} message Order { string value = 1; }',
        "reader": lambda _: ProtobufDeserializer(StringValue),
        "payload": StringValue(value="Zoë").SerializeToString(),
        "value": StringValue(value="Zoë"),
        "reason": "append Protobuf's bytes",
    },
}


@dataclass
class Apicurio:
    url: str

    def connect(self) -> Any:
        return SchemaRegistryClient({"url": self.url, "timeout": 60})

    def format_sink(self, topic: str, delivery: str = "plain", **settings: str) -> str:
        if delivery == "transactions":
            ids = relay.create_topic(1, {"retention.ms": -1, "retention.bytes": 64 << 20})
            settings |= {"transactions": topic, "transactions_topic": ids}
        return relay.format_kafka(topic, registry_url=self.url, **settings)

    def read_avro(self, topic: str) -> list[tuple[Any, Any]]:
        read = AvroDeserializer(self.connect())
        key, value = (SerializationContext(topic, side) for side in ("key", "value"))
        return [(read(one.key(), key), read(one.value(), value)) for one in relay.read_topic(topic)]


@contextmanager
def start_apicurio() -> Iterator[Apicurio]:
    port = find_free_port()
    [jar] = relay.INSTALLED.glob("apicurio/*-runner.jar")
    address = ["-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={port}"]
    with start([*relay.JAVA, *address, "-jar", jar], cwd=jar.parent) as server:
        server.wait_until("Apicurio", lambda: is_listening(port))
        yield Apicurio(f"http://127.0.0.1:{port}/apis/ccompat/v6")


def an_outbox_is_read_and_a_misfit_is_parked(apicurio: Apicurio, kind: str, delivery: str) -> None:
    case = FORMATS[kind]
    topic = relay.create_topic()
    id = apicurio.connect().register_schema(f"{topic}-value", Schema(case["schema"], kind))
    relay.init(relay.OUTBOX, apicurio.format_sink(topic, delivery))
    relay.append("orders", "Order", case["payload"])
    relay.append("orders", "Order", json.dumps(ORDER | {"name": 5}))
    relay.deliver(status=6)
    [record] = relay.read_topic(topic)
    # Python's deserialiser skips the index of Protobuf's message, but Java's needs it.
    frame = id.to_bytes(5) + (b"\2\2" if kind == "PROTOBUF" else b"")
    expect("the key and the frame", [record.key(), record.value()[: len(frame)]], [b"k", frame])
    read = case["reader"](apicurio.connect())
    expect("the value", read(record.value(), SerializationContext(topic, "value")), case["value"])
    letters = relay.call("dead-letters", "list", "--json")
    expect(f"{case['reason']} in {letters}", case["reason"] in letters, True)
