"""Creates or reads sinks' destinations: broker_clients.py create|read SINKS COUNT OUTPUT.

It runs in the tests' Python environment, which has each broker's own client. A message that it
reads has the arguments of a package's decoder.
"""

import asyncio
import json
import sys
from base64 import b64encode
from collections.abc import Iterator
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

Json = dict[str, Any]
action, sinks, count, output = sys.argv[1:]
is_creating = action == "create"


def describe(headers: Any, body: bytes | None, **fields: str) -> Json:
    def to_text(value: object) -> object:
        return value.decode() if isinstance(value, bytes) else value

    texts = {to_text(name): to_text(value) for name, value in dict(headers).items()}
    return {"headers": texts, "base64": b64encode(body or b"").decode(), **fields}


def use_kafka(sink: Json) -> Iterator[Json]:
    settings, sdk = {"bootstrap.servers": sink["brokers"]}, import_module("confluent_kafka")
    if is_creating:
        admin = import_module("confluent_kafka.admin")
        client = admin.AdminClient(settings)
        client.create_topics([admin.NewTopic(sink["name"], 3, 1)])[sink["name"]].result()
        return
    consumer = sdk.Consumer(settings | {"group.id": sink["name"], "auto.offset.reset": "earliest"})
    consumer.subscribe([sink["name"]])
    while True:
        if (record := consumer.poll(1.0)) is not None and not record.error():
            yield describe(record.headers(), record.value(), key=record.key().decode())


def use_servicebus(sink: Json) -> Iterator[Json]:
    while not is_creating:
        sdk = import_module("azure.servicebus")
        client = sdk.ServiceBusClient.from_connection_string(sink["connection_string"])
        options = {"session_id": sdk.NEXT_AVAILABLE_SESSION, "receive_mode": "receiveanddelete"}
        with client, client.get_queue_receiver(sink["name"], **options) as receiver:
            for one in receiver.receive_messages(100, max_wait_time=1):
                fields = {"id": one.message_id, "key": one.session_id, "type": one.subject}
                body = b"".join(one.body)
                yield describe(
                    one.application_properties, body, contentType=one.content_type, **fields
                )


def use_nats(sink: Json) -> Iterator[Json]:
    async def talk() -> list[Json]:
        connection = await import_module("nats").connect(sink["servers"])
        streams = connection.jetstream(timeout=60)
        await streams.add_stream(name=sink["name"], subjects=[sink["name"]])
        reader = await streams.subscribe(sink["name"])
        messages = [await reader.next_msg(200) for _ in range(int(count))]
        await connection.close()
        return [describe(one.headers, one.data) for one in messages]

    yield from asyncio.run(talk())


def use_rabbitmq(sink: Json) -> Iterator[Json]:
    sdk = import_module("pika")
    channel = sdk.BlockingConnection(sdk.URLParameters(sink["servers"][0])).channel()
    channel.queue_declare(sink["name"], durable=True)
    for _, one, body in () if is_creating else channel.consume(sink["name"], auto_ack=True):
        yield describe(
            one.headers, body, id=one.message_id, type=one.type, contentType=one.content_type
        )


def use_redis(sink: Json) -> Iterator[Json]:
    server, last = import_module("redis").from_url(sink["url"], protocol=2), "0"
    while not is_creating:
        for _, entries in server.xread({sink["name"]: last}, block=1000):
            for _, fields in entries:
                payload = fields.pop(b"payload")
                yield describe(fields, payload)
            last = entries[-1][0]


def use_sqs(sink: Json) -> Iterator[Json]:
    def call(operation: str, **body: object) -> Any:
        headers = {
            "content-type": "application/x-amz-json-1.0",
            "x-amz-target": f"AmazonSQS.{operation}",
        }
        with urlopen(Request(sink["endpoint"], json.dumps(body).encode(), headers)) as response:
            return json.load(response)

    call("CreateQueue", QueueName=sink["name"])
    options = {"MessageAttributeNames": ["All"], "MaxNumberOfMessages": 10, "WaitTimeSeconds": 1}
    while not is_creating:
        answer = call(
            "ReceiveMessage", QueueUrl=sink["queue_url"], VisibilityTimeout=3600, **options
        )
        for one in answer.get("Messages", []):
            attributes = {
                name: value["StringValue"] for name, value in one["MessageAttributes"].items()
            }
            yield describe(attributes, one["Body"].encode())


messages = []
for sink in json.loads(sinks):
    found = globals()[f"use_{sink['kind']}"](sink)
    messages += [
        one | {"encoding": sink.get("encoding")} for one in islice(found, int(count) or None)
    ]
Path(output).write_text(json.dumps(messages))
