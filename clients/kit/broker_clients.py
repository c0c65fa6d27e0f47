"""Creates or reads sinks' destinations: broker_clients.py ACTION SINKS COUNT OUTPUT.

`create` and `read` act on the destination. `prepare` creates it with a place for dead letters, and
sends a message without headers. `resend` reads that place, and sends each event there again as
samples/consumers/README.md says.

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
from uuid import uuid4

Json = dict[str, Any]
action, sinks, count, output = sys.argv[1:]
is_creating = action in ("create", "prepare")
is_preparing = action == "prepare"
is_resending = action == "resend"
FOREIGN = b"foreign"


def describe(headers: Any, body: bytes | None, **fields: str) -> Json:
    def to_text(value: object) -> object:
        return value.decode() if isinstance(value, bytes) else value

    texts = {to_text(name): to_text(value) for name, value in dict(headers or {}).items()}
    return {"headers": texts, "base64": b64encode(body or b"").decode(), **fields}


def name_dead(sink: Json) -> str:
    return f"{sink['name']}-dead"


def name_source(sink: Json) -> str:
    return name_dead(sink) if is_resending else str(sink["name"])


def use_kafka(sink: Json) -> Iterator[Json]:
    settings, sdk = {"bootstrap.servers": sink["brokers"]}, import_module("confluent_kafka")
    if is_creating:
        admin = import_module("confluent_kafka.admin")
        client = admin.AdminClient(settings)
        client.create_topics([admin.NewTopic(sink["name"], 3, 1)])[sink["name"]].result()
        if is_preparing:
            client.create_topics([admin.NewTopic(name_dead(sink), 1, 1)])[name_dead(sink)].result()
            producer = sdk.Producer(settings)
            producer.produce(sink["name"], FOREIGN)
            producer.flush()
        return
    topic = name_source(sink)
    consumer = sdk.Consumer(settings | {"group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    while True:
        if (record := consumer.poll(1.0)) is not None and not record.error():
            if is_resending and record.value() != FOREIGN:
                producer = sdk.Producer(settings)
                producer.produce(
                    sink["name"], record.value(), record.key(), headers=record.headers()
                )
                producer.flush()
            yield describe(record.headers(), record.value(), key=(record.key() or b"").decode())


def use_servicebus(sink: Json) -> Iterator[Json]:
    while action != "create":
        sdk = import_module("azure.servicebus")
        client = sdk.ServiceBusClient.from_connection_string(sink["connection_string"])
        if is_preparing:
            with client, client.get_queue_sender(sink["name"]) as sender:
                sender.send_messages(sdk.ServiceBusMessage(FOREIGN, session_id="foreign"))
            return
        options = {"receive_mode": "receiveanddelete"} | (
            {"sub_queue": "deadletter"}
            if is_resending
            else {"session_id": sdk.NEXT_AVAILABLE_SESSION}
        )
        with client, client.get_queue_receiver(sink["name"], **options) as receiver:
            for one in receiver.receive_messages(100, max_wait_time=1):
                fields = {"id": one.message_id, "key": one.session_id, "type": one.subject}
                body = b"".join(one.body)
                if is_resending and body != FOREIGN:
                    copy = sdk.ServiceBusMessage(
                        body,
                        message_id=str(uuid4()),
                        session_id=one.session_id,
                        subject=one.subject,
                        content_type=one.content_type,
                        application_properties=one.application_properties
                        | {"postrider-id": one.message_id},
                    )
                    with client.get_queue_sender(sink["name"]) as sender:
                        sender.send_messages(copy)
                yield describe(
                    one.application_properties, body, contentType=one.content_type, **fields
                )


def use_nats(sink: Json) -> Iterator[Json]:
    async def talk() -> list[Json]:
        connection = await import_module("nats").connect(sink["servers"])
        streams = connection.jetstream(timeout=60)
        # The window for duplicates is the page's.
        await streams.add_stream(name=sink["name"], subjects=[sink["name"]], duplicate_window=600)
        if is_preparing:
            advisories = "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.>"
            await streams.add_stream(name=name_dead(sink), subjects=[advisories])
            await streams.publish(sink["name"], FOREIGN)
        reader = await streams.subscribe(">", stream=name_source(sink))
        messages = [await reader.next_msg(200) for _ in range(int(count))]
        if is_resending:
            numbers = [json.loads(one.data)["stream_seq"] for one in messages]
            messages = [await streams.get_msg(sink["name"], number) for number in numbers]
            for one in (one for one in messages if one.data != FOREIGN):
                headers = {n: v for n, v in one.headers.items() if not n.startswith("Nats-")}
                headers["postrider-id"] = one.headers["Nats-Msg-Id"]
                await streams.publish(one.subject, one.data, headers=headers)
        await connection.close()
        return [describe(one.headers, one.data) for one in messages]

    yield from asyncio.run(talk())


def use_rabbitmq(sink: Json) -> Iterator[Json]:
    sdk = import_module("pika")
    channel = sdk.BlockingConnection(sdk.URLParameters(sink["servers"][0])).channel()
    channel.confirm_delivery()
    if is_preparing:
        channel.queue_declare(name_dead(sink), durable=True)
        channel.queue_declare(sink["name"], durable=True)
        channel.basic_publish("", sink["name"], FOREIGN)
    elif is_creating:
        channel.queue_declare(sink["name"], durable=True)
    for _, one, body in () if is_creating else channel.consume(name_source(sink), auto_ack=True):
        if is_resending and body != FOREIGN:
            channel.basic_publish("", sink["name"], body, one)
        yield describe(
            one.headers, body, id=one.message_id, type=one.type, contentType=one.content_type
        )


def use_redis(sink: Json) -> Iterator[Json]:
    server, last = import_module("redis").from_url(sink["url"], protocol=2), "0"
    if is_preparing:
        server.xgroup_create(sink["name"], sink["name"], "0", mkstream=True)
        server.xadd(sink["name"], {"payload": FOREIGN})
    while not is_creating:
        for _, entries in server.xread({name_source(sink): last}, block=1000):
            for _, fields in entries:
                if is_resending and fields[b"payload"] != FOREIGN:
                    server.xadd(sink["name"], fields)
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
            return json.loads(response.read() or "{}")

    def create(name: str) -> str:
        is_fifo = sink["queue_url"].endswith(".fifo")
        kind = {"FifoQueue": "true"} if is_fifo else {}
        queue = call("CreateQueue", QueueName=name + ".fifo" * is_fifo, Attributes=kind)
        return str(queue["QueueUrl"])

    def send(body: str, group: str, attributes: Json) -> None:
        ids = {"MessageGroupId": group, "MessageDeduplicationId": str(uuid4())}
        message = {"MessageBody": body, "MessageAttributes": attributes}
        call("SendMessage", QueueUrl=sink["queue_url"], **message, **ids)

    url = create(name_source(sink))
    if is_preparing:
        create(name_dead(sink))
        send(FOREIGN.decode(), "foreign", {})
    options = {"MessageAttributeNames": ["All"], "MaxNumberOfMessages": 10, "WaitTimeSeconds": 1}
    options["MessageSystemAttributeNames"] = ["MessageGroupId"]
    while not is_creating:
        answer = call("ReceiveMessage", QueueUrl=url, VisibilityTimeout=3600, **options)
        for one in answer.get("Messages", []):
            if is_resending and one["Body"] != FOREIGN.decode():
                send(one["Body"], one["Attributes"]["MessageGroupId"], one["MessageAttributes"])
            attributes = {
                name: value["StringValue"]
                for name, value in one.get("MessageAttributes", {}).items()
            }
            yield describe(attributes, one["Body"].encode())


messages = []
for sink in json.loads(sinks):
    found = globals()[f"use_{sink['kind']}"](sink)
    messages += [
        one | {"encoding": sink.get("encoding")} for one in islice(found, int(count) or None)
    ]
Path(output).write_text(json.dumps(messages, default=str))
