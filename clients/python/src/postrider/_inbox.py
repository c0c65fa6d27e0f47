"""Handles each event once: its id, the reader's cursor and the handler's changes are one commit."""

import asyncio
import random
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from inspect import isawaitable
from typing import Any

from ._calls import DEFAULT, FirstTime, Outbox, PruneInbox, ReadCursor, SaveCursor
from ._drivers import run, run_async
from ._errors import Error
from ._events import Message
from ._feed import Feed, log
from ._transactions import begin, begin_async

Handler = Callable[[Any, Message], object]
AsyncHandler = Callable[[Any, Message], Awaitable[object]]

# One call in a hundred prunes. Chance needs no state, so short processes prune too.
_PRUNE_CHANCE = 0.01


def _check_still_recorded(is_new: bool) -> None:
    """A handler that swallowed a database's error may have lost the transaction."""
    if is_new:
        text = "the handler's transaction was rolled back; let the database's errors escape"
        raise Error("inbox.transaction", text)


@contextmanager
def _pruning() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # The event is handled, so its call must not fail.
        log.warning("cannot prune the inbox: %s", error)


@dataclass(frozen=True)
class _Settings:
    db: Any
    consumer: str
    _: KW_ONLY
    keep: timedelta = timedelta(days=14)
    outbox: Outbox = DEFAULT

    def __post_init__(self) -> None:
        PruneInbox(self.consumer, self.keep)  # It checks both.


class Inbox(_Settings):
    """A consumer's inbox. It remembers ids for the time `keep`.

    `db` is a connection or session with no open transaction, or SQLAlchemy's engine or session
    maker. A handler gets the connection or session, and the event.
    """

    def handle_once(self, event: Message, handler: Handler) -> bool:
        """Runs the handler in a transaction, and commits. Returns False for a repeated event."""
        with begin(self.db) as tx:
            is_new = self._handle(tx, event, handler)
        self._prune_sometimes()
        return is_new

    def read_feed(
        self,
        url: str,
        handler: Handler,
        *,
        token: str | None = None,
        restart_when_gone: bool = False,
        stop: threading.Event | None = None,
    ) -> None:
        """Handles each event of the HTTP feed once, until `stop` is set or the handler fails."""
        feed, stop = Feed(url, token, restart_when_gone), stop or threading.Event()
        while not stop.wait(feed.pause):
            with begin(self.db) as tx:
                cursor = run(tx, self.outbox, ReadCursor(self.consumer))
            for after, event in feed.fetch(cursor):
                with begin(self.db) as tx:
                    save = SaveCursor(self.consumer, after, cursor)
                    if stop.is_set() or not run(tx, self.outbox, save):
                        break
                    if event:
                        self._handle(tx, event, handler)
                cursor = after
                self._prune_sometimes()

    def _handle(self, tx: Any, event: Message, handler: Handler) -> bool:
        record = FirstTime(self.consumer, event.id)
        if not run(tx, self.outbox, record):
            return False
        if isawaitable(handler(tx, event)):
            raise TypeError("an async handler needs postrider.aio.Inbox")
        _check_still_recorded(run(tx, self.outbox, record))
        return True

    def _prune_sometimes(self) -> None:
        if random.random() < _PRUNE_CHANCE:
            with _pruning(), begin(self.db) as tx:
                run(tx, self.outbox, PruneInbox(self.consumer, self.keep))


class AsyncInbox(_Settings):
    """`postrider.Inbox` for asyncio."""

    async def handle_once(self, event: Message, handler: AsyncHandler) -> bool:
        """Runs the handler in a transaction, and commits. Returns False for a repeated event."""
        async with begin_async(self.db) as tx:
            is_new = await self._handle(tx, event, handler)
        await self._prune_sometimes()
        return is_new

    async def read_feed(
        self,
        url: str,
        handler: AsyncHandler,
        *,
        token: str | None = None,
        restart_when_gone: bool = False,
    ) -> None:
        """Handles each event of the HTTP feed once, until it is cancelled or the handler fails."""
        feed = Feed(url, token, restart_when_gone)
        while True:
            await asyncio.sleep(feed.pause)
            async with begin_async(self.db) as tx:
                cursor = await run_async(tx, self.outbox, ReadCursor(self.consumer))
            for after, event in await asyncio.to_thread(feed.fetch, cursor):
                async with begin_async(self.db) as tx:
                    save = SaveCursor(self.consumer, after, cursor)
                    if not await run_async(tx, self.outbox, save):
                        break
                    if event:
                        await self._handle(tx, event, handler)
                cursor = after
                await self._prune_sometimes()

    async def _handle(self, tx: Any, event: Message, handler: AsyncHandler) -> bool:
        record = FirstTime(self.consumer, event.id)
        if not await run_async(tx, self.outbox, record):
            return False
        await handler(tx, event)
        _check_still_recorded(await run_async(tx, self.outbox, record))
        return True

    async def _prune_sometimes(self) -> None:
        if random.random() < _PRUNE_CHANCE:
            with _pruning():
                async with begin_async(self.db) as tx:
                    await run_async(tx, self.outbox, PruneInbox(self.consumer, self.keep))
