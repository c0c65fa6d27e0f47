"""The lines of docs/migrate/frameworks.md, and the creation of topics."""

import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

import pika
from confluent_kafka.admin import ConfigResource

from ..kit.language import Json
from ..kit.processes import ROOT, WAIT_SECONDS, run
from ..kit.report import expect
from . import relay

RABBITMQ = os.getenv("POSTRIDER_TEST_RABBITMQ", "").partition(" ")[0]
RABBITMQ_SINK = relay.format_table("[[sink]]", kind="rabbitmq", servers=[RABBITMQ])
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
PAYLOAD = '{"Total": 19.90}'
# How the message that each framework has handled differs from a plain one.
DOTNET: dict[str, Json] = {
    "MassTransit": {
        "exchange": "Shop:Placed",
        "content_type": "application/vnd.masstransit+json",
        "headers": {"MT-Activity-Id": TRACE},
        "body": '{"messageId":"$ID","sentTime":"$TIME","messageType":["urn:message:Shop:Placed"],'
        '"headers":{"tenant":"a"},"message":' + PAYLOAD + "}",
    },
    "NServiceBus": {
        "exchange": "Shop:Placed",
        "headers": {"NServiceBus.EnclosedMessageTypes": "Shop.Placed"},
    },
    "Wolverine": {
        "exchange": "orders",
        "type": "Shop.Placed",
        # Wolverine ran without the last header, which keeps the type for Postrider's decoders.
        "headers": {"parent-id": TRACE, "sent-at": "$TIME", "postrider-type": "Placed"},
    },
    "CAP": {
        "exchange": "cap.default.router",
        "headers": {"cap-msg-id": "$ID", "cap-msg-name": "Shop"},
    },
    "Rebus": {
        "exchange": "RebusTopics",
        "routing_key": "Shop.Placed, Shop.Contracts",
        "headers": {
            "rbs2-msg-type": "Shop.Placed, Shop.Contracts",
            "rbs2-content-type": "application/json",
        },
    },
}


def read_lines(heading: str) -> str:
    page = (ROOT / "docs/migrate/frameworks.md").read_text()
    return page.split(f"# {heading}\n")[1].split("```toml\n")[1].split("```")[0]


@contextmanager
def bind_queue(exchange: str) -> Iterator[Any]:
    """Yields a channel. The exchange and a queue of the same name end with the block."""
    with pika.BlockingConnection(pika.URLParameters(f"{RABBITMQ}?heartbeat=0")) as connection:
        channel = connection.channel()
        channel.exchange_declare(exchange, "fanout", durable=True, auto_delete=True)
        channel.queue_declare(exchange, durable=True)
        channel.queue_bind(exchange, exchange)
        try:
            yield channel
        finally:
            channel.queue_delete(exchange)


def the_page_gives_the_message_that_dotnet_handled(framework: str) -> None:
    own = DOTNET[framework]
    headers = {"tenant": "a", "traceparent": TRACE}
    with bind_queue(own["exchange"]) as channel:
        relay.init(relay.OUTBOX, RABBITMQ_SINK + read_lines(framework))
        id = relay.append("Shop", "Placed", PAYLOAD, headers)
        relay.deliver()
        method, properties, body = channel.basic_get(own["exchange"])
    found = {name: value for name, value in vars(properties).items() if value is not None}
    found.update(exchange=method.exchange, routing_key=method.routing_key, body=body.decode())
    time = properties.headers["postrider-time"]
    expect("the time's form", re.sub(r"\d", "0", time), "0000-00-00T00:00:00.000Z")
    headers |= {"postrider-topic": "Shop", "postrider-key": "k", "postrider-time": time}
    plain = {
        "routing_key": "Shop",
        "message_id": id,
        "type": "Placed",
        "content_type": "application/json",
        "delivery_mode": 2,
        "timestamp": int(datetime.fromisoformat(time).timestamp()),
        "body": PAYLOAD,
    }
    text = json.dumps(plain | own | {"headers": headers | own["headers"]})
    wanted = json.loads(text.replace("$ID", id).replace("$TIME", time))
    for name in found | wanted:
        expect(name, found.get(name), wanted.get(name))


def spring_and_the_cloudevents_sdk_read_an_event() -> None:
    spring, own, binary, structured = topics = [relay.create_topic() for _ in range(4)]
    kind = "Readers$OrderPlaced"
    payload = '{"name":"Zoë","total":5}'
    headers = {"ce_specversion": "1.0", "ce_id": "own-id", "ce_type": "own", "ce_source": "/shop"}
    with bind_queue(spring):
        relay.init(
            relay.OUTBOX,
            f'{RABBITMQ_SINK}exchange = "{spring}"\n{read_lines("Spring")}',
            relay.format_kafka(spring) + read_lines("Spring"),
            relay.format_kafka(own, names="as-given"),
            relay.format_kafka(binary, names="as-given", encoding="cloudevents-binary"),
            relay.format_kafka(structured, names="as-given", encoding="cloudevents-structured"),
        )
        id = relay.append("orders", kind, payload, headers)
        relay.deliver()
        program = Path(__file__).with_name("Readers.java")
        java = [*relay.JAVA, "-cp", f"{relay.INSTALLED}/jars/*", str(program)]
        output = run([*java, RABBITMQ, spring, relay.KAFKA, *topics])
    wanted = ["OrderPlaced[name=Zoë, total=5]"] * 2 + [f"own-id own application/json {payload}"]
    wanted += [f"{id} {kind} application/json {payload}"] * 2
    expect("what Java read", re.findall("(?m)^read (.*)", output), wanted)


def init_creates_a_missing_topic_and_alters_no_other() -> None:
    existing = relay.create_topic(3, {"cleanup.policy": "compact"})
    missing = relay.make_name()
    relay.init(relay.OUTBOX, relay.format_kafka("{topic}"))
    for wanted in [missing], []:
        output = relay.call("init", "--create-destinations", "--topic", existing, missing)
        expect(f"created in {output}", re.findall(r"created the topic (\w+)", output), wanted)
    admin = relay.connect_admin()
    topics = admin.list_topics(timeout=WAIT_SECONDS).topics
    expect("partitions", [len(topics[name].partitions) for name in (existing, missing)], [3, 1])
    [config] = admin.describe_configs([ConfigResource("topic", existing)]).values()
    expect("the policy", config.result()["cleanup.policy"].value, "compact")
