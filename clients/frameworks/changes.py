"""Confluent's Avro deserialiser on the changes of tables."""

import json
import os
import struct
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from functools import partial
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

from fastavro.read import LOGICAL_READERS

from ..kit.language import Json
from ..kit.processes import ROOT, run, start
from ..kit.report import expect
from . import relay
from .registry import Apicurio

SAMPLES = ROOT / "crates/sources/postgres-changes/tests/it/debezium/java"
EXTENSIONS = {
    15: ["postgis", "geometry = POINT(1 2)", "geography = POINT(1 2)", "xml = <a/>"],
    18: ["vector", "vector = [1,0.1]", "halfvec = [1,0.5]", "sparsevec = {1:2}/3"],
}
MODES: dict[str, tuple[int, Json]] = {
    "default": (15, {}),
    "flat": (18, {"envelope": "flat_schemas"}),
    "connect": (18, {"time_precision": "connect", "decimal_handling": "double"}),
    "nanoseconds": (18, {"time_precision": "nanoseconds", "hstore_handling": "map"}),
    "strings": (18, {"time_precision": "isostring", "decimal_handling": "string"}),
}
# Each sink takes its own snapshot, at another time and position.
UNEQUAL = {"source", "ts_ms", "ts_us", "ts_ns", "__lsn", "__source_ts_ms"}


def execute(url: str, sql: str) -> None:
    run(["psql", "-Xq", url, "-c", sql], env=os.environ | {"PGCLIENTENCODING": "UTF8"})


@contextmanager
def capture(
    sql: str, sinks: str, version: int = 18, **settings: str
) -> Iterator[Callable[[str], None]]:
    """Delivers the snapshot of a new database, and yields a function that runs SQL there."""
    server = os.environ[f"POSTRIDER_TEST_POSTGRES_{version}"]
    name = relay.make_name()
    url = urlsplit(server)._replace(path=name).geturl()
    execute(server, f"CREATE DATABASE {name}")
    try:
        execute(url, sql)
        settings = {"kind": "postgres-changes", "envelope": "debezium_schemas"} | settings
        tables = [
            relay.format_table("[[source.table]]", name=f"{one}.*", topic="shop.{schema}.{table}")
            for one in (["types", "app", "my app"] if "SCHEMA types" in sql else ["public"])
        ]
        relay.init(relay.format_table("[source]", url=url, **settings), *tables, sinks)
        relay.deliver()
        yield partial(execute, url)
    finally:
        execute(server, f"DROP DATABASE {name} WITH (FORCE)")


def summarise(value: Json | None) -> tuple[str, Json] | None:
    """Returns the operation and the new row, from either envelope."""
    if value is None:
        return None
    if "op" in value:
        return value["op"], value["after"] or {}
    row = {name: it for name, it in value.items() if not name.startswith("__")}
    return value["__op"], row if any(row.values()) else {}


def a_changing_table_is_read(apicurio: Apicurio, envelope: str, delivery: str) -> None:
    topic = relay.create_topic()
    table = "CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t VALUES (1)"
    with capture(table, apicurio.format_sink(topic, delivery), envelope=envelope) as sql:
        apicurio.connect().set_compatibility(f"{topic}-value", "BACKWARD")
        sql("ALTER TABLE t ADD a text; UPDATE t SET a = 'x'")
        sql("DELETE FROM t")
        sql("ALTER TABLE t ADD b int NOT NULL; INSERT INTO t VALUES (1, NULL, 5)")
        sql("TRUNCATE t")
        sql("ALTER TABLE t DROP a; INSERT INTO t VALUES (3, 6)")
        relay.deliver()
    wanted = [
        ({"id": 1}, ("r", {"id": 1})),
        ({"id": 1}, ("u", {"id": 1, "a": "x"})),
        *([({"id": 1}, ("d", {}))] if envelope == "debezium_schemas" else []),
        ({"id": 1}, None),
        ({"id": 1}, ("c", {"id": 1, "a": None, "b": 5})),
        ("public.t", ("t", {})),
        ({"id": 3}, ("c", {"id": 3, "b": 6})),
    ]
    expect("records", [(key, summarise(it)) for key, it in apicurio.read_avro(topic)], wanted)
    expect("the key's versions", apicurio.connect().get_versions(f"{topic}-key"), [1])
    expect("the text key's versions", apicurio.connect().get_versions(f"{topic}-text-key"), [1])


def an_incompatible_change_is_reported_and_waits(apicurio: Apicurio, delivery: str) -> None:
    topic = relay.create_topic()
    table = "CREATE TABLE t (id int PRIMARY KEY, a int); INSERT INTO t VALUES (1, 1)"
    with capture(table, apicurio.format_sink(topic, delivery)) as sql:
        apicurio.connect().set_compatibility(f"{topic}-value", "BACKWARD")
        sql("ALTER TABLE t ALTER a TYPE text; INSERT INTO t VALUES (2, 'x')")
        with start(["postrider", "run"]) as child:
            words = ["registry.schema", f"{topic}-value", "Incompatible"]
            child.wait_until(str(words), lambda: all(one in child.read_log() for one in words))
            expect("records before the remedy", len(relay.read_topic(topic)), 1)
            apicurio.connect().set_compatibility(f"{topic}-value", "NONE")
            child.wait_until("the change", lambda: len(relay.read_topic(topic)) > 1)
    expect("the change", summarise(apicurio.read_avro(topic)[1][1]), ("c", {"id": 2, "a": "x"}))


def compare(path: str, avro: Any, schema: Json, value: Any) -> None:
    """Requires that an Avro value equals a value of Kafka Connect's JSON."""
    kind = schema["type"]
    if value is None or avro is None:
        expect(path, avro, value)
    elif kind == "struct":
        for field, found in zip(schema["fields"], avro.values(), strict=True):
            if (name := field["field"]) not in UNEQUAL:
                compare(f"{path}.{name}", found, field, value.get(name))
    elif kind == "array":
        for found, item in zip(avro, value, strict=True):
            compare(f"{path}[]", found, schema["items"], item)
    elif kind in ("float", "double"):
        # Bits tell -0 from 0, and make NaN equal to itself.
        expect(path, struct.pack(kind[0], avro), struct.pack(kind[0], float(value)))
    elif kind == "bytes" and (scale := int(schema.get("parameters", {}).get("scale", -1))) >= 0:
        expect(path, avro, Decimal(f"{int.from_bytes(b64decode(value), signed=True)}e-{scale}"))
    else:
        expect(path, avro, b64decode(value) if kind == "bytes" else value)


def each_type_has_the_same_value_as_in_json(apicurio: Apicurio, mode: str) -> None:
    """The source's own tests compare the JSON of these samples and tables with Debezium's."""
    version, settings = MODES[mode]
    extension, *more = EXTENSIONS[version]
    columns = []
    for number, line in enumerate((SAMPLES / "samples.txt").read_text().splitlines() + more):
        kind, text = line.split(" = ")
        columns.append(f"$${text}$$::{kind} AS c{number + 1}")
        if not kind.endswith(("[]", "numbers")):
            columns.append(f"ARRAY[$${text}$$, NULL]::{kind}[] AS a{number + 1}")
    row = ", ".join(columns)
    tables = (SAMPLES / "tables.sql").read_text()
    tables += f"""CREATE EXTENSION {extension}; CREATE TABLE types.samples AS SELECT 1 AS id, {row};
        ALTER TABLE types.samples ADD PRIMARY KEY (id), REPLICA IDENTITY FULL"""
    avro, plain = (relay.create_topic() for _ in range(2))
    sinks = apicurio.format_sink(avro, registry_subjects="topic-record")
    sinks += 'headers = { key = "{key}" }\n' + relay.format_kafka(plain)
    with capture(tables, sinks, version, **settings) as sql:
        sql(f"""INSERT INTO types.samples SELECT 2, {row}; INSERT INTO types.samples VALUES (3);
            UPDATE types.samples SET c1 = false WHERE id = 2; DELETE FROM types.samples""")
        sql((SAMPLES / "changes.sql").read_text())
        relay.deliver()
    # Only this mode has Avro's dates. Python cannot hold their extremes, so they stay numbers.
    with patch.dict(LOGICAL_READERS, clear=mode == "connect"):
        decoded = apicurio.read_avro(avro)
    # Only the records of one key have an order.
    keys = [dict(one.headers())["key"] for one in relay.read_topic(avro)]
    decoded = [pair for _, pair in sorted(zip(keys, decoded, strict=True), key=lambda it: it[0])]
    records = sorted(relay.read_topic(plain), key=lambda one: one.key())
    expect("records", len(decoded), len(records))
    expect("a row of samples", any(b"types.samples" in one.key() for one in records), True)
    for pair, record in zip(decoded, records, strict=True):
        for found, text in zip(pair, [record.key(), record.value()], strict=True):
            wanted = json.loads(text or '{"schema": {"type": "struct"}, "payload": null}')
            compare(wanted["schema"].get("name", ""), found, wanted["schema"], wanted["payload"])
