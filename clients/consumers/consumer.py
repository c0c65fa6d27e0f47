"""The application around the pages' consumers. Each block goes below its name."""

# ruff: noqa: F401
import os

import postrider
import psycopg
from azure.servicebus import NEXT_AVAILABLE_SESSION, ServiceBusClient
from azure.servicebus.exceptions import OperationTimeoutError
from confluent_kafka import Consumer

inbox = postrider.Inbox(psycopg.connect(), "shipping")


def ship(tx: psycopg.Connection, event: postrider.Message) -> None:
    tx.execute("INSERT INTO shipments (details) VALUES (%s)", [event.payload.decode()])


def read_feed() -> None:
    """Reads the HTTP feed."""
    # block: feed


def read_kafka() -> None:
    """Reads a topic."""
    # block: kafka


def read_servicebus() -> None:
    """Reads a queue with sessions."""
    # block: servicebus


globals()[f"read_{os.environ['TRANSPORT']}"]()
