"""OffsetCommit (8), versions 2 to 9: commits offsets for a member, or for any client while the group is empty.

These are the checkpoints of native consumers, extended with Kafka's leader epoch and metadata. An offset beyond the end
of the partition is accepted, and so is a negative one. The retention time of versions
2 to 4 is ignored: only the cluster setting ``offset_expiry_ms`` makes offsets expire.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Protocol

from corgi.base.auth.access import Kind, Operation
from corgi.base.ids import TopicId
from corgi.broker.consumers.classic.commits import Committer, Entry
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since, Until
from corgi.broker.kafka.errors import Code, group_code_of
from corgi.broker.service.futures import Future
from corgi.broker.service.steps import in_parts, in_steps
from corgi.broker.service.waits import stepwise

PATIENCE_S = 5.0  # the default of Kafka's offsets.commit.timeout.ms
_FLEXIBLE = 8


class RequestPartition(Body, frozen=True):
    partition: Int32 = 0
    offset: Int64 = -1
    leader_epoch: Annotated[Int32, Since(6)] = -1
    metadata: str | None = None


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[RequestPartition, ...]


class Request(Body, frozen=True):
    group: str = ""
    generation: Int32 = -1
    member: str = ""
    instance: Annotated[str | None, Since(7)] = None
    retention_ms: Annotated[Int64, Until(4)] = -1
    topics: tuple[Topic, ...] = ()


class Done(Body, frozen=True):
    partition: Int32
    error: Int16


class DoneTopic(Body, frozen=True):
    name: str
    partitions: tuple[Done, ...]


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(3)] = 0
    topics: tuple[DoneTopic, ...] = ()


class Asked(Protocol):
    """A partition of an OffsetCommit or TxnOffsetCommit request."""

    @property
    def partition(self) -> int: ...


class RequestTopic(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def partitions(self) -> Sequence[Asked]: ...


def results_in_order(topics: Iterable[RequestTopic], codes: Mapping[tuple[str, int], int]) -> tuple[DoneTopic, ...]:
    """Arrange the codes, keyed by (topic, partition), in request order."""
    return tuple(
        [
            DoneTopic(
                topic.name, tuple([Done(one.partition, codes[topic.name, one.partition]) for one in topic.partitions])
            )
            for topic in topics
        ]
    )


async def handle(call: Call[Request]) -> Response:
    """Respond once the offsets are applied."""
    request = call.request
    places = [(topic.name, place) for topic in request.topics for place in topic.partitions]
    no_group = call.refusal(Operation.READ, Kind.GROUP, request.group)
    who = Committer(request.group, request.member, request.instance or "", request.generation)
    node = call.context.node
    codes: dict[tuple[str, int], int] = {}
    entries: list[Entry] = []
    asked: list[tuple[str, int]] = []
    commits: list[Future[list[int]]] = []

    def check(named: tuple[str, RequestPartition]) -> None:
        name, place = named
        topic = call.context.topic_with(name, place.partition)
        refused = no_group or call.refusal(Operation.READ, Kind.TOPIC, name)
        if refused or topic is None:
            codes[name, place.partition] = refused or Code.UNKNOWN_TOPIC_OR_PARTITION
            return
        asked.append((name, place.partition))
        entries.append(
            Entry(TopicId(topic.topic), place.partition, place.offset, place.leader_epoch, place.metadata or "")
        )

    def start_commit(_first: int, part: Sequence[Entry]) -> None:
        commits.append(node.driver.start(node.services.classic_commits.commit(call.session, who, part, PATIENCE_S)))

    def check_and_start() -> Iterator[None]:
        yield from in_steps(places, check)
        if not no_group:
            yield from in_parts(entries, start_commit)

    await stepwise(node, check_and_start(), in_order_for=call.session)
    errors: list[int] = []
    for commit in commits:
        errors += await commit
    codes.update(zip(asked, map(group_code_of, errors), strict=True))
    return Response(0, results_in_order(request.topics, codes))


API = Api(8, "OffsetCommit", (2, 9), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
