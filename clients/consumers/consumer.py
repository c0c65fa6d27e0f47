"""The application around the page's reader of the feed. The block goes below its name."""

# ruff: noqa: F401
import os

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


with pool:
    pool.wait()
    read_feed()
