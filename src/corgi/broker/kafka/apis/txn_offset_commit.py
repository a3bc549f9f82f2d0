"""TxnOffsetCommit (28), versions 0 to 5: stages offsets that are committed together with the transaction.

It goes to the group's coordinator, which checks the member and generation as for OffsetCommit (from version 3 on; older
clients do not send them). The offsets are staged in their own Paxos groups, within the open transaction. Until it ends,
they are pending (``state.consumers.cursors``), and a fetch with require_stable reports them as unstable. Without an
open transaction the result is INVALID_TXN_STATE, so that a late request does not join the next transaction. Version 5
opens the transaction instead, as the epoch identifies it (KIP-890).
"""

from collections.abc import Sequence
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import BY_CODE, CONSUMER_FENCED, OK
from corgi.base.ids import Offset, TopicId
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.commits import MOVES_MAX, Committer, Entry
from corgi.broker.kafka.api import NEVER, Api, Call, bodies
from corgi.broker.kafka.apis.offset_commit import DoneTopic, results_in_order
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since
from corgi.broker.kafka.errors import Code, group_code_of
from corgi.broker.kafka.transactional import PATIENCE_MS, code_for_producer, renews_after_offsets
from corgi.broker.service.waits import error_number_of, for_each
from corgi.broker.transactions.record_checks import OPEN_ONE, OPEN_OR_NEXT
from corgi.core.state.atomic.transaction_rules import CHECKPOINTS_MAX
from corgi.wire.transaction_messages import Checkpoint, OpenTransaction

PATIENCE_S = 5.0  # timeout for transferring the partitions
_FLEXIBLE = 3
_ABORTABLE = 4
_OPENS = 5
_FENCED_SINCE = NEVER  # this API never returns PRODUCER_FENCED
_OF_GROUPS = frozenset(
    BY_CODE[code].number for code in ("consumer-fenced", "transaction-in-progress", "offset-out-of-range")
)
_FOR_PRODUCERS = {
    Code.STALE_MEMBER_EPOCH: Code.ILLEGAL_GENERATION,  # producers do not know member epochs
    # After either code, clients look up the coordinator and retry. kafkajs raises both to the application.
    Code.NOT_COORDINATOR: Code.COORDINATOR_NOT_AVAILABLE,
}


class RequestPartition(Body, frozen=True):
    partition: Int32 = 0
    offset: Int64 = -1
    leader_epoch: Annotated[Int32, Since(2)] = -1
    metadata: str | None = None


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[RequestPartition, ...]


class Request(Body, frozen=True):
    name: str
    group: str
    producer_id: Int64
    producer_epoch: Int16
    generation: Annotated[Int32, Since(3)] = -1
    member: Annotated[str, Since(3)] = ""
    instance: Annotated[str | None, Since(3)] = None
    topics: tuple[Topic, ...] = ()


class Response(Body, frozen=True):
    throttle_ms: Int32
    topics: tuple[DoneTopic, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once the offsets are staged."""
    request = call.request
    staging = _Staging(call)
    places = [(topic.name, place) for topic in request.topics for place in topic.partitions]
    await for_each(call.context.node, call.session, places, lambda named: staging.add(*named))
    await staging.stage()
    return Response(0, results_in_order(request.topics, staging.codes))


class _Staging:
    """One request. ``codes`` collects the results by (topic, partition)."""

    def __init__(self, call: Call[Request]) -> None:
        self.codes: dict[tuple[str, int], int] = {}
        self._call = call
        self._wanted: dict[Unit, tuple[str, RequestPartition]] = {}
        request = call.request
        self._refused = call.refusal(Operation.WRITE, Kind.TRANSACTIONAL_ID, request.name) or call.refusal(
            Operation.READ, Kind.GROUP, request.group
        )

    def add(self, name: str, place: RequestPartition) -> None:
        topic = self._call.context.topic_with(name, place.partition)
        refused = self._refused or self._call.refusal(Operation.READ, Kind.TOPIC, name)
        if refused:
            self.codes[name, place.partition] = refused
            return
        if topic is None:
            self.codes[name, place.partition] = Code.UNKNOWN_TOPIC_OR_PARTITION
            return
        entry = Entry(TopicId(topic.topic), place.partition, place.offset, place.leader_epoch, place.metadata or "")
        if fault := self._call.context.services.classic_commits.fault_of(entry):
            self.codes[name, place.partition] = _code_of(fault)
        else:
            self._wanted[entry.topic, place.partition, 0] = (name, place)

    async def stage(self) -> None:
        """Stage the offsets that the member may commit, in parts that fit a command. A failed part fails the rest."""
        units = list(self._wanted)
        code = Code.NONE
        for first in range(0, len(units), CHECKPOINTS_MAX):
            part = units[first : first + CHECKPOINTS_MAX]
            code = code or await self._stage_part(part)
            for unit in part:
                name, place = self._wanted[unit]
                self.codes.setdefault((name, place.partition), code)

    async def _stage_part(self, units: Sequence[Unit]) -> Code:
        """Return the code for those units that have none yet."""
        request = self._call.request
        services = self._call.context.services
        number = OPEN_OR_NEXT if self._call.version >= _OPENS else OPEN_ONE
        error = OK
        for attempt in range(1, MOVES_MAX + 1):
            checkpoints = await self._checkpoints(units)
            if not checkpoints:
                return Code.NONE
            message = OpenTransaction(
                request.name, request.producer_id, request.producer_epoch, number, (), checkpoints, 0, PATIENCE_MS
            )
            error = await error_number_of(services.transactions.transactions.begin(message))
            if error != CONSUMER_FENCED or attempt >= MOVES_MAX:
                break
            # The coordinator's view of the owner was stale.
            await services.classic_commits.refresh_owners(request.group, units)
        if error in _OF_GROUPS:
            return _code_of(error)
        timed_out = Code.TRANSACTION_ABORTABLE if self._call.version >= _ABORTABLE else Code.UNKNOWN_PRODUCER_ID
        code = await code_for_producer(self._call, error, _FENCED_SINCE, timed_out)
        return Code.UNKNOWN_PRODUCER_ID if renews_after_offsets(self._call, code) else code

    async def _checkpoints(self, units: Sequence[Unit]) -> tuple[Checkpoint, ...]:
        """Transfer the partitions, and return the checkpoints of those that the member owns."""
        call = self._call
        request = call.request
        who = Committer(request.group, request.member, request.instance or "", request.generation, in_transaction=True)
        commits = call.context.services.classic_commits
        ownerships = await commits.ownerships(call.session, who, units, PATIENCE_S)
        checkpoints = []
        for topic, partition, slice_ in units:
            name, place = self._wanted[topic, partition, slice_]
            ownership = ownerships[topic, partition, slice_]
            if isinstance(ownership, int):
                self.codes[name, partition] = _code_of(ownership)
                continue
            checkpoints.append(
                Checkpoint(
                    request.group, topic, partition, slice_, ownership.owner_epoch, ownership.member, -1,
                    Offset(place.offset), (), place.metadata or "", reset=True,
                    leader_epoch=max(place.leader_epoch, -1),
                    beyond=True,
                )
            )  # fmt: skip
        return tuple(checkpoints)


def _code_of(error: int) -> Code:
    """Map a group error to a code that producers handle."""
    code = group_code_of(error)
    return _FOR_PRODUCERS.get(code, code)


API = Api(28, "TxnOffsetCommit", (0, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
