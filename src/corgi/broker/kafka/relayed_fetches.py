"""The partitions of a consumer's fetches that this node reads from other nodes (``one_leader``).

Each Paxos group has one long poll at its leader, beside the consumer's poll here. An answer ends the consumer's poll.
A poll that is still waiting by then continues, and serves the next fetch if that asks for the same offsets.

Invariant: a connection holds at most one answer for each Paxos group.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from corgi.base.cluster.command import Buffer
from corgi.base.errors import OK
from corgi.base.ids import GroupId, NodeId, Offset, TopicId
from corgi.base.limits import MIB
from corgi.broker.kafka.context import KafkaContext
from corgi.broker.kafka.fetch_codec import Request
from corgi.broker.messages.relayed_reads import Wanted
from corgi.core.delivery.parts import Part, PartAnswer
from corgi.core.paxos.relay_messages import RelayedPartition

ANSWER_BYTES_MAX = 4 * MIB  # of one Paxos group; its first batch may exceed this


class RelayedPart(Part):
    """A partition that another node serves. The local poll finds nothing in it."""

    __slots__ = ("partition", "topic")

    def __init__(self, topic: TopicId, partition: int, offset: Offset, wanted: int, group: GroupId) -> None:
        super().__init__(offset, wanted, None, group)
        self.topic = topic
        self.partition = partition


class Served(NamedTuple):
    """The answer for one partition, its batches, and the aborted transactions among them."""

    answer: PartAnswer
    records: list[Buffer]
    aborted: list[tuple[int, int]]


class _Poll:
    """The poll of one Paxos group. ``served`` is None until it is answered."""

    __slots__ = ("key", "served")

    def __init__(self, key: tuple[NodeId, bool, frozenset[Wanted]]) -> None:
        self.key = key
        self.served: dict[Wanted, Served] | None = None


class RelayedFetches:
    """The relayed polls of one connection. ``wake`` ends the connection's local polls."""

    __slots__ = ("_context", "_last", "_polls", "_wake")

    def __init__(self, context: KafkaContext, wake: Callable[[], None]) -> None:
        self._context = context
        self._wake = wake
        self._polls: dict[GroupId, _Poll] = {}
        self._last: dict[tuple[TopicId, int], PartAnswer] = {}  # the latest of each partition

    def begin(self, request: Request, parts: Sequence[RelayedPart]) -> bool:
        """Poll for these partitions, and forget all others. Return whether an answer is there already."""
        by_group: dict[GroupId, list[Wanted]] = {}
        for part in parts:
            by_group.setdefault(part.group, []).append((part.topic, part.partition, part.offset, part.wanted))
        bytes_max = min(max(1, request.bytes_max // (len(by_group) + 1)), ANSWER_BYTES_MAX)
        self._polls = {
            group: self._poll(group, tuple(wanted), request, bytes_max) for group, wanted in by_group.items()
        }
        self._last = {key: self._last[key] for part in parts if (key := (part.topic, part.partition)) in self._last}
        return any(poll.served is not None for poll in self._polls.values())

    def served(self, part: RelayedPart) -> Served:
        """Return a partition's answer. Without one, it has no records, and the offsets that were last known."""
        key, poll = (part.topic, part.partition), self._polls.get(part.group)
        served = None if poll is None or poll.served is None else poll.served.get((*key, part.offset, part.wanted))
        if served is not None:
            self._last[key] = served.answer
            return served
        last = self._last.get(key) or part.answer(())
        end, stable = max(last.end, part.offset), max(last.stable, part.offset)
        return Served(PartAnswer(OK, end, last.start, (), part.offset, stable), [], [])

    def end(self) -> None:
        """Forget the answers, which a response has used."""
        self._polls = {group: poll for group, poll in self._polls.items() if poll.served is None}

    def _poll(self, group: GroupId, wanted: tuple[Wanted, ...], request: Request, bytes_max: int) -> _Poll:
        context = self._context
        replica = context.reachable_lead(group, context.alive()).leader
        key = (replica, request.committed, frozenset(wanted))
        earlier = self._polls.get(group)
        if earlier is not None and earlier.key == key:
            return earlier
        poll = _Poll(key)

        def done(results: Sequence[RelayedPartition], data: memoryview) -> None:
            if self._polls.get(group) is poll:
                poll.served = _by_partition(wanted, results, data)
                self._wake()

        limits = (max(0, request.wait_ms), max(0, request.bytes_min), bytes_max)
        context.services.relayed_reads.fetch(replica, wanted, limits, done, committed=request.committed)
        return poll


def _by_partition(
    wanted: Sequence[Wanted], results: Sequence[RelayedPartition], data: memoryview
) -> dict[Wanted, Served]:
    served, at = {}, 0
    for one, result in zip(wanted, results, strict=True):
        size = sum(result.lengths)
        answer = PartAnswer(result.error, result.end, result.start, result.lengths, result.offset, result.stable)
        served[one] = Served(answer, [data[at : at + size]] if size else [], list(result.aborted))
        at += size
    return served
