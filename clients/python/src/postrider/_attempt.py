"""One attempt at an event. The page "Receive events" explains the marks.

Invariant: an event is handled if the inbox has its id, and no mark says that it is unfinished.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any
from uuid import uuid4

from ._calls import (
    AddMark,
    Call,
    DisableSeqScan,
    FirstTime,
    ReadCursor,
    RemoveMark,
    RemoveMarkAt,
    SaveCursor,
)
from ._errors import Error

# Runs a call in the current transaction.
Run = Callable[[Call[Any]], Awaitable[Any]]

_BUSY = "another handler has this event; try again"


class Unfinished(Error):
    """Another attempt's handler has committed, and may be about to return."""


def _name_row(kind: str, consumer: str, detail: object) -> str:
    digest = sha256(f"{consumer}\n{detail}".encode()).hexdigest()
    return f"postrider:{kind}:{digest}"


async def find_cursor_name(run: Run, consumer: str, filter: str) -> str:
    """The first filter keeps the consumer's own row, whose stored cursor names no filter."""
    owner = _name_row("filter", consumer, "")
    if await run(SaveCursor(owner, filter, "")) or await run(ReadCursor(owner)) == filter:
        return consumer
    return _name_row("cursor", consumer, filter)


@dataclass
class Move:
    """A reader's step from one cursor to the next."""

    name: str
    before: str
    after: str
    is_overtaken: bool = False
    _is_retry: bool = False

    async def lock(self, run: Run) -> bool:
        """A retry looks first, since under REPEATABLE READ it would lose to a busy reader again."""
        is_retry, self._is_retry = self._is_retry, True
        self.is_overtaken = (
            is_retry and await run(ReadCursor(self.name)) != self.before
        ) or not await run(SaveCursor(self.name, self.before, self.before))
        return not self.is_overtaken

    async def save(self, run: Run) -> None:
        await run(SaveCursor(self.name, self.after, self.before))


class Attempt:
    def __init__(self, consumer: str, id: Any) -> None:
        self._record = FirstTime(consumer, id)
        self._unfinished = _name_row("unfinished", consumer, self._record.id)
        self._own = _name_row("attempt", consumer, uuid4())
        self._added: dict[str, str] = {}
        self._has_waited = False
        self._is_kept = False
        self.has_begun = False

    async def claim(self, run: Run) -> bool:
        """Returns whether the handler must run. Duplicates wait for this transaction."""
        is_new = await run(self._record)
        is_unmarked = await self._add_mark(run, self._unfinished)
        if not (is_unmarked or self._has_waited):
            self._has_waited = True
            raise Unfinished("inbox.locked", _BUSY)
        # Writing an old mark anew locks it. A repeated event must leave no mark.
        if not (is_new and is_unmarked):
            is_removed = await self._remove_mark(run, self._unfinished)
            if not (is_removed and (is_unmarked or await self._add_mark(run, self._unfinished))):
                self._has_waited = False
                raise Error("inbox.locked", _BUSY)
            if is_unmarked:
                return False
        await self._add_mark(run, self._own)
        self.has_begun = True
        return True

    async def finish(self, run: Run) -> bool:
        """Returns False after a rollback, or if another attempt has taken the event over."""
        self._is_kept = self._is_kept or (
            await self.remove_own_mark(run) and await self._remove_mark(run, self._unfinished)
        )
        return self._is_kept

    async def remove_own_mark(self, run: Run) -> bool:
        return await self._remove_mark(run, self._own)

    async def _add_mark(self, run: Run, name: str) -> bool:
        self._added[name] = await run(AddMark(name))
        return self._added[name] not in ("false", "0")

    async def _remove_mark(self, run: Run, name: str) -> bool:
        """Under SERIALIZABLE, a search by name takes predicate locks that fail other handlers."""
        if (ctid := self._added[name]).startswith("("):
            return bool(await run(RemoveMarkAt(ctid, name, await run(DisableSeqScan()))))
        return bool(await run(RemoveMark(name)))
