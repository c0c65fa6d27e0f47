"""Handles each event once: its id, the reader's cursor and the handler's changes are one commit."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from inspect import isawaitable
from time import monotonic
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack, cast, overload

from ._attempt import Attempt, Move, Run, Unfinished, find_cursor_name
from ._calls import DEFAULT, Call, Outbox, Ping, PruneInbox, ReadCursor
from ._drivers import AsyncTransaction, Transaction, run, run_async
from ._errors import Error
from ._events import Message
from ._feed import Feed, Step, log
from ._loan import lend
from ._transactions import begin, begin_async
from ._types import Engine, OpaquePool, Pool, SessionMaker

Handler = Callable[[Any, Message], object]
AsyncHandler = Callable[[Any, Message], Awaitable[object]]
Decision = Literal["retry", "skip", "stop"]

# One call in a hundred prunes. Chance needs no state, so short processes prune too.
_PRUNE_CHANCE = 0.01
# Each try discards one dead connection, and a usual pool has fewer than this.
_TRIES = 20
_RETRY_SECONDS = 5
_LOST = (
    "the handler's transaction was rolled back, or it committed and another attempt took over;"
    " leave the transaction open, and let the database's errors escape"
)
_COMMITTED = "; its handler has committed some work, which a retry repeats"


@dataclass(frozen=True)
class Failure:
    """What `on_failure` decides about. `attempt` starts at 1 in each call."""

    event: Message
    place: str
    error: Exception
    attempt: int

    def __str__(self) -> str:
        return f"event {self.event.id} (key {self.event.key}, {self.place})"


class _Options(TypedDict, total=False):
    keep: timedelta
    outbox: Outbox
    on_failure: Callable[[Failure], Decision | Awaitable[Decision]] | None


@dataclass(frozen=True)
class _Settings:
    db: Any
    consumer: str
    _: KW_ONLY
    keep: timedelta = timedelta(days=14)
    outbox: Outbox = DEFAULT
    on_failure: Callable[[Failure], Decision | Awaitable[Decision]] | None = None

    def __post_init__(self) -> None:
        PruneInbox(self.consumer, self.keep)  # It checks both.


class _Stopped(BaseException):
    """The reader's `stop` is set."""


class _Receiver:
    """One call of an inbox."""

    is_async = True

    def __init__(self, inbox: _Settings, handler: Handler) -> None:
        self.inbox, self._handler = inbox, handler
        self._outlasts_outages = False

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[tuple[Any, Run]]:
        async with begin_async(self.inbox.db) as tx:
            yield tx, lambda call: run_async(tx, self.inbox.outbox, call)

    async def settle(self, result: object) -> object:
        return await result if isawaitable(result) else result

    async def handle(self, tx: Any, event: Message) -> None:
        await cast(AsyncHandler, self._handler)(tx, event)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def fetch(self, feed: Feed, cursor: str) -> list[Step]:
        return await asyncio.to_thread(feed.fetch, cursor)

    async def read(self, feed: Feed) -> None:
        self._outlasts_outages = self.inbox.on_failure is not None
        consumer = self.inbox.consumer
        name = await self._transact(lambda _, run: find_cursor_name(run, consumer, feed.filter))
        while True:
            await self.sleep(feed.pause)
            cursor = await self._transact(lambda _, run: run(ReadCursor(name)))
            for after, event in await self.fetch(feed, cursor):
                await self.sleep(0)
                move = Move(name, cursor, after)
                await (self.deliver(event, move) if event else self._pass(move))
                if move.is_overtaken:
                    break
                cursor = after

    async def deliver(self, event: Message, move: Move | None = None) -> bool:
        hook, number = self.inbox.on_failure, 0
        while True:
            number += 1
            attempt = Attempt(self.inbox.consumer, event.id)
            try:
                is_new = await self._try(attempt, event, move)
            except Exception as error:
                place = f"topic {event.topic}" + (f", cursor {move.after}" if move else "")
                failure = Failure(event, place, error, number)
                await self._explain(attempt, failure)
                decision = await self.settle(hook(failure)) if hook and attempt.has_begun else None
                if isinstance(decision, str) and decision not in ("retry", "skip", "stop"):
                    problem = f"on_failure returned {decision!r}"
                    raise ValueError(f'{problem}; return "retry", "skip" or "stop"') from error
                if decision not in ("retry", "skip"):
                    raise
                # The repr of a UnicodeDecodeError would show the whole payload.
                cause = f"{type(error).__name__}: {error}"
                log.warning("%s failed; the inbox will %s it: %s", failure, decision, cause)
            else:
                await self._prune_sometimes()
                return is_new
            if decision == "skip":
                if move:
                    await self._pass(move)
                return False
            await self.sleep(0.05 * 2 ** min(number, 9))

    async def _try(self, attempt: Attempt, event: Message, move: Move | None) -> bool:
        is_finishing = False

        async def finish(_tx: object, run: Run) -> bool:
            nonlocal is_finishing
            if not await attempt.finish(run):
                is_finishing = False
                raise Error("inbox.transaction", _LOST)
            if move:
                await move.save(run)
            is_finishing = False
            return True

        async def work(tx: object, run: Run) -> bool:
            nonlocal is_finishing
            if move and not await move.lock(run):
                return False
            if not await attempt.claim(run):
                if move:
                    await move.save(run)
                return False
            if self.inbox.on_failure and event.type == "postrider.malformed":
                raise Error("message.invalid", "the sender cannot read this row of its outbox")
            with lend(tx, self.is_async) as (view, loan):
                await self.handle(view, event)
                is_finishing = True
                loan.take_use()
                await finish(tx, run)
                # Statements that the handler has not awaited belong to this transaction too.
                while loan.take_use():
                    await run(Ping())
            return True

        try:
            return await self._transact(work, attempt)
        except Error as error:
            if not is_finishing or error.code != "inbox.transaction":
                raise
        # The handler has ended its transaction. The marks show whether it committed.
        return await self._transact(finish, attempt)

    async def _explain(self, attempt: Attempt, failure: Failure) -> None:
        note = f"postrider: {failure} failed"
        if attempt.has_begun:
            with suppress(Exception):  # A mark of a past attempt does no harm.
                async with self.begin() as (_, run):
                    note += _COMMITTED * await attempt.remove_own_mark(run)
        # A frozen exception refuses add_note.
        vars(failure.error).setdefault("__notes__", []).append(note)

    async def _pass(self, move: Move) -> None:
        async def work(_tx: object, run: Run) -> None:
            if await move.lock(run):
                await move.save(run)

        await self._transact(work)

    async def _transact[T](
        self, work: Callable[[Any, Run], Awaitable[T]], attempt: Attempt | None = None
    ) -> T:
        """Until a handler has begun, a retry repeats nothing but the inbox's own statements."""
        tries, deadline = 0, 0.0
        while True:
            try:
                async with self.begin() as (tx, run):
                    return await work(tx, run)
            except Exception as error:
                is_refusal = isinstance(error, Error) and error.code != "inbox.locked"
                if is_refusal or isinstance(error, TypeError) or (attempt and attempt.has_begun):
                    raise
                tries, deadline = tries + 1, deadline or monotonic() + _RETRY_SECONDS
                is_outage = tries >= _TRIES or monotonic() > deadline
                if is_outage and not self._outlasts_outages:
                    raise
                if is_outage:
                    log.warning("cannot use the inbox's database; retrying: %s", error)
                is_slow = is_outage or isinstance(error, Unfinished)
            await self.sleep(1 if is_slow else random.uniform(0, 0.01 * tries))

    async def _prune_sometimes(self) -> None:
        try:
            if random.random() < _PRUNE_CHANCE:
                async with self.begin() as (_, run):
                    await run(PruneInbox(self.inbox.consumer, self.inbox.keep))
        except Exception as error:  # The event is handled, so its call must not fail.
            log.warning("cannot prune the inbox: %s", error)


class _BlockingReceiver(_Receiver):
    """Its coroutines never pause, so they need no event loop."""

    is_async = False

    def __init__(self, inbox: _Settings, handler: Handler, stop: threading.Event | None) -> None:
        super().__init__(inbox, handler)
        self._stop = stop or threading.Event()

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[tuple[Any, Run]]:
        async def run_call[T](call: Call[T]) -> T:
            return run(tx, self.inbox.outbox, call)

        with begin(self.inbox.db) as tx:
            yield tx, run_call

    async def settle(self, result: object) -> object:
        if isawaitable(result):
            raise TypeError("an async handler or hook needs postrider.aio.Inbox")
        return result

    async def handle(self, tx: Any, event: Message) -> None:
        await self.settle(self._handler(tx, event))

    async def sleep(self, seconds: float) -> None:
        if self._stop.wait(seconds):
            raise _Stopped

    async def fetch(self, feed: Feed, cursor: str) -> list[Step]:
        return feed.fetch(cursor)


def _complete[T](work: Coroutine[Any, Any, T]) -> T:
    try:
        work.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    except RuntimeError as error:
        # The caller must get the handler's own exception, which a coroutine has wrapped.
        if error.args == ("coroutine raised StopIteration",) and error.__cause__:
            vars(error.__cause__).update(vars(error))
            raise error.__cause__ from None
        raise
    raise AssertionError("a blocking receiver never pauses")


class Inbox[Tx = Any](_Settings):
    """A consumer's inbox. It remembers ids for the time `keep`.

    `db` is a pool, SQLAlchemy's engine or session maker, or a connection or session with no open
    transaction. A handler gets the connection or session, and the event. After a handler has
    failed, `on_failure` returns "retry", "skip" or "stop". Without it, the inbox stops.
    """

    if TYPE_CHECKING:

        @overload
        def __init__(
            self: Inbox[Any], db: OpaquePool, consumer: str, **options: Unpack[_Options]
        ) -> None: ...

        @overload
        def __init__[T](
            self: Inbox[T],
            db: Pool[T] | SessionMaker[T],
            consumer: str,
            **options: Unpack[_Options],
        ) -> None: ...

        @overload
        def __init__[Single: Transaction](
            self: Inbox[Single], db: Single, consumer: str, **options: Unpack[_Options]
        ) -> None: ...

        @overload
        def __init__[T](
            self: Inbox[T], db: Engine[T], consumer: str, **options: Unpack[_Options]
        ) -> None: ...

        def __init__(self, db: Any, consumer: str, **options: Any) -> None: ...

    def handle_once(self, event: Message, handler: Callable[[Tx, Message], object]) -> bool:
        """Runs the handler in a transaction, and commits. False for a repeated or skipped event."""
        return _complete(_BlockingReceiver(self, handler, None).deliver(event))

    def read_feed(
        self,
        url: str,
        handler: Callable[[Tx, Message], object],
        *,
        token: str | None = None,
        restart_when_gone: bool = False,
        stop: threading.Event | None = None,
    ) -> None:
        """Handles each event of the HTTP feed once, until `stop` is set or the handler fails."""
        feed = Feed(url, token, restart_when_gone)
        with suppress(_Stopped):
            _complete(_BlockingReceiver(self, handler, stop).read(feed))


class AsyncInbox[Tx = Any](_Settings):
    """`postrider.Inbox` for asyncio."""

    if TYPE_CHECKING:

        @overload
        def __init__(
            self: AsyncInbox[Any], db: OpaquePool, consumer: str, **options: Unpack[_Options]
        ) -> None: ...

        @overload
        def __init__[T](
            self: AsyncInbox[T],
            db: Pool[Awaitable[T]] | SessionMaker[T],
            consumer: str,
            **options: Unpack[_Options],
        ) -> None: ...

        @overload
        def __init__[Single: AsyncTransaction](
            self: AsyncInbox[Single],
            db: Single,
            consumer: str,
            **options: Unpack[_Options],
        ) -> None: ...

        @overload
        def __init__[T](
            self: AsyncInbox[T], db: Engine[T], consumer: str, **options: Unpack[_Options]
        ) -> None: ...

        def __init__(self, db: Any, consumer: str, **options: Any) -> None: ...

    async def handle_once(
        self, event: Message, handler: Callable[[Tx, Message], Awaitable[object]]
    ) -> bool:
        """Runs the handler in a transaction, and commits. False for a repeated or skipped event."""
        return await _Receiver(self, handler).deliver(event)

    async def read_feed(
        self,
        url: str,
        handler: Callable[[Tx, Message], Awaitable[object]],
        *,
        token: str | None = None,
        restart_when_gone: bool = False,
    ) -> None:
        """Handles each event of the HTTP feed once, until it is cancelled or the handler fails."""
        await _Receiver(self, handler).read(Feed(url, token, restart_when_gone))
