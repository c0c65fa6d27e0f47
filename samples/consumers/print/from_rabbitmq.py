"""Prints each event: python3 from_rabbitmq.py amqp://guest:guest@127.0.0.1:5672 orders"""

import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.spec import Basic, BasicProperties

seen = set()  # lost at a restart; an inbox is not


def handle(
    channel: BlockingChannel, method: Basic.Deliver, properties: BasicProperties, body: bytes
) -> None:
    if properties.message_id not in seen:
        key = properties.headers["postrider-key"]
        print(properties.message_id, properties.type, repr(key), body, flush=True)
        seen.add(properties.message_id)
    channel.basic_ack(method.delivery_tag)


url, queue = sys.argv[1:3]
channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
channel.basic_qos(prefetch_count=100)
channel.basic_consume(queue, handle)
print("ready", flush=True)
channel.start_consuming()
