"""Produce: validates batches, submits one command per Paxos group, and replies when all groups have answered.

- acks 0: never answered, whatever the result.
- acks 1: answered when the batch is on this node's disk if this node leads, otherwise when applied. No offsets.
- acks 2: answered when chosen and applied here, with offsets.

Each batch has its own result, in request order. A rejected batch does not affect the others, and never closes the
connection. A batch with delayed records gets its own command, and no offset.

Backpressure bounds the unfinished bytes at three levels: per group in ``submit``, which reports "overloaded"; per node
here; and per connection by the connection, which counts its unanswered requests. Requests with acks 0 are throttled
with ``pause`` and ``resume``, if the session supports them. A group that is slow accepts far less (``backpressure``).
"""

from collections.abc import Collection
from math import inf
from typing import override

import msgspec

from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL, HEADER_BYTES, BatchHeader, check_batch, parse_header
from corgi.base.cluster.command import Body, CommandKind, encode_data, split_appends
from corgi.base.errors import BY_NUMBER, OK, OVERLOADED, CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.appends import may_produce
from corgi.broker.access.declarations import handles
from corgi.broker.messages.backpressure import Pauses, RefusedBatches
from corgi.broker.messages.sequence_breaks import SequenceBreaks
from corgi.broker.service.bounds import (
    COMMAND_FILL_MAX,
    GATHERED_BYTES_MAX,
    NODE_PRODUCE_BYTES_MAX,
    REQUEST_BATCHES_MAX,
    SILENT_BYTES_HIGH,
    SILENT_BYTES_LOW,
    SILENT_BYTES_MAX,
    TIMEOUT_S_MAX,
    check_count,
    check_range,
    timeout_s,
)
from corgi.broker.service.delay_headers import Append, DelayedTimes, divide
from corgi.broker.service.expiring_cache import ExpiringCache
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost, log_in
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.topic_sizes import TopicFullError
from corgi.broker.service.validation import check_capacity, check_writable, is_resend
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.outcomes import AppendResult, Outcome
from corgi.wire.messages import Produce, ProduceReply

ACKS_NONE = 0
ACKS_LEADER = 1
ACKS_QUORUM = 2
NO_OFFSET = Offset(-1)
NO_TIME = -1

_Result = tuple[int, Offset, int]
_STORED: _Result = (OK, NO_OFFSET, NO_TIME)
_FIRST = [0]
WHOLE = [guard_producer_at(0, 0)]  # makes the command all-or-nothing
_Append = tuple[TopicId, int, memoryview]


class ProduceCounters:
    """Totals since startup. ``silent_dropped`` counts rejected batches with acks 0, which are never reported."""

    __slots__ = ("batches", "bytes", "refused", "silent_dropped")

    def __init__(self) -> None:
        self.batches = 0
        self.bytes = 0
        self.refused = 0
        self.silent_dropped = 0


class _Request:
    """One Produce. ``waiting`` counts its pending commands, and ``detail`` describes the first rejection."""

    __slots__ = (
        "answered",
        "client",
        "correlation",
        "detail",
        "details",
        "divided",
        "full",
        "headers",
        "message",
        "pauses",
        "produces",
        "results",
        "size",
        "waiting",
    )

    def __init__(
        self, produces: Produces, client: ClientSession, correlation: int, message: Produce, size: int
    ) -> None:
        self.produces = produces
        self.client = client
        self.correlation = correlation
        self.message = message
        self.size = size
        self.waiting = 0
        self.answered = False
        self.pauses = False  # its connection is not read until it is finished
        self.detail = ""
        self.details: tuple[tuple[int, str], ...] = ()  # the rejections that ``detail`` does not describe
        self.full: tuple[int, ...] = ()  # the batches that were refused because their topic is full
        self.divided: dict[int, list[Append]] | None = None  # the replacement appends of batches with delayed records
        self.headers: list[BatchHeader | None] = [None] * len(message.batches)
        self.results: list[_Result] = [_STORED] * len(message.batches)

    def appended(self, outcome: Outcome, at: int) -> None:
        """Receive the outcome of a request with one small batch."""
        self.produces.appended(self, outcome, at)


class _Command(msgspec.Struct):
    """The batches of a request that one command will carry, with their indexes and total size."""

    group: GroupId
    indexes: list[int]
    appends: list[_Append]
    size: int = 0


class _Part:
    """The part of a request that one command carries, as indexes of its batches."""

    __slots__ = ("acknowledged", "indexes", "request")

    def __init__(self, request: _Request, indexes: list[int]) -> None:
        self.request = request
        self.indexes = indexes
        self.acknowledged = False

    def on_leader_disk(self) -> None:
        """Acknowledge the part for acks 1."""
        if not self.acknowledged:
            self.acknowledged = True
            self.request.produces.part_done(self.request)

    def applied(self, outcome: Outcome) -> None:
        request = self.request
        if request.produces.breaks.first:
            request.produces.first_ended(request, self.indexes, outcome)
        if not request.answered:
            request.produces.take_outcome(request, self.indexes, outcome)
        if not self.acknowledged:
            self.acknowledged = True
            request.produces.part_done(request)


class _DividedPart(_Part):
    """One batch that is stored as several appends, so its records have no offset to report."""

    __slots__ = ()

    @override
    def applied(self, outcome: Outcome) -> None:
        if outcome.appends:
            outcome = outcome._replace(appends=(AppendResult(outcome.error, NO_OFFSET),))
        super().applied(outcome)


class Produces(Service):
    """All unfinished produce requests of a node."""

    __slots__ = (
        "_delayed",
        "_host",
        "_known",
        "_pauses",
        "_refused",
        "_router",
        "_silent",
        "_throttled",
        "breaks",
        "bytes_in_flight",
        "counters",
    )

    def __init__(self, host: ServiceHost, router: PartitionRouter) -> None:
        self._host = host
        self._router = router
        self._silent: dict[ClientSession, int] = {}  # unfinished bytes with acks 0
        self._throttled: set[ClientSession] = set()  # paused for those bytes
        self._pauses = Pauses()
        self._refused = RefusedBatches()
        self.breaks = SequenceBreaks()
        # Producers with a batch stored in a partition so recently that their state cannot have expired.
        self._known: ExpiringCache[tuple[TopicId, int, int], bool] = ExpiringCache(
            host.clock, host.options.producer_idle_s / 2
        )
        self._delayed = DelayedTimes(host.clock, inf)
        self.bytes_in_flight = 0
        self.counters = ProduceCounters()

    @property
    def busy(self) -> bool:
        """Whether the node is rejecting further produce requests for now."""
        return self.bytes_in_flight >= NODE_PRODUCE_BYTES_MAX

    @handles(Produce, permission=may_produce, messaging=True)
    def received(self, client: ClientSession, correlation: int, message: Produce, payload: memoryview) -> None:
        """Handle a Produce. Raises CorgiError "invalid-argument" if the request as a whole is invalid."""
        patience_s = _check(message, payload)
        size = len(payload)
        counters = self.counters
        counters.batches += len(message.batches)
        counters.bytes += size
        request = _Request(self, client, correlation, message, size)
        if self._over_limit(request):
            self._refuse_all(request, payload)
            return
        self.bytes_in_flight += size
        if len(message.batches) == 1:
            self._submit_one(request, payload, patience_s)
        else:
            self._submit(request, payload, patience_s)

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        is_deleted = self._host.meta.topics.deleted
        self.breaks.forget_topics(is_deleted)
        self._refused.forget_topics(is_deleted)
        if any(self._host.meta.topics.get(name) is None for name in names):
            self._known.forget_all(lambda key: is_deleted(key[0]))

    @override
    def client_closed(self, client: ClientSession) -> None:
        self.breaks.client_closed(client)
        self._refused.client_closed(client)
        self._pauses.client_closed(client)
        self._throttled.discard(client)
        self._silent.pop(client, None)

    def take_outcome(self, request: _Request, indexes: list[int], outcome: Outcome, first: int = 0) -> None:
        """Record the results of the batches at ``indexes``, which start at index ``first`` of the outcome."""
        appends = outcome.appends
        results = request.results
        with_offset = request.message.acks == ACKS_QUORUM
        for k, i in enumerate(indexes, first):
            error, offset = appends[k] if appends else (outcome.error, NO_OFFSET)
            if error:
                self._refuse(request, i, error, outcome.detail)
                continue
            if self.breaks.lowest:
                self._gap_error(request, i, OK)
            if with_offset:
                results[i] = (OK, offset, outcome.timestamp_ms)

    def first_ended(self, request: _Request, indexes: list[int], outcome: Outcome, first: int = 0) -> None:
        """Allow further batches after a producer's first one has an outcome, whatever it is."""
        for k, i in enumerate(indexes, first):
            topic, partition, _ = request.message.batches[i]
            header = request.headers[i]
            if header is not None:
                self.breaks.ended(topic, partition, header)
                if outcome.appends and not outcome.appends[k].error:
                    self._known.put((topic, partition, header.producer_id), True)

    def appended(self, request: _Request, outcome: Outcome, at: int) -> None:
        """Finish a single-batch request, whose result is at index ``at`` of a shared command."""
        if self.breaks.first:
            self.first_ended(request, _FIRST, outcome, at)
        self.take_outcome(request, _FIRST, outcome, at)
        self.part_done(request)

    def part_done(self, request: _Request) -> None:
        """Count one answered command, and reply after the last."""
        request.waiting -= 1
        if not request.waiting:
            size = request.size
            self.bytes_in_flight -= size
            if request.message.acks == ACKS_NONE:
                self._release_unacknowledged(request.client, size)
            if request.pauses:
                self._pauses.remove(request.client)
            self._answer(request)

    @override
    def sums(self) -> dict[str, float]:
        return {
            "produced_batches": self.counters.batches,
            "produced_bytes": self.counters.bytes,
            "produce_refused_batches": self.counters.refused,
            "produce_silent_dropped_batches": self.counters.silent_dropped,
        }

    @override
    def gauges(self) -> dict[str, float]:
        return {"produce_bytes_in_flight": self.bytes_in_flight}

    # -- admission -----------------------------------------------------------------------------------------------------

    def _over_limit(self, request: _Request) -> bool:
        """Return whether the node, or a client with acks 0, has too many unfinished bytes. One request always fits."""
        size = request.size
        if self.bytes_in_flight and self.bytes_in_flight + size > NODE_PRODUCE_BYTES_MAX:
            return True
        if request.message.acks == ACKS_NONE:
            client = request.client
            unanswered = self._silent.get(client, 0)
            if unanswered and unanswered + size > SILENT_BYTES_MAX:
                return True
            self._silent[client] = unanswered + size
            if unanswered + size > SILENT_BYTES_HIGH and client not in self._throttled:
                self._throttled.add(client)
                self._pauses.add(client)
        return False

    def _submit(self, request: _Request, payload: memoryview, patience_s: float) -> None:
        """Validate each batch, and submit the valid ones to their groups."""
        commands = self._split(request, payload)
        request.waiting = len(commands) + 1
        for command in commands:
            if request.divided and command.indexes[0] in request.divided:
                self._submit_divided(request, command.indexes[0], command.group, patience_s)
            else:
                part = _Part(request, command.indexes)
                self._submit_part(part, command.group, split_appends(command.appends), patience_s)
        self.part_done(request)  # replies now if no batch was submitted

    def _submit_one(self, request: _Request, batch: memoryview, patience_s: float) -> None:
        """Like ``_submit``, for the common case of a single batch."""
        request.waiting = 1
        topic, partition, _ = request.message.batches[0]
        group = self._admit(request, 0, topic, partition, batch)
        if group is None:
            self.part_done(request)
        elif request.divided:
            self._submit_divided(request, 0, group, patience_s)
        elif request.size <= GATHERED_BYTES_MAX and request.message.acks == ACKS_QUORUM:
            self._host.append(group, topic, partition, batch, request, timeout_s=patience_s)
        else:
            self._submit_part(_Part(request, _FIRST), group, split_appends([(topic, partition, batch)]), patience_s)

    def _submit_divided(self, request: _Request, i: int, group: GroupId, patience_s: float) -> None:
        assert request.divided is not None
        self._submit_part(_DividedPart(request, [i]), group, encode_data(request.divided[i], WHOLE), patience_s)

    def _submit_part(self, part: _Part, group: GroupId, body: Body, patience_s: float) -> None:
        leader_ack = part.on_leader_disk if part.request.message.acks == ACKS_LEADER else None
        self._host.submit(
            group,
            CommandKind.DATA,
            body,
            part.applied,
            timeout_s=patience_s,
            leader_ack=leader_ack,
            fence=Unfenced.REQUEST,
        )

    def _split(self, request: _Request, payload: memoryview) -> list[_Command]:
        """Divide a request into commands, keeping the request's order within each group."""
        commands: list[_Command] = []
        open_commands: dict[GroupId, _Command] = {}
        at = 0
        for i, (topic, partition, length) in enumerate(request.message.batches):
            batch = payload[at : at + length]
            at += length
            group = self._admit(request, i, topic, partition, batch)
            if group is None:
                continue
            if request.divided and i in request.divided:
                commands.append(_Command(group, [i], []))
                open_commands.pop(group, None)  # later batches must follow it
                continue
            command = open_commands.get(group)
            if command is None or command.size + length > COMMAND_FILL_MAX:
                open_commands[group] = command = _Command(group, [], [])
                commands.append(command)
            command.indexes.append(i)
            command.appends.append((topic, partition, batch))
            command.size += length
        return commands

    def _admit(self, request: _Request, i: int, topic: TopicId, partition: int, batch: memoryview) -> GroupId | None:
        """Return the group for a valid batch. For an invalid one, record the error and return None."""
        try:
            header = request.headers[i] = check_batch(batch)
            router = self._router
            if router.memory.full_nodes and not (request.message.results and _is_transactional(header)):
                route = router.to_publish(topic, partition)
            else:
                route = router.to_write(topic, partition)
            records = check_writable(route, batch, placed=request.message.placed, later=True)
            group = self._host.groups[route.group]
            if self.breaks.lowest or self._refused.by_producer:
                self._forget_filled_breaks(request.client, group, topic, partition, header)
            if route.check_size is not None and not is_resend(group, topic, partition, batch):
                self._check_capacity(request, route, topic, header, batch)
            if group.backlog.limited_until or self._refused.by_producer:
                self._check_backlog(request, group, topic, partition, header, batch)
            if route.delays is not None:
                parts = divide(
                    batch,
                    header,
                    (route.group, topic, partition),
                    route.delays(),
                    self._timer_id,
                    self._delayed,
                    records,
                )
                if parts is not None:
                    self._keep_divided(request, i, parts)
            if not group.is_serving:
                if header.producer_id >= 0 and not self._known.get((topic, partition, header.producer_id)):
                    self.breaks.begin(request.client, topic, partition, header)
            elif 0 <= header.producer_id < group.machine.producers_expired_below:
                log = group.machine.partitions.get((topic, partition))
                if log is not None and header.producer_id not in log.producers:
                    self.breaks.begin(request.client, topic, partition, header)
        except CorgiError as error:
            is_full = isinstance(error, TopicFullError)  # this reply says so in ``full``, for clients of all releases
            request.full += (i,) if is_full else ()
            self._refuse(request, i, OVERLOADED if is_full else error.kind.number, error.message)
            return None
        return route.group

    def _forget_filled_breaks(
        self, client: ClientSession, group: PaxosGroup, topic: TopicId, partition: int, header: BatchHeader
    ) -> None:
        """Stop waiting for a refused batch that has been stored without passing this connection again.

        1. This node refuses a batch, and loses its leadership.
        2. The client sends that batch and further ones to the next leader, which stores them.
        3. This node leads again, and receives a batch that seems to follow a break.
        """
        log = log_in(group, topic, partition)
        producer = None if log is None else log.producers.get(header.producer_id)
        if producer is not None and producer.epoch == header.producer_epoch:
            key = (client, topic, partition, header.producer_id)
            self._refused.stored_before(key, producer.next_sequence)
            self.breaks.stored_before(key, producer.next_sequence)

    def _check_backlog(
        self,
        request: _Request,
        group: PaxosGroup,
        topic: TopicId,
        partition: int,
        header: BatchHeader,
        batch: memoryview,
    ) -> None:
        """Apply ``backpressure`` to a batch. Raises CorgiError "overloaded" or "unsettled"."""
        may_refuse = header.producer_id >= 0 and request.message.acks != ACKS_NONE
        if may_refuse:
            self._refused.check(request.client, topic, partition, header)
        if group.backlog.admits(topic, len(batch), self._host.clock.now()):
            return
        self._host.count("backpressure_batches")
        if may_refuse and not is_resend(group, topic, partition, batch):
            self._refused.add(request.client, topic, partition, header)
            what = f"Paxos group {group.id} gets more than its links, disks or processors can store"
            raise CorgiError("overloaded", what)
        if not request.pauses:
            request.pauses = True
            self._pauses.add(request.client)

    def _check_capacity(
        self, request: _Request, route: PartitionRoute, topic: TopicId, header: BatchHeader, batch: memoryview
    ) -> None:
        """Raise TopicFullError. A batch behind a refused one has no exemption: it would be written, then rejected."""
        assert route.check_size is not None
        if request.message.admitted and _is_transactional(header):
            return
        log = log_in(self._host.groups[route.group], topic, route.partition)
        producer = None if log is None else log.producers.get(header.producer_id)
        is_next = producer is not None and producer.next_sequence == header.base_sequence
        lowest = self.breaks.lowest.get((request.client, topic, route.partition, header.producer_id), inf)
        if request.message.grows or (lowest < header.base_sequence and not is_next):
            route.check_size()
        else:
            check_capacity(route, batch)

    def _keep_divided(self, request: _Request, i: int, parts: list[Append]) -> None:
        """Remember the appends that replace a batch with delayed records."""
        if request.divided is None:
            request.divided = {}
        request.divided[i] = parts

    def _timer_id(self) -> bytes:
        return self._host.random.getrandbits(96).to_bytes(12, "big")

    # -- replies -------------------------------------------------------------------------------------------------------

    def _refuse_all(self, request: _Request, payload: memoryview) -> None:
        """Reject the whole request as overloaded."""
        at = 0
        for i, (_, _, length) in enumerate(request.message.batches):
            if length >= HEADER_BYTES:
                request.headers[i] = parse_header(payload, at)
            at += length
            self._refuse(request, i, OVERLOADED)
        self._answer(request)

    def _refuse(self, request: _Request, i: int, error: int, detail: str = "") -> None:
        self.counters.refused += 1
        if request.message.acks == ACKS_NONE:
            self.counters.silent_dropped += 1
        detail = detail or BY_NUMBER[error].meaning
        if not request.detail:
            request.detail = detail
        elif detail != request.detail:
            request.details += ((i, detail),)
        request.results[i] = (self._gap_error(request, i, error), NO_OFFSET, NO_TIME)

    def _gap_error(self, request: _Request, i: int, error: int) -> int:
        header = request.headers[i]
        if header is None or header.producer_id < 0:
            return error
        topic, partition, _ = request.message.batches[i]
        return self.breaks.answer(request.client, topic, partition, header, error)

    def _answer(self, request: _Request) -> None:
        request.answered = True
        client = request.client
        if request.message.acks != ACKS_NONE and not client.closed:
            reply = ProduceReply(tuple(request.results), request.detail, request.full, request.details)
            client.reply(request.correlation, reply)

    def _release_unacknowledged(self, client: ClientSession, size: int) -> None:
        unanswered = self._silent.get(client)
        if unanswered is None:
            return
        left = unanswered - size
        if left > 0:
            self._silent[client] = left
        else:
            del self._silent[client]
        if left <= SILENT_BYTES_LOW and client in self._throttled:
            self._throttled.discard(client)
            self._pauses.remove(client)


def _check(message: Produce, payload: memoryview) -> float:
    """Return the timeout in seconds. Raises CorgiError "invalid-argument" if the request as a whole is invalid."""
    if not 0 <= message.acks <= ACKS_QUORUM:
        check_range("acks", message.acks, 0, ACKS_QUORUM)
    batches = message.batches
    if not 1 <= len(batches) <= REQUEST_BATCHES_MAX:
        check_count("batches", len(batches), REQUEST_BATCHES_MAX)
    size = 0
    for _, _, length in batches:
        if length <= 0:
            raise CorgiError("invalid-argument", f"a Produce names a batch of {length} bytes")
        size += length
    if size != len(payload):
        raise CorgiError("invalid-argument", f"a Produce names {size} bytes of batches, but carries {len(payload)}")
    timeout_ms = message.timeout_ms
    return timeout_ms / 1000 if 0 < timeout_ms <= TIMEOUT_S_MAX * 1000 else timeout_s(timeout_ms)


def _is_transactional(header: BatchHeader) -> bool:
    return bool(header.attributes & ATTRIBUTE_TRANSACTIONAL)
