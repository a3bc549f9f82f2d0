"""Requests, answers and pushes of topics with queues; docs/protocol.md tells how they work together.

A **worker** takes messages of a partition from the leader of its Paxos group: of any queue that is ready, or of one.
The leader gives each message to one worker, and of each queue to one worker at a time, in order.
"""

from __future__ import annotations

from typing import ClassVar

from corgi.base.ids import Offset, TopicId
from corgi.wire.messages import WireMessage


class Work(WireMessage, frozen=True, array_like=True, gc=False):
    """Take messages of a partition for a consumer group, at most ``room`` at a time, until StopWork.

    ``worker`` is chosen by the client, once for each of its lives; ``number`` names this on the connection. ``queue``:
    the key of the only queue wanted; whoever had it so before is sent away. ``held``: messages in hand, when coming
    from another connection. ``session_ms``: after so much silence others get them. ``start``: where a group begins that
    has done nothing yet; -1: with all that is stored. ``session``: a name that the workers of one client share, so that
    the log tells of them once.
    """

    TYPE: ClassVar[int] = 34
    number: int
    topic: TopicId
    partition: int
    group: str
    worker: str
    room: int
    queue: bytes | None = None
    held: tuple[Offset, ...] = ()
    session_ms: int = 10_000
    start: Offset = Offset(-1)
    session: str = ""


class WorkReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``led_before_ms``: so long before the request came it was certain that this node leads, in ``term``. ``awaited``:
    nobody gets anything until the client has told that all its workers are attached (StillWorking)."""

    TYPE: ClassVar[int] = 162
    error: int
    message: str = ""
    led_before_ms: int = 0
    term: int = 0
    awaited: bool = False


class SettleMessages(WireMessage, frozen=True, array_like=True, gc=False):
    """These are ``done``, and those are to be tried ``again``: (offset, after so many ms). What is ``reopened`` was
    done, and is to be handled once more.

    ``results`` (topic, partition, bytes of the batch in the payload) are stored with it or not at all, and only if none
    of the messages was done before; they lie in the Paxos group of the partition. ``worker``, and the ``reasons`` for
    which messages failed (if they are ``done``: for which they are dead), are kept for who looks back.
    """

    TYPE: ClassVar[int] = 35
    topic: TopicId
    partition: int
    group: str
    done: tuple[Offset, ...]
    again: tuple[tuple[Offset, int], ...] = ()
    results: tuple[tuple[TopicId, int, int], ...] = ()
    timeout_ms: int = 10_000
    reopened: tuple[Offset, ...] = ()
    worker: str = ""
    reasons: tuple[tuple[Offset, str], ...] = ()


class SettleMessagesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """Per result its offset; ``timestamp_ms`` is that of all."""

    TYPE: ClassVar[int] = 163
    error: int
    message: str = ""
    stored: tuple[Offset, ...] = ()
    timestamp_ms: int = -1
    refused: tuple[int, ...] = ()


class StopWork(WireMessage, frozen=True, array_like=True, gc=False):
    """Take no more under these numbers; what is in hand and not settled goes to others."""

    TYPE: ClassVar[int] = 36
    numbers: tuple[int, ...]


class StopWorkReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 164


class StillWorking(WireMessage, frozen=True, array_like=True, gc=False):
    """A sign of life of the workers under these numbers. ``whole``: with these all workers of their client for this
    partition and group are attached, and take nothing of leaders of earlier terms any more. ``begun``: (number, offset)
    of orphans that are about to be handled."""

    TYPE: ClassVar[int] = 37
    numbers: tuple[int, ...]
    whole: tuple[int, ...] = ()
    begun: tuple[tuple[int, Offset], ...] = ()


class StillWorkingReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``ended``: numbers under which this node gives nothing."""

    TYPE: ClassVar[int] = 165
    ended: tuple[int, ...] = ()


class FindQueues(WireMessage, frozen=True, array_like=True, gc=False):
    """The queues of a partition with most messages that a consumer group has not done; or (``queue``) one of them."""

    TYPE: ClassVar[int] = 38
    topic: TopicId
    partition: int
    group: str
    most: int = 100
    queue: bytes | None = None
    timeout_ms: int = 10_000
    budget_ms: int = 0


class QueueInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` messages are not done, ``first`` is the oldest of them. ``attempts``: how often that failed;
    ``not_before_ms``: when it is tried again (0: it does not wait). ``worker``: who works on the queue."""

    count: int
    first: Offset
    attempts: int = 0
    not_before_ms: int = 0
    worker: str = ""
    offsets: tuple[Offset, ...] = ()  # of one queue: its next messages


class FindQueuesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``queues``: how many there are with something to do."""

    TYPE: ClassVar[int] = 166
    error: int
    message: str = ""
    queues: int = 0
    found: tuple[QueueInfo, ...] = ()
    exact: bool = True


class FindHotQueues(WireMessage, frozen=True, array_like=True, gc=False):
    """The queues of a partition that got most messages in the last seconds."""

    TYPE: ClassVar[int] = 42
    topic: TopicId
    partition: int
    most: int = 20


class HotQueue(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` messages were published."""

    key: bytes
    count: int
    tier: str = "log"


class FindHotQueuesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``over_ms``: the time that the counts are of; ``total``: the messages of all queues."""

    TYPE: ClassVar[int] = 170
    error: int
    message: str = ""
    over_ms: int = 0
    total: int = 0
    found: tuple[HotQueue, ...] = ()


class Taken(WireMessage, frozen=True, array_like=True, gc=False):
    """Pushed to a worker: batches, in the payload, of which every record is now its to handle.

    ``tries``: (offset, how often it failed), for those that did. ``orphans``: those of them whose last worker died. If
    this one dies too, only those count as tried again that it had ``begun``.
    """

    TYPE: ClassVar[int] = 246
    number: int
    lengths: tuple[int, ...]
    tries: tuple[tuple[Offset, int], ...] = ()
    orphans: tuple[Offset, ...] = ()


class WorkEnded(WireMessage, frozen=True, array_like=True, gc=False):
    """Pushed to a worker: nothing more comes under this number."""

    TYPE: ClassVar[int] = 247
    number: int
    error: int
    message: str = ""
