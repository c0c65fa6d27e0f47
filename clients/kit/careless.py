"""Turns a careless handler, given as a list of words, into a request for the test program."""

from collections import Counter
from typing import Any
from uuid import UUID

from .language import Json
from .transactions import FAILURES, Session

# Event N has the effects 2 N (`first`) and 2 N + 1 (`second`).
CAREFUL = "first second"
DISCONNECT = {
    "postgres": "SELECT pg_terminate_backend(pg_backend_pid())",
    "mysql": "KILL CONNECTION_ID()",
}
INSPECT = "DO $$ BEGIN ASSERT current_setting('enable_seqscan') = 'on'; END $$"
# A pool may roll back after the call has ended. Only a transaction that stays open takes a minute.
AUDIT = """DO $$ BEGIN
    FOR tries IN 1..3000 LOOP
        PERFORM pg_stat_clear_snapshot();
        PERFORM FROM pg_stat_activity WHERE datname = current_database() AND xact_start IS NOT NULL
            AND backend_type = 'client backend' AND pid <> pg_backend_pid();
        IF NOT FOUND THEN RETURN; END IF;
        PERFORM pg_sleep(0.02);
    END LOOP;
    RAISE 'a transaction stays open';
END $$"""
Plan = list[tuple[int, str]]


def _build_delivery(kind: str, number: int, handler: str) -> Json:
    """The handler does not await the words after `&`. Those after `;` come when its call has ended.

    The words after `|` run in parallel with those before, and the handler awaits both sides.
    `throw` and `panic` end the handler. `cancel=N` cancels the call at about its Nth await.
    """
    failure = FAILURES.get(kind, "ROLLBACK").replace("ORDERS", "orders")
    words: dict[str, Json] = {
        "first": {"text": f"INSERT INTO effects VALUES ({2 * number})"},
        "second": {"text": f"INSERT INTO effects VALUES ({2 * number + 1})"},
        "commit": {"text": "COMMIT", "own": True},
        "rollback": {"text": "ROLLBACK", "own": True},
        "end": {"text": "COMMIT"},
        "fail": {"text": failure},
        "swallow": {"text": failure, "catch": True},
        "disconnect": {"text": DISCONNECT.get(kind), "catch": "commit" not in handler},
        "linger": {"text": "DO $$ BEGIN PERFORM pg_sleep(0.2); END $$"},
        "inspect": {"text": INSPECT},
        "audit": {"text": AUDIT},
        "read": {"text": "SELECT 1"},
        "pool": {"text": "SELECT 1", "on": "pool"},
    }
    delivery: Json = {"id": str(UUID(int=number)), "steps": [], "end": "commit"}
    steps = delivery["steps"]
    for word in handler.split():
        if word in ("&", "|", ";"):
            steps = delivery["after" if word == ";" else "unawaited"] = []
            delivery["joins"] = "|" in handler
        elif word in ("throw", "panic"):
            delivery.update(end="rollback", panic=word == "panic")
        elif word.startswith("cancel="):
            delivery["cancel"] = int(word.removeprefix("cancel="))
        else:
            steps.append({"do": "sql"} | words[word])
    return delivery


def deliver(session: Session, plan: Plan, **options: object) -> list[Any]:
    """Returns for each delivery what the call returned, or the text of its error."""
    deliveries = [_build_delivery(session.store.db["kind"], *one) for one in plan]
    once = {"consumer": "careless", "workers": 1, "single": False} | options
    return session.commit(once=once | {"deliveries": deliveries})


def count_effects(session: Session) -> Counter[int]:
    return Counter(session.store.list_numbers("SELECT n FROM effects"))
