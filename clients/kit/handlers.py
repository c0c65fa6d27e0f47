"""Gives an inbox careless handlers, and judges their effects in the database."""

import random
from collections import Counter
from collections.abc import Callable
from typing import Any
from uuid import UUID, uuid4

from . import feed_reader, handler_ends
from .careless import CAREFUL, Plan, count_effects, deliver
from .language import Driver, Program
from .report import Report, expect
from .stores import Store
from .transactions import Session

CARELESS = (
    "first throw",
    "first panic",
    "first commit throw",
    "first commit second",
    "first commit second throw",
    "first second commit",
    "first rollback",
    "first swallow",
    "first disconnect",
    "first commit disconnect",
)
# At each commit, it sees what the inbox's statements have left behind.
REFUSE_PREDICATE_LOCKS = """
CREATE FUNCTION inspect() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    ASSERT current_setting('transaction_isolation') = 'serializable', 'another isolation level';
    ASSERT current_setting('enable_seqscan') = 'on', 'a changed setting';
    ASSERT NOT EXISTS (SELECT FROM pg_locks WHERE mode = 'SIReadLock' AND virtualtransaction IN (
        SELECT virtualxid FROM pg_locks WHERE pid = pg_backend_pid())), 'a predicate lock';
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER inspect AFTER INSERT ON postrider_inbox INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION inspect();
ANALYZE postrider_inbox
"""


def _check_endings(session: Session) -> None:
    plan = [(1, "first commit throw"), (2, "first rollback"), (3, "first second commit")]
    results = deliver(session, plan + [(number, CAREFUL) for number in (1, 2, 3, 1, 2)])
    expect(f"results of {results}", results[2:], [True, True, True, False, False, False])
    for text in ("own ", f"event {UUID(int=1)} (key k, topic t)", "has committed"):
        expect(f"{text!r} is in {results[0]!r}", text in results[0], True)
    expect(f"the event is in {results[1]!r}", str(UUID(int=2)) in results[1], True)
    effects = count_effects(session)
    expect("effects", [effects[at] for at in range(2, 8)], [2, 1, 1, 1, 1, 1])
    marks = "SELECT count(*) FROM postrider_inbox WHERE consumer LIKE 'postrider:%'"
    expect("marks that are left", session.store.list_numbers(marks), [0])


def _check_skip(session: Session) -> None:
    results = deliver(session, [(4, "first throw"), (4, CAREFUL)], hook=["skip"])
    expect("results and effects", [*results, count_effects(session)[8]], [False, True, 1])


def _check_one_connection(session: Session) -> None:
    plan = [(at, CAREFUL if at % 2 else "first throw") for at in range(10, 26)]
    results, effects = deliver(session, plan, workers=4, single=True), count_effects(session)
    found = [(one is True, effects[2 * at]) for at, one in enumerate(results, 10)]
    expect(f"successes and effects of {results}", found, [(False, 0), (True, 1)] * 8)


def _check_conflict(session: Session) -> None:
    alter = f"ALTER DATABASE {session.store.db['name']} SET default_transaction_isolation ="
    session.store.execute(f"{alter} 'repeatable read'")
    results = deliver(session, [(5, "first linger")] * 3, workers=3)
    session.store.execute(f"{alter} DEFAULT")
    expect("results", Counter(results), {True: 1, False: 2})


def _check_serializable(session: Session) -> None:
    store = session.store
    alter = f"ALTER DATABASE {store.db['name']} SET default_transaction_isolation ="
    store.execute(f"{alter} serializable")
    try:
        plan = [(7, "first commit throw"), (8, "first rollback"), (9, "first commit")]
        results = deliver(session, plan + [(number, "inspect") for number in (7, 8, 9)])
        expect(f"results of {results}", results[2:], [True, True, True, False])
        store.execute(REFUSE_PREDICATE_LOCKS)
        results = deliver(session, [(at, CAREFUL) for at in range(30, 46)] * 2, workers=4)
        expect("results", Counter(results), {True: 16, False: 16})
    finally:
        store.execute(f"{alter} DEFAULT; DROP FUNCTION IF EXISTS inspect CASCADE")


def _check_disconnect(session: Session) -> None:
    results = deliver(session, [(6, "first disconnect"), (6, CAREFUL)])
    expect(f"result and effects of {results}", [results[1], count_effects(session)[12]], [True, 1])


def _list_habits(driver: Driver, kind: str, can_reconnect: bool) -> list[str]:
    habits = [one for one in CARELESS if can_reconnect or "disconnect" not in one]
    if kind != "postgres":
        return habits
    if driver.has("a shared pool", kind):
        habits.append("first pool second")
    if driver.has("late statements", kind):
        habits.append("first throw ; second end")
    if "unawaited statements" in driver.offers:
        habits += ["first & read second", "first & read fail", "first throw & read second"]
    if "cancellation" in driver.offers:
        habits += [CAREFUL + " cancel={awaits}"] * 3
    if "parallel statements" in driver.offers:
        habits += handler_ends.PARALLEL
    return habits


def _choose_handler(chance: random.Random, habits: list[str], share: float) -> str:
    if chance.random() >= share:
        return CAREFUL
    reads = "read " * chance.randrange(handler_ends.READS)
    awaits = chance.randrange(handler_ends.CANCELLATIONS)
    return chance.choice(habits).format(reads=reads, awaits=awaits)


def _deliver_and_audit(session: Session, plan: Plan) -> list[Any]:
    """The pool ends with its request, so a last handler looks for transactions that stay open."""
    if session.store.db["kind"] != "postgres":
        return deliver(session, plan, workers=16)
    *results, audit = deliver(session, [*plan, (uuid4().int, "audit")], workers=16)
    expect("result of the search for open transactions", audit, True)
    return results


def _check_careless(session: Session, size: int, habits: list[str]) -> str:
    """Like a broker, it repeats some events, and each event until one call has returned."""
    chance = random.Random(size)
    events = waiting = list(range(100, 100 + size))
    committed: Counter[int] = Counter()
    outcomes: Counter[object] = Counter()
    # The last rounds are careful, so that every event must get through.
    for share in (0.3, 0.3, 0, 0):
        plan = [
            (number, _choose_handler(chance, habits, share))
            for number in waiting
            for _ in range(chance.choice((1, 1, 1, 2)))
        ]
        # One request must be answered within the kit's time limit.
        batches = [plan[at : at + 500] for at in range(0, len(plan), 500)]
        results = [one for batch in batches for one in _deliver_and_audit(session, batch)]
        acknowledged = set()
        for (number, handler), result in zip(plan, results, strict=True):
            outcomes[result if isinstance(result, bool) else "failed"] += 1
            if isinstance(result, bool):
                acknowledged.add(number)
            elif "commit" in handler:
                # After a commit, some drivers commit each further statement too.
                committed.update([2 * number] + [2 * number + 1] * ("second" in handler))
        if not (waiting := [number for number in waiting if number not in acknowledged]):
            break
    expect(f"events that never got through ({results!r:.900})", waiting, [])
    effects, wanted = count_effects(session), range(2 * events[0], 2 * events[-1] + 2)
    expect("lost effects", [at for at in wanted if not effects[at]], [])
    expect("repeated effects", [at for at in wanted if effects[at] > 1 + committed[at]], [])
    twice = sum(effects[at] > 1 for at in wanted)
    return (
        f", {outcomes[True]} handled, {outcomes[False]} repeats, {outcomes['failed']} failures,"
        f" {twice} effects repeated by a handler's own commit"
    )


def check_handlers(
    report: Report,
    prefix: str,
    program: Program,
    driver: Driver,
    create: Callable[[], Store],
    size: int,
) -> None:
    kind = prefix.rpartition("/")[2]
    can_reconnect = kind != "sqlite" and driver.has("reconnection", kind)
    habits = _list_habits(driver, kind, can_reconnect)
    checks: dict[str, Callable[[Session], str | None]] = {
        "only a handler that returns and keeps its work counts": _check_endings,
        "a skipped event stays unhandled": _check_skip,
        "workers take turns on one connection": _check_one_connection,
        "each filter has its own cursor": feed_reader.check_filters,
        "a reader acknowledges its saved cursor": feed_reader.check_acknowledgements,
        "the hook retries, skips or stops": feed_reader.check_hook,
        "a handler's commit does not move the cursor": feed_reader.check_committed_cursor,
        f"careless handlers get {size} events": lambda s: _check_careless(s, size, habits),
    }
    checks |= handler_ends.list_checks(driver, kind)
    if can_reconnect:
        checks["a dead connection is replaced"] = _check_disconnect
    if kind == "postgres":
        checks["a conflict over an id is retried"] = _check_conflict
    if kind == "postgres" and driver.has("the default isolation", kind):
        checks["marks take no predicate lock under SERIALIZABLE"] = _check_serializable
    checks = {f"{prefix}/inbox/{name}": check for name, check in checks.items()}
    if names := list(filter(report.wants, checks)):
        session = Session(program, driver.name, create())
        feed_reader.install_inbox(session)
        session.store.execute(
            "CREATE TABLE effects (n integer); CREATE TABLE orders (id integer PRIMARY KEY)"
            + "; PRAGMA journal_mode = WAL" * (kind == "sqlite")
        )
        for name in names:
            with report.guard(name):
                report.add(name, "ok", checks[name](session) or "")
