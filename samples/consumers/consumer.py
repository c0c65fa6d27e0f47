"""Consumes events from the broker that $TRANSPORT names. README.md explains it."""

# A loop waits for `handle`, so the variables of its lambdas do not change while they are in use.
# ruff: noqa: B023, E731
import asyncio
import concurrent.futures
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import closing

import postrider
import psycopg
from psycopg_pool import ConnectionPool

# With the default time-out, each try during an outage would take 30 seconds.
pool = ConnectionPool(min_size=1, timeout=0.2, open=False)
inbox = postrider.Inbox(pool, "shipping")


def ship(tx: psycopg.Connection, event: postrider.Message) -> None:
    tx.execute("INSERT INTO shipments (details) VALUES (%s)", [event.payload.decode()])


stopping = threading.Event()
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: stopping.set())
worker = concurrent.futures.ThreadPoolExecutor(1)

Decode = Callable[[], postrider.Message]


def handle(
    place: str, decode: Decode, keep_alive: Callable[[], object] = lambda: None
) -> str | None:
    """Returns None when the event is handled, or else the reason to set the message aside.

    A worker thread runs the handler, because not every client may be called from another thread.
    """
    work = worker.submit(retry, place, decode)
    try:
        while not concurrent.futures.wait([work], timeout=1).done:
            keep_alive()
    except BaseException:
        stopping.set()  # Otherwise the worker's retries would keep the process alive.
        raise
    return work.result()


def retry(place: str, decode: Decode) -> str | None:
    event, tries = None, 0

    def counted(tx: psycopg.Connection, event: postrider.Message) -> None:
        nonlocal tries
        tries += 1
        return ship(tx, event)

    while not stopping.is_set():
        try:
            event = decode()
            inbox.handle_once(event, counted)
            return None
        except Exception as error:
            name = f"event {event.id} of key {event.key}" if event else "the message"
            reason = f"{name} at {place}: {error}"
        if not event or tries >= 10:
            logging.error("gave up on %s", reason)
            return reason
        logging.warning("will retry %s", reason)
        stopping.wait(min(2**tries, 30))
    sys.exit()


def read_kafka() -> None:
    from confluent_kafka import Consumer, KafkaError, KafkaException, Producer

    producer = Producer({"bootstrap.servers": "localhost:9092"})
    with closing(
        Consumer(
            {
                "bootstrap.servers": "localhost:9092",
                "group.id": "shipping",
                "group.instance.id": "one",
                "auto.offset.reset": "earliest",
                "enable.auto.commit": False,
                "max.poll.interval.ms": 1_800_000,
            }
        )
    ) as consumer:
        consumer.subscribe(["orders"])
        while not stopping.is_set():
            if (record := consumer.poll(1)) is None:
                continue
            if error := record.error():
                if error.code() == KafkaError._MAX_POLL_EXCEEDED:
                    continue  # The next poll joins the group again.
                raise KafkaException(error)
            key, headers, value = record.key(), record.headers() or [], record.value()
            place = f"{record.topic()}[{record.partition()}]@{record.offset()}"
            if handle(place, lambda: postrider.from_kafka(key, headers, value)):
                errors = []
                producer.produce(
                    "orders-dead",
                    value,
                    key,
                    headers=headers,
                    on_delivery=lambda e, _: errors.append(e),
                )
                producer.flush()
                if not errors or errors[0] is not None:
                    raise KafkaException(*errors)
            try:
                consumer.commit(record, asynchronous=False)
            except KafkaException as error:
                logging.warning("cannot commit: %s", error)


def read_servicebus() -> None:
    from azure.servicebus import NEXT_AVAILABLE_SESSION, ServiceBusClient
    from azure.servicebus.exceptions import OperationTimeoutError

    with ServiceBusClient.from_connection_string(
        os.environ["SERVICEBUS_CONNECTION_STRING"]
    ) as client:
        while not stopping.is_set():
            try:
                with client.get_queue_receiver(
                    "orders", session_id=NEXT_AVAILABLE_SESSION, max_wait_time=1
                ) as receiver:
                    for m in receiver.receive_messages(30):
                        fields = (
                            m.message_id,
                            m.session_id,
                            m.subject,
                            m.content_type,
                            m.application_properties,
                        )
                        decode = lambda: postrider.from_service_bus(*fields, b"".join(m.body))
                        if reason := handle(
                            f"sequence {m.sequence_number}", decode, receiver.session.renew_lock
                        ):
                            receiver.dead_letter_message(m, "unhandled", reason[:1000])
                        else:
                            receiver.complete_message(m)
            except OperationTimeoutError:
                pass  # No session has a message.


def read_nats() -> None:
    import nats

    async def consume() -> None:
        async with await nats.connect(os.environ["NATS_URL"]) as connection:
            # With one message in flight, the order also survives a restart.
            config = nats.js.api.ConsumerConfig(max_ack_pending=1)
            consumer = await connection.jetstream().pull_subscribe(
                "", "shipping", stream="EVENTS", config=config
            )
            loop = asyncio.get_running_loop()
            while not stopping.is_set():
                try:
                    [m] = await consumer.fetch(1, timeout=5)
                except TimeoutError:
                    continue
                decode = lambda: postrider.from_nats(m.headers, m.data)
                renew = lambda: asyncio.run_coroutine_threadsafe(m.in_progress(), loop)
                if await asyncio.to_thread(
                    handle, f"sequence {m.metadata.sequence.stream}", decode, renew
                ):
                    await m.term()
                else:
                    await m.ack()

    asyncio.run(consume())


def read_rabbitmq() -> None:
    import pika

    with pika.BlockingConnection(pika.URLParameters(os.environ["RABBITMQ_URL"])) as connection:
        channel, queue = connection.channel(), "orders"
        channel.confirm_delivery()
        # A crash counts towards the delivery limit of every message that the consumer holds.
        channel.basic_qos(prefetch_count=1)
        for method, m, body in channel.consume(queue, inactivity_timeout=1):
            if stopping.is_set():
                break
            if not method:
                continue
            decode = lambda: postrider.from_rabbitmq(
                m.message_id, m.type, m.content_type, m.headers, body
            )
            if handle(f"queue {queue}", decode, connection.process_data_events):
                channel.basic_publish("", "orders-dead", body, m, mandatory=True)
            channel.basic_ack(method.delivery_tag)
        else:
            sys.exit("RabbitMQ has cancelled the consumer")


def read_redis() -> None:
    import redis

    with redis.Redis.from_url(os.environ["REDIS_URL"]) as server:
        last = "0"  # Begin with the entries that this consumer has read but not acknowledged.
        while not stopping.is_set():
            answer = server.xreadgroup(
                "shipping", "one", {"events:orders": last}, count=100, block=1000
            )
            entries = answer[0][1] if answer else []
            if not entries:
                last = ">"
            for entry, fields in entries:
                # An entry that was trimmed while it was pending has no fields to copy.
                if (
                    handle(f"entry {entry.decode()}", lambda: postrider.from_redis(fields))
                    and fields
                ):
                    server.xadd("orders-dead", fields)
                server.xack("events:orders", "shipping", entry)


def read_sqs() -> None:
    import boto3

    sqs = boto3.resource("sqs")
    queue, dead = sqs.Queue(os.environ["QUEUE_URL"]), sqs.Queue(os.environ["DEAD_QUEUE_URL"])
    wanted = {"MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"]}
    while not stopping.is_set():
        # It takes one message at a time, so that no other message loses its lock during retries.
        for m in queue.receive_messages(**wanted, VisibilityTimeout=60, WaitTimeSeconds=10):
            decode = lambda: postrider.from_sqs(m.message_attributes or {}, m.body)
            if handle(
                f"message {m.message_id}", decode, lambda: m.change_visibility(VisibilityTimeout=60)
            ):
                fifo = {
                    "MessageGroupId": m.attributes.get("MessageGroupId"),
                    "MessageDeduplicationId": m.message_id,
                }
                options = fifo if dead.url.endswith(".fifo") else {}
                dead.send_message(
                    MessageBody=m.body, MessageAttributes=m.message_attributes or {}, **options
                )
            m.delete()


with pool:
    pool.wait()
    globals()[f"read_{os.environ['TRANSPORT']}"]()
