"""Consumer group members that handle messages through the public SDK and may be killed at any time.

A worker records each attempt before it acknowledges the message, so a kill cannot lose the record.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.client.consume.options import Semantics
from corgi.client.corgi import connect
from corgi.client.messages import Message
from corgi.lab.chaos.recorder import Recorder
from corgi.lab.chaos.work import REQUEST_TIMEOUT_S, Client, Job, name_of
from corgi.lab.history.lines import HandleLine, ResultLine, UnfinishedLine
from corgi.lab.history.model import AT_LEAST_ONCE, AT_MOST_ONCE, EXACTLY_ONCE

CONCURRENCY = 16
FAILS = 0.01  # probability that a handler fails, in groups that retry
WORK_S = 0.004  # the longest duration of a handler
OUT = "chaos-out"  # colocated with the input topic
FAR = "chaos-far"  # colocated too, but results go to a different partition than their input
SESSION = "5s"


class Worker(Client):
    """A member of one consumer group that runs until ``stop`` is set."""

    group = ""
    semantics: Semantics = AT_LEAST_ONCE
    attempts = 5

    def __init__(self, job: Job, recorder: Recorder, stop: asyncio.Event) -> None:
        super().__init__(job, recorder, stop)
        self._lives: dict[Any, tuple[Any, int]] = {}  # by unit: the current assignment, and its number

    @override
    async def run(self) -> None:
        job = self._job
        try:
            async with connect(job.servers, request_timeout=REQUEST_TIMEOUT_S) as mq:
                await mq.run(
                    self._handler(),
                    job.topic,
                    group=self.group,
                    concurrency=CONCURRENCY,
                    order="key",
                    semantics=self.semantics,
                    start="earliest",
                    attempts=self.attempts,
                    session_timeout=SESSION,
                    stop=self._stop,
                )
        except CorgiError as error:
            self._recorder.write(UnfinishedLine(f"{job.name} of group {self.group} ended: {error}"))

    def _handler(self) -> Callable[[Any], Awaitable[Any]]:
        return self._work

    async def _work(self, message: Any) -> Any:
        """Simulate a short piece of work, record it, and sometimes fail."""
        job, began = self._job, time.monotonic()
        await asyncio.sleep(self._chance.random() * WORK_S)
        fails = self.semantics == AT_LEAST_ONCE and self._chance.random() < FAILS
        process = self._life(message)
        key = f"#{message.offset}" if message.key is None else message.key.decode("utf-8", "backslashreplace")
        outcome = "failed" if fails else "done"
        self._recorder.write(
            HandleLine(
                self.group, process, job.topic, message.partition, key, message.offset, began, time.monotonic(),
                outcome,  # type: ignore[arg-type]
            )
        )  # fmt: skip
        if fails:
            raise RuntimeError("simulated failure")
        return None

    def _life(self, message: Any) -> str:
        """Return a process name that changes with each assignment, since a new one repeats uncommitted messages."""
        assigned = message.held.messages[0].held  # the handler has a copy, which is held by the attempt
        unit = (message.partition, assigned.slice)
        held, life = self._lives.get(unit, (None, 0))
        if held is not assigned:
            life += 1
            self._lives[unit] = (assigned, life)
        return f"{self._job.name}/{assigned.slice}/{life}"


class AtLeastOnce(Worker):
    group = "work"


class AtMostOnce(Worker):
    group = "most"
    semantics = AT_MOST_ONCE


class ExactlyOnce(Worker):
    """Produces one result for each message, committed atomically with the offset in one Paxos group."""

    group = "once"
    semantics = EXACTLY_ONCE
    made = OUT

    @override
    async def _work(self, message: Any) -> Any:
        await super()._work(message)
        value = f"{self.made}.{name_of(message.value)}"
        place = (self._job.topic, message.partition, message.offset)
        self._recorder.write(ResultLine(self.group, self._job.name, *place, (value,), time.monotonic()))
        partition = self._partition(message.partition)
        return [Message(topic=self.made, partition=partition, key=message.key, value=value.encode())]

    def _partition(self, of_input: int) -> int:
        return of_input


class ExactlyOnceAcross(ExactlyOnce):
    """Like ``ExactlyOnce``, but results are in another Paxos group than their input, which needs a transaction."""

    group = "far"
    made = FAR

    @override
    def _partition(self, of_input: int) -> int:
        return (of_input + 1) % self._job.partitions


SEMANTICS = {worker.group: worker.semantics for worker in (AtLeastOnce, ExactlyOnce, ExactlyOnceAcross, AtMostOnce)}
