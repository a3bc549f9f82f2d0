"""Reads that a node passes on to a replica, for a client that sends all its requests to one node.

The relaying node has checked the client's permissions. The replica serves the read like one of its own clients'.

Invariant: each request gets one result for each partition, also if the replica does not answer.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import NOT_LEADER, OK, CorgiError
from corgi.base.ids import GroupId, NodeId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.messages.fetch import Fetches
from corgi.broker.service.answers import Send
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.service.queries import COUNT_BITS
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import NoClient
from corgi.core.delivery.committed import readable_end
from corgi.core.delivery.parts import Part, PartAnswer
from corgi.core.paxos.relay_messages import Relayed, RelayedPartition, RelayFetch, RelayLookup
from corgi.core.state.partitions.index import PartitionLog

WAIT_MS_MAX = 30_000  # the replica does not learn that a client has gone, so its polls must end soon
LATE_S = 15.0  # how long after the end of its wait an answer is still expected
CHECK_S = 0.1  # interval between checks for lost replicas

Wanted = tuple[TopicId, int, Offset, int]  # topic, partition, offset and byte limit
Done = Callable[[Sequence[RelayedPartition], memoryview], None]
Found = tuple[int, Offset, int]  # error, offset and timestamp
FindTime = Callable[[ClientSession, GroupId, PartitionLog, int, float, Callable[[Found], None]], None]
_NOTHING = memoryview(b"")


class _Sent(NamedTuple):
    replica: NodeId
    partitions: int
    deadline: float
    done: Done


class RelayedReads(Service):
    """The reads that this node has passed on."""

    def __init__(self, host: ServiceHost, send: Send, linked: Callable[[NodeId], bool]) -> None:
        self._host = host
        self._send = send
        self._linked = linked
        self._sent: dict[int, _Sent] = {}
        self._number = host.options.boot << COUNT_BITS  # answers to a previous process may still arrive
        self._check_at = 0.0

    def fetch(
        self,
        replica: NodeId,
        partitions: tuple[Wanted, ...],
        limits: tuple[int, int, int],
        done: Done,
        *,
        committed: bool,
    ) -> None:
        """Start a long poll. ``limits`` are its wait in ms, and its minimum and maximum bytes."""
        wait_ms = min(limits[0], WAIT_MS_MAX)
        number = self._expect(replica, len(partitions), wait_ms, done)
        self._send(replica, RelayFetch(number, partitions, committed, wait_ms, *limits[1:]), b"")

    def look_up(
        self, replica: NodeId, topic: TopicId, partition: int, time_ms: int, wait_s: float
    ) -> Future[RelayedPartition]:
        """Return a partition's offsets, and its first record from ``time_ms`` on unless that is negative."""
        result: Future[RelayedPartition] = Future()
        wait_ms = int(wait_s * 1000)
        number = self._expect(replica, 1, wait_ms, lambda results, _: result.resolve(results[0]))
        self._send(replica, RelayLookup(number, topic, partition, time_ms, wait_ms), b"")
        return result

    def _expect(self, replica: NodeId, partitions: int, wait_ms: int, done: Done) -> int:
        now = self._host.clock.now()
        if not self._sent:
            self._check_at = now + CHECK_S
        self._number += 1
        self._sent[self._number] = _Sent(
            replica, partitions, now + wait_ms / 1000 + LATE_S, self._host.scopes.bind(done)
        )
        self._host.count("reads_relayed")
        self.wake()
        return self._number

    @override
    def advance(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        for number, sent in list(self._sent.items()):
            if now >= sent.deadline or not self._linked(sent.replica):
                del self._sent[number]
                sent.done([RelayedPartition(NOT_LEADER)] * sent.partitions, _NOTHING)

    @override
    def next_deadline(self) -> float | None:
        return self._check_at if self._sent else None

    def peer_handlers(self) -> PeerHandlers:
        return {Relayed: self._on_relayed}

    def _on_relayed(self, sender: NodeId, message: Relayed, payload: memoryview) -> None:
        sent = self._sent.get(message.number)
        if sent is None or sent.replica != sender:
            return
        size = sum([sum(result.lengths) for result in message.partitions])
        if len(message.partitions) != sent.partitions or size != len(payload):
            raise CorgiError("malformed-frame", "the results of a relayed read do not match its request or payload")
        del self._sent[message.number]
        sent.done(message.partitions, memoryview(bytes(payload)))


class RelayedReadServer:
    """Serves the reads that other nodes pass on."""

    def __init__(
        self,
        host: ServiceHost,
        send: Send,
        router: PartitionRouter,
        barriers: Barriers,
        fetches: Fetches,
        find_time: FindTime,
    ) -> None:
        self._host = host
        self._send = send
        self._router = router
        self._barriers = barriers
        self._fetches = fetches
        self._find_time = find_time

    def peer_handlers(self) -> PeerHandlers:
        return {RelayFetch: self._on_fetch, RelayLookup: self._on_lookup}

    def _on_fetch(self, sender: NodeId, message: RelayFetch, _payload: memoryview) -> None:
        parts = [self._fetches.part(*wanted, committed=message.committed, raw=True) for wanted in message.partitions]

        def answer(answers: list[PartAnswer], buffers: list[Buffer]) -> None:
            results = tuple(map(_result_of, parts, answers, strict=True))
            self._send(sender, Relayed(message.number, results), b"".join(buffers))

        self._fetches.begin(NoClient(), parts, message.wait_ms, message.bytes_min, message.bytes_max, answer)

    def _on_lookup(self, sender: NodeId, message: RelayLookup, _payload: memoryview) -> None:
        self._host.driver.spawn(self._answer_lookup(sender, message))

    async def _answer_lookup(self, sender: NodeId, message: RelayLookup) -> None:
        try:
            result = await self._look_up(message)
        except CorgiError as error:
            result = RelayedPartition(error.kind.number)
        self._send(sender, Relayed(message.number, (result,)), b"")

    async def _look_up(self, message: RelayLookup) -> RelayedPartition:
        reader, wait_s = NoClient(), message.wait_ms / 1000
        deadline = self._host.clock.now() + wait_s
        await self._barriers.current(reader, self._router.group_to_read(message.topic, message.partition), wait_s)
        group, log = self._router.to_read(message.topic, message.partition)
        found: Found = (OK, Offset(-1), -1)
        if message.time_ms >= 0:
            search: Future[Found] = Future()
            self._find_time(reader, group, log, message.time_ms, deadline, search.resolve)
            found = await search
        return RelayedPartition(found[0], log.start, readable_end(log, committed=True), log.end, *found[1:])


def aborted_in(part: Part, answer: PartAnswer) -> list[tuple[int, int]]:
    """Return (producer id, first offset) of the aborted transactions in the served range."""
    log = part.log
    if not isinstance(log, PartitionLog) or log.transactions is None or answer.onward <= part.offset:
        return []
    return [(one.producer_id, one.first) for one in log.transactions.aborted(part.offset, answer.onward)]


def _result_of(part: Part, answer: PartAnswer) -> RelayedPartition:
    aborted = tuple(aborted_in(part, answer)) if part.committed else ()
    offsets = (answer.start, answer.stable, answer.end, answer.onward)
    return RelayedPartition(answer.error, *offsets, lengths=answer.lengths, aborted=aborted)
