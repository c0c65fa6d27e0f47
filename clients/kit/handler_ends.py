"""Checks what an inbox does with a panic, a cancellation, a full pool and a late statement.

The events here have numbers from 10,000, which the other checks of the same database do not reach.
"""

from collections.abc import Callable
from functools import partial

from .careless import AUDIT, CAREFUL, count_effects, deliver
from .language import Driver
from .processes import Failure
from .report import expect
from .transactions import Session

# More than any test program's pool has connections.
WORKERS = 32
# With most drivers, more than a call has awaits, even if a program cancels twice at each.
CANCELLATIONS = 48
# With up to so many reads before it, a statement meets each of the inbox's own.
READS = 8
# An event that one of these handlers gets acknowledged must have both effects.
PARALLEL = (
    "first | {reads} second",
    "first | {reads} fail",
    "first second & {reads} fail",
    "first throw & {reads} second",
)


def _expect_effects(session: Session, numbers: range, wanted: tuple[int, int]) -> None:
    effects = count_effects(session)
    found = {number: (effects[2 * number], effects[2 * number + 1]) for number in numbers}
    others = {number: one for number, one in found.items() if one != wanted}
    expect(f"effects other than {wanted}", others, {})


def _check_panic(session: Session) -> None:
    results = deliver(session, [(10_000, "first panic")], hook=["retry", "skip"])
    results += deliver(session, [(10_000, "first panic"), (10_000, CAREFUL)])
    expect(f"results of {results}", [results[0], type(results[1]), results[2]], [False, str, True])
    _expect_effects(session, range(10_000, 10_001), (1, 1))


def _check_pool(session: Session) -> None:
    numbers = range(10_100, 10_100 + WORKERS)
    results = deliver(
        session, [(at, "first linger pool second") for at in numbers], workers=WORKERS
    )
    expect("results", results, [True] * WORKERS)
    _expect_effects(session, numbers, (1, 1))


def _check_late_after_failure(session: Session) -> None:
    results = deliver(session, [(10_200, "first throw ; second end"), (10_200, CAREFUL)])
    expect(f"the second result of {results}", results[1], True)
    _expect_effects(session, range(10_200, 10_201), (1, 1))


def _check_late_after_commit(session: Session) -> None:
    expect("results", deliver(session, [(10_300, "first ; second end")]), [True])
    _expect_effects(session, range(10_300, 10_301), (1, 0))


def _check_unawaited(session: Session, start: int, single: bool) -> None:
    """From 0 to 5 statements come first, so that one meets each of the inbox's own."""

    def play(offset: int, handler: str) -> tuple[range, list[bool]]:
        numbers = range(start + offset, start + offset + 6)
        plan = [(at, handler.format("read " * reads)) for reads, at in enumerate(numbers)]
        return numbers, [one is True for one in deliver(session, plan, single=single)]

    for offset, handler, wanted in (
        (0, "first & {} second", (1, 1)),
        (10, "first & {} fail", (0, 0)),
        (20, "first throw & {} second", (0, 0)),
    ):
        numbers, results = play(offset, handler)
        _expect_effects(session, numbers, wanted)
        expect(f"successes of {handler}", results, [wanted == (1, 1)] * 6)


def _check_parallel(session: Session) -> None:
    """Only the failed calls are repeated, because a driver may refuse parallel statements."""
    handlers = [one.format(reads="read " * reads) for one in PARALLEL for reads in range(READS)] * 4
    plan = list(enumerate(handlers, 10_800))
    results = deliver(session, plan)
    again = [(at, CAREFUL) for (at, _), one in zip(plan, results, strict=True) if one is not True]
    expect("results of the repeats", deliver(session, again), [True] * len(again))
    _expect_effects(session, range(10_800, 10_800 + len(plan)), (1, 1))


def _check_cancellation(session: Session, start: int, single: bool) -> str:
    """Cancels each call one await later than the last, until the calls end first."""
    cancelled = 0
    for first in range(start, start + 1000 - CANCELLATIONS, CANCELLATIONS):
        numbers = range(first, first + CANCELLATIONS)
        plan = [(at, f"{CAREFUL} cancel={at - start}") for at in numbers]
        plan += [(at, CAREFUL) for at in numbers]
        results = deliver(session, plan, single=single, audit=AUDIT)
        failed = [isinstance(one, str) for one in results]
        expect(f"a later call failed in {results}", any(failed[CANCELLATIONS:]), False)
        _expect_effects(session, numbers, (1, 1))
        cancelled += sum(failed)
        if not any(failed[CANCELLATIONS - 2 :]):
            expect("some call was cancelled", cancelled > 0, True)
            return f", {cancelled} calls cancelled"
    raise Failure("every call was cancelled, so the last awaits are untested")


def list_checks(driver: Driver, kind: str) -> dict[str, Callable[[Session], str | None]]:
    checks: dict[str, Callable[[Session], str | None]] = {
        "a panic is rolled back, and the hook decides": _check_panic
    }
    if kind != "sqlite" and driver.has("late statements", kind):
        checks["a statement after a failed handler has no effect"] = _check_late_after_failure
        if driver.has("late statements after a commit", kind):
            checks["a statement after the commit has no effect"] = _check_late_after_commit
    if kind != "postgres":
        return checks
    if driver.has("a shared pool", kind):
        checks["handlers can read through their own pool"] = _check_pool
    optional: dict[str, Callable[[Session], str | None]] = {
        "parallel statements": _check_parallel,
        "unawaited statements": partial(_check_unawaited, start=10_400, single=False),
        "unawaited statements on one connection": partial(
            _check_unawaited, start=10_500, single=True
        ),
        "cancellation": partial(_check_cancellation, start=11_000, single=False),
        "cancellation on one connection": partial(_check_cancellation, start=12_000, single=True),
    }
    return checks | {f"all or nothing under {name}": optional[name] for name in driver.offers}
