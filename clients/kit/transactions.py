"""Runs the cases through one driver, and judges what the relay delivers."""

import gzip
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from .cases import Case, compare, compare_all, complete, list_step_events
from .language import Json, Program
from .processes import ROOT
from .report import Report, expect
from .round_trips import record_turns
from .stores import Store, describe_postgres

# What ends a transaction on the server, as a deadlock or a full disk does.
FAILURES = {"postgres": "SELECT 1 / 0", "sqlite": "INSERT OR ROLLBACK INTO ORDERS VALUES (0), (0)"}


@dataclass
class Session:
    program: Program
    driver: str
    store: Store

    def build_request(self, **transaction: Any) -> Json:
        request = {"op": "transaction", "driver": self.driver, "db": self.store.db, "end": "commit"}
        request |= self.store.names | transaction
        # Runs on SQL Server share a database, so the table goes into the outbox's schema.
        is_shared = self.store.db["kind"] == "sqlserver"
        table = f"{self.store.names['schema']}.orders" if is_shared else "orders"
        failure = FAILURES.get(self.store.db["kind"], "ROLLBACK")
        request["steps"] = [
            step | {"text": step["text"].replace("FAIL", failure).replace("ORDERS", table)}
            if "text" in step
            else step
            for step in transaction["steps"]
        ]
        return request

    def commit(self, *steps: Json, **options: Any) -> list[Any]:
        return self.program.require(**self.build_request(steps=steps, **options))

    def play(self, case: Case) -> list[Json]:
        """Checks the answers, and returns the events that must be delivered."""
        events: list[Json] = []
        for transaction in case.transaction:
            answer = self.program.ask(**self.build_request(**transaction))
            what = f"error ({answer.get('message')!s:.1500})"
            found = (
                "*"
                if transaction.get("error") == "*" and "error" in answer
                else answer.get("error")
            )
            expect(what, found, transaction.get("error"))
            if "error" in transaction:
                events += Case("", [transaction]).list_events()
            elif copies := transaction.get("copies"):
                expect("handlers", sorted(answer["results"]), [False] * (copies - 1) + [True])
            elif once := transaction.get("once"):
                expect("whether the event is new", answer["results"], [once["returns"]])
                events += Case("", [transaction]).list_events()
            else:
                trace = transaction.get("traceparent")
                _check_steps(transaction["steps"], answer["results"], trace, events)
        return events if case.delivered is None else [events[at] for at in case.delivered]


def _read_time(event: Json) -> datetime | None:
    return datetime.fromisoformat(event["notBefore"]) if event.get("notBefore") else None


def _round_up(time: datetime | None) -> datetime | None:
    return time + timedelta(microseconds=-time.microsecond % 1000) if time else None


def _check_steps(
    steps: list[Json], results: list[Any], trace: str | None, events: list[Json]
) -> None:
    for step, result in zip(steps, results, strict=True):
        if "returns" in step:
            expect(step["do"], result, step["returns"])
            events += list_step_events(step)
        elif "lists" in step:
            expect("number of appended events", len(result), len(step["lists"]))
            for seen, at in zip(result, step["lists"], strict=True):
                compare(seen, events[at])
                expect("time", _read_time(seen), _round_up(_read_time(events[at])))
        elif "steps" in step:
            _check_steps(step["steps"], result, trace, events)
        elif appended := list_step_events(step):
            for event, id in zip(appended, [result] if "event" in step else result, strict=True):
                expect("id", id, event.get("id", id).lower())
                headers = event.get("headers", {})
                if trace and "traceparent" not in map(str.lower, headers):
                    headers = headers | {"traceparent": trace}
                events.append(event | {"id": id, "headers": headers})


def check_cases(report: Report, prefix: str, session: Session, cases: list[Case]) -> None:
    session.commit({"do": "sql", "text": "CREATE TABLE ORDERS (id integer PRIMARY KEY)"})
    played = []
    for case in cases:
        with report.guard(f"{prefix}/{case.name}"):
            played.append((case, session.play(case)))
    # It enters the outbox behind all other events: those that are due have its key and are older.
    last = complete({"notBefore": "2020-01-01T00:00:00Z"}, "last")
    [last_id] = session.commit({"do": "append", "event": last})
    lines = session.store.deliver(last_id)
    expect("cancel after delivery", session.commit({"do": "cancel", "id": last_id}), [False])
    for case, events in played:
        with report.case(f"{prefix}/{case.name}"):
            topics = {event["topic"] for event in case.list_events()}
            compare_all([line for line in lines if line["topic"] in topics], events)
    topics = {event["topic"] for case in cases for event in case.list_events()}
    others = [line["id"] for line in lines if line["topic"] not in topics]
    expect("events of no case", others, [last_id])


def check_older_schema(session: Session) -> None:
    """The last release without events for later must not take one for an ordinary event."""
    with closing(sqlite3.connect(session.store.db["path"])) as db:
        dump = (ROOT / "harness/releases/1516d68/stores/sqlite.dump.gz").read_bytes()
        db.executescript(gzip.decompress(dump).decode())
    session.commit({"do": "sql", "text": "DELETE FROM postrider_inbox"})
    step = {"do": "append", "event": complete({"notBefore": "2999-01-01T00:00:00Z"}, "older")}
    answer = session.program.ask(**session.build_request(steps=[step]))
    expect(f"error in {answer!r:.500}", answer.get("error"), "other")


def check_committed_on_mysql(session: Session) -> None:
    """One payload is longer than either server lets GROUP_CONCAT be by default."""
    events = [complete({"bytes": "a" * size}, "listed") for size in (1, 600_000, 2, 3, 4)]
    [moved] = session.commit({"do": "appendAll", "events": events[:2]})
    session.store.deliver(*moved)
    [waiting] = session.commit({"do": "appendAll", "events": events[2:]})
    # An append that was killed leaves such a draft.
    claim = f"postrider_ids WHERE id = x'{waiting.pop().replace('-', '')}'"
    session.store.execute(f"DELETE FROM {claim}")
    # A driver may keep the statement prepared, and its hints must apply again.
    [_, listed] = session.commit({"do": "committed"}, {"do": "committed"})
    expect("ids", [one["id"] for one in listed], moved + waiting)
    for seen, event, id in zip(listed, events, moved + waiting, strict=False):
        compare(seen, event | {"id": id})


def check_round_trips(session: Session, wanted: int) -> None:
    """Counts between two marked appends. An earlier one lets the driver prepare its statement."""
    sizes = {"prepare": 2, "mark-before": 2, "thousand": 1000, "mark-after": 2}
    steps = [
        {"do": "appendAll", "events": [complete({}, topic, at) for at in range(size)]}
        for topic, size in sizes.items()
    ]
    db = session.store.db
    with record_turns(db["port"]) as (port, turns):
        session.commit(*steps, db=describe_postgres(port, db["name"]))
    [before] = [at for at, turn in enumerate(turns) if b"mark-before" in turn]
    [after] = [at for at, turn in enumerate(turns) if b"mark-after" in turn]
    # A driver that cannot tell whether its transaction is open also asks before the last append.
    expect("round trips", after - before - wanted, wanted)
    saved = session.store.query("SELECT count(*) FROM postrider.outbox WHERE topic = 'thousand'")
    expect("saved events", saved, "1000")
