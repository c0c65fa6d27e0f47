"""Prints each event: python3 from_rabbitmq_stream.py amqp://guest:guest@127.0.0.1:5672 events"""

import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.spec import Basic, BasicProperties


def handle(
    channel: BlockingChannel, method: Basic.Deliver, properties: BasicProperties, body: bytes
) -> None:
    headers = properties.headers
    if "postrider-key" in headers:  # others may write to the stream as well
        key, offset = headers["postrider-key"], headers["x-stream-offset"]
        print(offset, properties.message_id, headers["postrider-type"], repr(key), body, flush=True)
    channel.basic_ack(method.delivery_tag)  # it asks for more; nothing is removed


url, stream = sys.argv[1:3]
channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
channel.basic_qos(prefetch_count=100)
channel.basic_consume(stream, handle, arguments={"x-stream-offset": "first"})
channel.start_consuming()
