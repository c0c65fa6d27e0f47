"""The workload of clients/kit/releases.py. It uses only what every release of the package has."""

import json
import random
import sqlite3
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import postrider
import psycopg
import pymysql
from sqlalchemy import Column, Integer, String, create_engine
from sqlalchemy.orm import Session, declarative_base

DB = json.loads(sys.argv[1])
KIND = DB["kind"]
LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
SIZES = [1, 200, 2, 17, 1, 50, 120]
calls, errors = [], []


def connect() -> Any:
    if KIND == "postgres":
        return psycopg.connect(DB["url"])
    if KIND == "sqlite":
        return sqlite3.connect(DB["path"], 60)
    login = {part: DB[part] for part in ("host", "port", "user", "password")}
    return pymysql.connect(**login, database=DB["name"])


def attempt(name: str, work: Callable, *arguments: object) -> bool:
    calls.append(name)
    try:
        work(*arguments)
    except Exception as error:
        cause = error.__cause__ or error
        number = cause.args[0] if isinstance(cause, pymysql.Error) else ""
        errors.append(f"{name}: {type(cause).__name__} {number}".strip())
        return False
    return True


def begin(connection: Any, level: str) -> None:
    """Begins a transaction, and fixes its snapshot."""
    start = "BEGIN IMMEDIATE" if KIND == "sqlite" else f"SET TRANSACTION ISOLATION LEVEL {level}"
    connection.cursor().execute(start)
    connection.cursor().execute("SELECT count(*) FROM orders")


def append(connection: Any, level: str, keys: list[str], is_batch: bool) -> bool:
    events = [postrider.Event(key=key, topic="t", type="T", payload={"n": 1}) for key in keys]
    if is_batch:
        return attempt(f"a batch under {level}", postrider.append_all, connection, events)
    return all(
        attempt(f"append under {level}", postrider.append, connection, one) for one in events
    )


def end(connection: Any, rng: random.Random, is_intact: bool) -> None:
    if not (is_intact and rng.random() < 0.8 and attempt("commit", connection.commit)):
        attempt("rollback", connection.rollback)


def overlap_transactions() -> None:
    """Beside an open transaction, one appends to keys that were used after its snapshot."""
    rng = random.Random(1)
    bystander, early, late = connect(), connect(), connect()
    for turn, size in enumerate(SIZES):
        begin(bystander, LEVELS[turn % 3])
        own = [f"own-{n}" for n in range(size)]
        is_intact = append(bystander, LEVELS[turn % 3], own, turn % 4 > 1)
        for level in LEVELS:
            keys = [f"{turn}-{level}-{n}" for n in range(rng.choice([1, 1, 3, 20, 110]))]
            begin(early, level)
            begin(late, level)
            for connection in (late, early):
                end(connection, rng, append(connection, level, keys, rng.random() < 0.6))
        end(bystander, rng, is_intact)


def compete_for_keys(worker: int) -> None:
    rng = random.Random(worker)
    connection = connect()
    for size in SIZES:
        level = rng.choice(LEVELS)
        begin(connection, level)
        keys = [f"shared-{rng.randrange(250)}" for _ in range(size)]
        end(connection, rng, append(connection, level, keys, True))


def append_with_extra_member(connection: Any) -> None:
    event = {"key": "k", "topic": "t", "type": "T", "created_at": "today"}
    sql = "SELECT postrider.outbox_append_many(%s)"
    if KIND == "sqlite":
        event.update(at=0, length=1)
        sql = "INSERT INTO postrider_append_many VALUES (?, randomblob(17), 'fail')"
    else:
        event.update(base64="e30=")
    if KIND == "mysql":
        sql = "CALL postrider_append_many(%s, 'fail')"
    connection.cursor().execute(sql, [json.dumps([event])])


class Order(declarative_base()):
    __tablename__ = "orders"
    id = Column(Integer, primary_key=True)
    event_id = Column(String(36), nullable=False)


def save_event_id_in_new_row(engine: Any) -> None:
    with Session(engine) as session, session.begin():
        order = Order()
        session.add(order)
        event = postrider.Event(key="k", topic="t", type="T", payload={})
        order.event_id = str(postrider.append(session, event))


def main() -> None:
    driver = {"postgres": "postgresql+psycopg", "mysql": "mysql+pymysql"}.get(KIND, KIND)
    engine = create_engine(f"{driver}://", creator=connect)
    Order.metadata.create_all(engine)
    connection = connect()
    # On MySQL, a rollback on a new key can deadlock its waiters, as docs/stores/mysql.md says.
    begin(connection, LEVELS[0])
    assert append(connection, LEVELS[0], [f"shared-{n}" for n in range(250)], True), errors
    connection.commit()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(compete_for_keys, range(4)))
    if KIND != "sqlite":
        overlap_transactions()
    attempt("an incomplete row", save_event_id_in_new_row, engine)
    begin(connection, LEVELS[0])
    attempt("an extra member", append_with_extra_member, connection)
    print(json.dumps({"calls": len(calls), "errors": errors}))


main()
