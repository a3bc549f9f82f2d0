"""Following the values of many keys in a result store, from a synchronous caller."""

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from corgi import Corgi, CorgiError, Message
from corgi._internal import CallAbandonedError, limits
from corgi.base.support.backoff import Backoff
from corgi.contrib import jobs
from corgi.contrib.celery.errors import ResultNotRead, timed_out
from corgi.contrib.celery.outages import RECONNECT_S, History, history_of, reachable

AT_ONCE = 256  # concurrent requests; further keys take turns
WAIT_S = 10.0
TURN_S = 0.25  # the wait for one key while others have to take turns
RETRY_S = (0.1, 0.5)

Change = tuple[bytes, bytes]  # a key and its value


class Watch:
    """Reports the current value of each key, and then every new value. It waits through an outage.

    After the deadline, a call continues only while the cluster keeps answering, and otherwise raises Celery's
    `TimeoutError`. So many results that are already stored can be read, however short the timeout is.
    """

    def __init__(self, client: jobs.ProcessClient, store: jobs.ResultStore, keys: list[bytes], deadline: float) -> None:
        self._deadline = deadline
        self._answers = 0
        self._client = client
        self._store = store
        self._offsets = dict.fromkeys(keys, -1)  # of the last record seen, for the keys that are still wanted
        self._history: History | None = None  # that the offsets belong to
        self._changes: list[Change] = []
        self._changed = asyncio.Event()
        self._error: CorgiError | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def current(self, *, history: bool, wait_s: float = 0) -> list[Change]:
        """Return the values that the keys have now. With `history`, earlier stored values come first.

        Otherwise, if there is only one key, wait up to `wait_s` for its first value. That saves a request.
        """
        return self._call(lambda: self._current(history, wait_s)) if self._offsets else []

    def next(self, timeout_s: float) -> list[Change]:
        """Return the values that were stored since the last call. Wait for one until the timeout."""
        return self._call(lambda: self._next(timeout_s))

    def drop(self, key: bytes) -> None:
        """Stop following a key."""
        self._offsets.pop(key, None)

    def close(self) -> None:
        """Stop following all keys. This does not wait, so the garbage collector may call it in any thread."""
        self._offsets = {}
        if self._tasks:
            with suppress(CorgiError):
                self._client.post(self._cancel)

    def _call(self, function: Callable[[], Awaitable[list[Change]]]) -> list[Change]:
        limit = limits.answered_within(self._deadline - time.monotonic(), lambda: self._answers)
        try:
            return self._client.wait_for(function, limit=limit)
        except CallAbandonedError as error:
            raise timed_out() from error
        except CorgiError as error:
            raise ResultNotRead.of(error) from None

    # In the client's thread

    async def _connected(self) -> Corgi:
        mq = await reachable(self._client, RECONNECT_S)
        if self._history not in (None, history_of(mq)):
            self._offsets = dict.fromkeys(list(self._offsets), -1)
        self._history = history_of(mq)
        return mq

    async def _current(self, history: bool, wait_s: float) -> list[Change]:
        try:
            mq = await self._connected()
            self._answers += 1
            await self._read_all(mq, history, min(wait_s, self._deadline - time.monotonic()))
        except CorgiError as error:
            if not jobs.is_transient(error):  # otherwise `_follow` reads the values
                raise
        return self._take()

    async def _read_all(self, mq: Corgi, history: bool, wait_s: float) -> None:
        async def read(key: bytes, wait_s: float | None = None) -> None:
            if history:
                while messages := await self._store.changes(mq, key, self._offsets[key]):
                    self._note(key, messages)
                    self._answers += 1
            elif (message := await self._store.newest(mq, key, wait_s=wait_s)) is not None:
                self._note(key, [message])
            self._answers += 1

        first, *rest = self._offsets
        await read(first, None if rest or wait_s <= 0 else wait_s)  # creates the topic
        for at in range(0, len(rest), AT_ONCE):
            await asyncio.gather(*map(read, rest[at : at + AT_ONCE]))

    async def _next(self, timeout_s: float) -> list[Change]:
        if not self._tasks:
            turns = deque(self._offsets)
            self._tasks = [self._client.spawn(self._follow(turns)) for _ in range(min(len(turns), AT_ONCE))]
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        if self._error is not None:
            raise self._error
        return self._take()

    def _take(self) -> list[Change]:
        self._changed.clear()
        changes, self._changes = self._changes, []
        return changes

    async def _follow(self, turns: deque[bytes]) -> None:
        backoff = Backoff(*RETRY_S, random.random)
        while turns:
            key = turns.popleft()
            try:
                mq = await self._connected()
                if (after := self._offsets.get(key)) is None:
                    continue
                messages = await self._store.changes(mq, key, after, wait_s=TURN_S if turns else WAIT_S)
            except CorgiError as error:
                if not jobs.is_transient(error):
                    self._error = error
                    self._changed.set()
                    return
                await asyncio.sleep(backoff.next())
                messages = []
            else:
                backoff.reset()
            if messages and key in self._offsets:
                self._note(key, messages)
            turns.append(key)

    def _note(self, key: bytes, messages: Sequence[Message[bytes]]) -> None:
        self._offsets[key] = messages[-1].offset
        values: list[bytes] = []
        for value in map(jobs.live_value, messages):
            if value is None:
                values.clear()  # a deletion also hides what came before it
            else:
                values.append(value)
        self._changes += [(key, value) for value in values]
        self._changed.set()

    def _cancel(self) -> None:
        for task in self._tasks:
            task.cancel()
