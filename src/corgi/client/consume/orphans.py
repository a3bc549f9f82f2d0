"""Isolation of messages whose previous consumer died, since one of them may have crashed it.

The leader charges an attempt only for those orphans that a consumer has reported as started. On its last attempt, an
orphan runs while no other last attempt runs in the same client. A poison message therefore cannot use up the attempts
of innocent ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

from corgi.base.ids import Offset
from corgi.client.consume.delivered import Delivered
from corgi.client.shell import Shell

ISOLATION_S = 5.0  # a last attempt that has not crashed the process after this time stops delaying the others


class Orphans:
    """The orphans of one consumer. ``release`` is called when one may start."""

    def __init__(self, shell: Shell, attempts: int, release: Callable[[Delivered[Any]], None]) -> None:
        self._shell = shell
        self._attempts = attempts
        self._release = release
        self._tasks: set[asyncio.Task[None]] = set()
        self._started: dict[int, tuple[Delivered[Any], asyncio.Future[None]]] = {}  # by the message's id()
        self._changed = asyncio.Event()  # set when a partition is next attached or lost

    def take(self, message: Delivered[Any]) -> None:
        """Prepare an orphan that has reached the head of its queue."""
        task = self._shell.loop.create_task(self._start(message))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def settled(self, partition: object, offsets: Container[int]) -> None:
        """End the isolation of these messages.

        This waits for the leader's confirmation, because the next orphan could crash the process before it is sent.
        """
        if self._started:
            self._end([one for one, _ in self._started.values() if one.held is partition and one.offset in offsets])

    def lost(self, partition: object) -> None:
        """Forget the orphans of a partition whose lease has expired."""
        self._wake()
        self._end([one for one, _ in self._started.values() if one.held is partition])

    def attached(self, partition: Any) -> None:
        """Report the started orphans again, since the partition may have a new leader."""
        self._wake()
        for message, _ in self._started.values():
            if message.held is partition:
                self._shell.core.queue_workers.begun(partition.work, Offset(message.offset), lambda _: None)

    def close(self) -> None:
        """Start no more orphans."""
        for task in self._tasks:
            task.cancel()

    def _end(self, messages: list[Delivered[Any]]) -> None:
        for message in messages:
            _, over = self._started.pop(id(message))
            if not over.done():
                over.set_result(None)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _start(self, message: Delivered[Any]) -> None:
        last = message.attempt >= self._attempts
        async with self._shell.last_try if last else nullcontext():
            if not await self._report(message):
                return
            over = self._shell.loop.create_future()
            self._started[id(message)] = message, over
            self._release(message)
            if last:
                with suppress(TimeoutError):
                    async with asyncio.timeout(ISOLATION_S):
                        await over

    async def _report(self, message: Delivered[Any]) -> bool:
        """Report the message to the leader as started. Return whether it is still leased afterwards."""
        while message.held.has(message):
            changed = self._changed
            confirmed: asyncio.Future[bool] = self._shell.loop.create_future()
            self._shell.core.queue_workers.begun(
                message.held.work, Offset(message.offset), partial(_resolve, confirmed)
            )
            if await confirmed:
                return bool(message.held.has(message))
            await changed.wait()
        return False


def _resolve(future: asyncio.Future[bool], value: bool) -> None:
    if not future.done():
        future.set_result(value)
