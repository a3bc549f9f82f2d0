"""The interface between the handler runner and a source of messages: partitions, queues or a database.

A source decides which message may start next, so it owns ordering, fairness and prefetch, and it records outcomes in
the cluster. Everything that concerns a single attempt belongs to the runner and the failure handler.
"""

from collections.abc import Container, Hashable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from corgi.base.errors import CorgiError
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.result_batches import Result
from corgi.client.consume.retry_policy import RetryPolicy


class SourceStatistics(NamedTuple):
    """A source's share of ``RunStatistics``."""

    handovers: int
    lost_units: int
    commits: int
    two_phase: int


class Supply(NamedTuple):
    """The messages from which a batch could be taken now.

    Attributes:
        ready: The number of messages that are first in their lanes.
        following: The number of messages that wait behind those.
        has_every_lane: Whether all possible lanes have a message, so that only followers can arrive.
    """

    ready: int
    following: int = 0
    has_every_lane: bool = False


class AttemptWithdrawn(Exception):
    """The source has taken its message back in the middle of an attempt. The attempt does not count."""


class Leases[M = Any](Protocol):
    """The messages that a consumer has started and not yet settled. ``M`` is their class."""

    @property
    def delay_max_s(self) -> float:
        """The longest delay that ``requeue`` supports."""
        ...

    @property
    def stores_results(self) -> bool:
        """Whether ``commit`` accepts results. If not, a dead letter must be published before it is called."""
        ...

    def holds(self, message: M) -> bool:
        """Return whether the message is unsettled and still leased to this consumer."""
        ...

    def requeue(self, message: M, delay_s: float, reason: str) -> None:
        """Count a failed attempt and redeliver the message after the delay, ahead of the rest of its key."""
        ...

    async def commit(self, message: M, results: Sequence[Result], failure: FailedAttempt | None = None) -> None:
        """Acknowledge the message atomically with its results. ``failure`` says why it was moved, if it was.

        Does nothing if the lease has ended. Raises CorgiError if the cluster refuses the results.
        """
        ...


class Source[M = Any](Leases[M], Protocol):
    """A stream of messages for the runner, which makes itself the ``listener``."""

    listener: SourceListener

    @property
    def error(self) -> CorgiError | None:
        """The reason why the source has stopped, if it has."""
        ...

    def starts(self, until: float) -> Iterator[tuple[M]]:
        """Yield each message whose handler may start now.

        The iterator must not be continued after the time ``until``, or once the event loop has run.
        """
        ...

    async def start(self, message: M) -> bool:
        """Wait until a message that is suspected of crashing its consumer may start. Return whether it may."""
        ...

    def drain(self) -> None:
        """Return the messages that have not started, and accept no more."""
        ...

    async def ack_first(self, message: M) -> bool:
        """Make the acknowledgement durable before an at-most-once handler starts. Return whether it may start."""
        ...

    def ack(self, message: M) -> None:
        """Acknowledge the message and release the next one of its key. Does nothing if the lease has ended."""
        ...

    def statistics(self) -> SourceStatistics: ...

    async def close(self) -> None:
        """Flush the acknowledgements and return all other messages to the consumer group."""
        ...


class BatchSource[M = Any](Source[M], Protocol):
    """A source that can start several messages of a lane at once. A lane is what keeps its order, usually a key."""

    def supply(self, limit: int, *, followers: bool) -> Supply:
        """Count the messages for ``take_batch``, roughly. Counting may stop once ``limit`` of them are ready."""
        ...

    def take_batch(self, limit: int, *, followers: bool) -> list[M]:
        """Start up to ``limit`` messages. See also ``runs_alone``.

        With ``followers``, a lane can contribute several messages, which are in order. Otherwise it contributes one.
        """
        ...

    def lane_of(self, message: M) -> Hashable: ...

    def ack_batch(self, messages: Sequence[M]) -> None:
        """Like ``ack``, for messages in the order in which they were taken."""
        ...

    def put_back(self, message: M) -> None:
        """Undo a start, without counting an attempt. Call this before the earlier messages of the lane are settled."""
        ...


def runs_alone(message: Delivered[Any], policy: RetryPolicy) -> bool:
    """Return whether a message needs a batch of its own. Its last retry must not fail because of another message."""
    return message.attempt > 1 and not policy.allows(message.attempt + 1)


class SourceListener(Protocol):
    """The runner, as a source sees it."""

    @property
    def idle(self) -> bool:
        """Whether a handler could start now if there were a message."""
        ...

    @property
    def running(self) -> int | None:
        """The number of handlers that have messages, or None if that is unknown."""
        ...

    @property
    def computes(self) -> bool:
        """Whether the handlers occupy the event loop, so that only one runs at a time."""
        ...

    def notify(self) -> None:
        """Report that messages may be ready, or that the source has stopped."""
        ...

    def revoked(self, holder: object, kept: Container[int] = ()) -> None:
        """Report that the messages whose ``held`` is ``holder`` were taken away, except those at these offsets."""
        ...

    def cancelled(self, messages: Sequence[Delivered[Any]]) -> None:
        """Report that an operator has cancelled these started messages. They stay leased until they are released."""
        ...


class NoListener:
    """A listener that ignores every report. A source has one until its consumer attaches, and iterators extend it."""

    idle = False
    running = None
    computes = False

    def notify(self) -> None: ...

    def revoked(self, holder: object, kept: Container[int] = ()) -> None: ...

    def cancelled(self, messages: Sequence[Delivered[Any]]) -> None: ...
