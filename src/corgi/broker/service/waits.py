"""The waits that all coroutines share: commands, barriers and steps. Each starts when it is called."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from typing import cast

from corgi.base.command import Buffer, CommandKind
from corgi.base.errors import OK, CorgiError, error_from_number
from corgi.base.ids import GroupId
from corgi.broker.service.fence import Fence
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.scopes import is_refusal
from corgi.state.outcomes import Outcome


def write(
    host: ServiceHost,
    group: GroupId,
    kind: CommandKind,
    body: Buffer,
    *,
    timeout_s: float,
    frees_space: bool = False,
    fence: Fence = None,
) -> Future[Outcome]:
    """Submit a command (``Submitter.submit``). The future has its outcome, or fails with the outcome's error."""
    future: Future[Outcome] = Future()

    def on_outcome(outcome: Outcome) -> None:
        if outcome.error:
            future.fail(error_from_number(outcome.error, outcome.detail))
        else:
            future.resolve(outcome)

    host.submit(group, kind, body, on_outcome, timeout_s=timeout_s, frees_space=frees_space, fence=fence)
    return future


def barrier(
    host: ServiceHost, group: GroupId, *, timeout_s: float, frees_space: bool = False, fence: Fence = None
) -> Future[Outcome]:
    """Wait until this node has applied every earlier write of a Paxos group, if it hosts the group."""
    return write(host, group, CommandKind.BARRIER, b"", timeout_s=timeout_s, frees_space=frees_space, fence=fence)


def stepwise(host: ServiceHost, job: Iterator[object]) -> Future[None]:
    """Run a long job in steps (``steps``). The future fails with any exception that the job raises."""
    future: Future[None] = Future()
    host.steps.run(_reporting(job, future))
    return future


def _reporting(job: Iterator[object], future: Future[None]) -> Iterator[object]:
    try:
        yield from job
    except Exception as error:  # noqa: BLE001 - raised again in the coroutine
        future.fail(error)
    else:
        future.resolve(None)


async def failure_of(operation: Awaitable[object]) -> CorgiError | None:
    """Wait for an operation, and return its error instead of raising it. A bug is still raised."""
    try:
        await operation
    except Exception as error:
        if not is_refusal(error):
            raise
        return cast("CorgiError", error)
    return None


async def error_number_of(operation: Awaitable[object]) -> int:
    """Wait for an operation, and return the number of its error, or 0."""
    failure = await failure_of(operation)
    return OK if failure is None else failure.kind.number


class Deadline:
    """The time limit of a request with several waits."""

    __slots__ = ("_at", "_clock")

    def __init__(self, host: ServiceHost, timeout_s: float) -> None:
        self._clock = host.clock
        self._at = host.clock.now() + timeout_s

    @property
    def passed(self) -> bool:
        return self._clock.now() >= self._at

    @property
    def remaining_s(self) -> float:
        """The timeout for the next wait, which is always positive."""
        return max(self._at - self._clock.now(), 0.001)
