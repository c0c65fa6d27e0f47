"""The application around the pages' consumers. Each block goes below its name."""

# ruff: noqa: F401
import asyncio
import concurrent.futures
import logging
import os
import signal
import site
import sys
import threading
from contextlib import closing

import postrider
import psycopg
from psycopg_pool import ConnectionPool

# With the default time-out, each try during an outage would take 30 seconds.
pool = ConnectionPool(min_size=1, timeout=0.2, open=False)
inbox = postrider.Inbox(pool, "shipping")


def ship(tx: psycopg.Connection, event: postrider.Message) -> None:
    tx.execute("INSERT INTO shipments (details) VALUES (%s)", [event.payload.decode()])


def read_feed() -> None:
    """Reads the HTTP feed."""
    # block: feed


def read_kafka() -> None:
    from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
    # block: kafka


def read_servicebus() -> None:
    from azure.servicebus import NEXT_AVAILABLE_SESSION, ServiceBusClient
    from azure.servicebus.exceptions import OperationTimeoutError
    # block: servicebus


def read_nats() -> None:
    import nats
    # block: nats


def read_rabbitmq() -> None:
    import pika
    # block: rabbitmq


def read_redis() -> None:
    import redis
    # block: redis


def read_sqs() -> None:
    site.addsitedir(f"{os.environ['CACHE']}/../consumers/python")
    import boto3
    # block: sqs


# block: handle

with pool:
    pool.wait()
    globals()[f"read_{os.environ['TRANSPORT']}"]()
