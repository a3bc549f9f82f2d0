"""The waits that all coroutines share: commands, barriers and steps. Each starts when it is called."""

from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import takewhile
from typing import cast

from corgi.base.cluster.command import Buffer, CommandKind
from corgi.base.errors import OK, CorgiError, error_from_number
from corgi.base.ids import Ballot, GroupId
from corgi.base.ports import ClientSession
from corgi.broker.service.fence import Fence
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.scopes import is_refusal
from corgi.broker.service.steps import in_steps
from corgi.core.state.outcomes import Outcome


def submit(
    host: ServiceHost,
    group: GroupId,
    kind: CommandKind,
    body: Buffer,
    *,
    timeout_s: float,
    frees_space: bool = False,
    fence: Fence = None,
) -> Future[Outcome]:
    """Like ``write``, but the future has the outcome even if that is an error, for a command with several results."""
    future: Future[Outcome] = Future()
    host.submit(group, kind, body, future.resolve, timeout_s=timeout_s, frees_space=frees_space, fence=fence)
    return future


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
    host.submit(group, kind, body, partial(_report, future), timeout_s=timeout_s, frees_space=frees_space, fence=fence)
    return future


def barrier(
    host: ServiceHost, group: GroupId, *, timeout_s: float, frees_space: bool = False, fence: Ballot | None = None
) -> Future[Outcome]:
    """Wait until this node has applied every earlier write of a Paxos group, if it hosts the group."""
    future: Future[Outcome] = Future()
    host.barrier(group, partial(_report, future), timeout_s=timeout_s, frees_space=frees_space, fence=fence)
    return future


def _report(future: Future[Outcome], outcome: Outcome) -> None:
    if outcome.error:
        future.fail(error_from_number(outcome.error, outcome.detail))
    else:
        future.resolve(outcome)


def end_of_iteration(host: ServiceHost) -> Future[None]:
    """Let the other events of this event loop iteration run first."""
    future: Future[None] = Future()
    host.later(future.finish)
    return future


def stepwise(host: ServiceHost, job: Iterator[object], *, in_order_for: object = None) -> Future[None]:
    """Run a long job in steps (``steps``). The future fails with any exception that the job raises.

    Jobs with the same ``in_order_for`` run one after the other.
    """
    future: Future[None] = Future()
    if in_order_for is None:
        host.steps.run(_reporting(job, future))
    else:
        host.steps.run_serially(in_order_for, _reporting(job, future))
    return future


async def in_turns[T](host: ServiceHost, job: Generator[object, None, T]) -> T:
    """Return the result of a long job. Unlike in ``stepwise``, the conditions are checked before each of its steps."""
    while True:
        await host.steps.next_step()
        try:
            next(job)
        except StopIteration as end:
            return cast("T", end.value)


async def for_each[T](
    host: ServiceHost, client: ClientSession, items: Iterable[T], do: Callable[[T], int | None]
) -> None:
    """Call ``do`` for each item, in steps (``steps.in_steps``). The coroutine is stopped if the client disconnects."""
    with host.driver.while_connected(client):
        await stepwise(host, takewhile(lambda _: not client.closed, in_steps(items, do)))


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


async def result_or[T](operation: Awaitable[T], failed: Callable[[CorgiError], T]) -> T:
    """Return the result of an operation, or what ``failed`` makes from its error. A bug is still raised."""
    try:
        return await operation
    except CorgiError as error:
        if not is_refusal(error):
            raise
        return failed(error)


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
