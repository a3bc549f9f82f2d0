"""The ``Source`` for Kafka. A lane is a broker, which has one connection for fetches and one for everything else.

Every read of a partition names the leader epoch that the mirror knows, so it fails after a change of leader. The mirror
then checks for truncation before it continues (KIP-320). From Kafka 3.1 on, fetches also name the topic's ID (KIP-516).
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.base.mirroring.mirrors import OFFSET_MAX, CopiedCursor
from corgi.broker.kafka import acls
from corgi.broker.kafka.apis import (
    describe_acls,
    describe_configs,
    find_coordinator,
    list_groups,
    list_offsets,
    offset_fetch,
)
from corgi.broker.kafka.apis import offset_for_leader_epoch as epochs
from corgi.broker.kafka.apis.metadata import Wanted
from corgi.broker.kafka.codec import NO_UUID
from corgi.broker.kafka.errors import Code
from corgi.mirror.final_settings import with_overridden
from corgi.mirror.kafka import messages as m
from corgi.mirror.kafka.brokers import Brokers
from corgi.mirror.kafka.connection import Login, error_name
from corgi.mirror.kafka.translation import translate_acls, translate_settings
from corgi.mirror.source import NO_LEADER, Acl, Bounds, Fetched, Groups, Leader, Place, Position, Settings, SourceTopic
from corgi.wire.messages import TopicInfo

TOPICS_PER_REQUEST = 200
_TOPIC_RESOURCE = 2
_EARLIEST, _LATEST = -2, -1
_CONSUMER = -1  # as a replica ID
_BY_NAME = 12  # the last version of Fetch that names topics
_METADATA_MAX = 4096
_OFFSETS_TOPIC = "__consumer_offsets"
_THROTTLED_FETCHES_MAX = 10  # in a row
_THROTTLED_BYTES_MIN = 16 * KIB


class KafkaSource:
    """A Kafka cluster. ``overrides`` replace the values of topic configuration keys."""

    def __init__(self, servers: str, login: Login, overrides: Mapping[str, str] | None = None) -> None:
        self.address = servers
        self.jobs = None
        self.freezer = None
        self._overrides = overrides or {}
        self._brokers = Brokers(servers, login)
        self._cluster = ""
        self._lacks_coordinator = False
        self._coordinators: dict[str, int] = {}

    async def topics(self) -> dict[str, SourceTopic]:
        metadata = await self._brokers.refresh()
        self._cluster = metadata.cluster or ""
        listed = {one.node for one in metadata.brokers}
        self._lacks_coordinator = any(
            one.leader not in listed
            for topic in metadata.topics
            if topic.name == _OFFSETS_TOPIC
            for one in topic.partitions
        )
        found = {}
        for topic in metadata.topics:
            if topic.name and topic.partitions and not topic.internal:
                known = {one.partition: Leader(one.leader, one.epoch) for one in topic.partitions}
                leaders = tuple([known.get(p, Leader(NO_LEADER, -1)) for p in range(len(known))])
                found[topic.name] = SourceTopic(topic.name, self._cluster, topic.hex_id, leaders)
        return found

    async def hidden(self, copies: Sequence[TopicInfo]) -> list[str]:
        """A request by name is denied for a topic that the login may not describe, whether or not that exists."""
        names = [copy.name for copy in copies if copy.settings.mirror_origin.rpartition("/")[0] == self._cluster]
        deleted: set[str | None] = set()
        for at in range(0, len(names), TOPICS_PER_REQUEST):
            wanted = [Wanted(name=name) for name in names[at : at + TOPICS_PER_REQUEST]]
            response = await self._brokers.any.ask(m.MetadataRequest(tuple(wanted)), m.MetadataResponse)
            deleted |= {one.name for one in response.topics if one.error == Code.UNKNOWN_TOPIC_OR_PARTITION}
        return [name for name in names if name not in deleted]

    async def settings(self, names: Sequence[str], replicas: int) -> Mapping[str, Settings]:
        found = {}
        for at in range(0, len(names), TOPICS_PER_REQUEST):
            wanted = [describe_configs.Resource(_TOPIC_RESOURCE, name) for name in names[at : at + TOPICS_PER_REQUEST]]
            response = await self._brokers.any.ask(describe_configs.Request(tuple(wanted)), describe_configs.Response)
            for one in response.results:
                unreadable = Settings({}, refusal=f"its settings cannot be read: {error_name(one.error)}")
                settings = unreadable if one.error else translate_settings(one.configs, self._overrides, replicas)
                found[one.name] = settings if one.error else with_overridden(settings, self._overrides)
        return found

    async def fetch(
        self, lane: int, positions: Sequence[Position], bytes_max: int, wait_s: float
    ) -> dict[Place, Fetched]:
        for _ in range(_THROTTLED_FETCHES_MAX):
            request = _fetch_request(positions, bytes_max, wait_s)
            names = {topic.topic_id: topic.name for topic in request.topics}
            response = await self._fetch(lane, request, _BY_NAME if NO_UUID in names else _BY_NAME + 1)
            if response.topics or not response.throttle_ms:
                return {
                    (topic.name or names.get(topic.topic_id, ""), one.partition): _fetched(one)
                    for topic in response.topics
                    for one in topic.partitions
                }
            # The broker discards a response that exceeds the quota, so one that is too large would never arrive.
            bytes_max = min(bytes_max, max(bytes_max // 2, _THROTTLED_BYTES_MIN))
        raise CorgiError("mirror-source-failed", "the source returns no data, because the mirror exceeds its quota")

    async def bounds(self, partitions: Sequence[Position]) -> dict[Place, Bounds]:
        found = {}
        for lane, some in _grouped(partitions, _lane).items():
            starts, stables, ends = [
                await self._offsets(lane, some, *one) for one in ((_EARLIEST, 0), (_LATEST, 1), (_LATEST, 0))
            ]
            found.update({one.place: Bounds(starts[one.place], stables[one.place], ends[one.place]) for one in some})
        return found

    async def truncated(self, positions: Sequence[Position]) -> dict[Place, bool]:
        found = {one.place: False for one in positions if one.epoch < 0}
        asked = await self._with_current_leaders([one for one in positions if one.epoch >= 0])
        for lane, some in _grouped(asked, _lane).items():
            topics = [
                epochs.Topic(topic.name, tuple([epochs.RequestPartition(p.partition, _epoch(p), p.epoch) for p in its]))
                for topic, its in _by_topic(some)
            ]
            response = await self._brokers.node(lane).ask(epochs.Request(_CONSUMER, tuple(topics)), epochs.Response)
            answers = {(topic.name, one.partition): one for topic in response.topics for one in topic.partitions}
            for one in some:
                answer = answers.get(one.place)
                if answer is not None and not answer.error and answer.end >= 0:
                    found[one.place] = answer.epoch != one.epoch or answer.end < one.offset
                elif answer is not None and not answer.error:  # the leader has no epoch that high, or none at all
                    found[one.place] = (await self.bounds([one]))[one.place].start < one.offset
        if len(found) < len(positions):
            self._brokers.doubt()
        return found

    async def groups(self) -> Groups:
        if self._lacks_coordinator:  # no broker would list its consumer groups
            self._brokers.doubt()
            raise CorgiError("mirror-source-failed", f"a partition of the source's {_OFFSETS_TOPIC} has no leader")
        request = list_groups.Request()
        responses = await asyncio.gather(*(one.ask(request, list_groups.Response) for one in self._brokers.all()))
        kinds = {}
        for response in responses:
            _check(response.error, "the list of consumer groups")
            kinds.update({one.group: one.protocol_type for one in response.groups})
        others = {name for name, kind in kinds.items() if kind == "share" or not 1 <= len(name) <= 249}
        return Groups(sorted(kinds.keys() - others), sorted(others))

    async def cursors(self, group: str, *, stable: bool) -> list[tuple[Place, CopiedCursor]]:
        try:
            response = await self._committed(group, stable=stable)
        except CorgiError:
            self._coordinators.pop(group, None)
            raise
        found = []
        for topic in response.topics:
            for one in topic.partitions:
                _check(one.error, f"the offsets of the consumer group {group!r}")
                if one.offset >= 0:
                    cursor = CopiedCursor(
                        group, 0, min(one.offset, OFFSET_MAX), (), (one.metadata or "")[:_METADATA_MAX]
                    )
                    found.append(((topic.name, one.partition), cursor))
        return found

    async def cursor_page(self, place: Place, cursor: CopiedCursor, name: str) -> bytes:
        """Kafka stores no pages."""
        return b""

    async def acls(self) -> list[Acl]:
        everything = describe_acls.Request(acls.ANY, None, acls.ANY, None, None, acls.ANY, acls.ANY)
        response = await self._brokers.any.ask(everything, describe_acls.Response)
        if response.error == Code.SECURITY_DISABLED:
            return []
        _check(response.error, "the ACLs")
        return translate_acls(response.resources)

    def close(self) -> None:
        self._brokers.close()

    async def _fetch(self, lane: int, request: m.FetchRequest, highest: int) -> m.FetchResponse:
        try:
            response = await self._brokers.node(lane, fetching=True).ask(request, m.FetchResponse, highest=highest)
        except CorgiError:
            self._brokers.doubt()
            raise
        _check(response.error, "a fetch")
        errors = {one.error for topic in response.topics for one in topic.partitions}
        if errors & {Code.FENCED_LEADER_EPOCH, Code.NOT_LEADER_OR_FOLLOWER}:
            self._brokers.doubt()
        return response

    async def _with_current_leaders(self, positions: list[Position]) -> list[Position]:
        """Omit the positions whose leaders are deposed. Such a leader would deny having what its successor wrote."""
        if all(one.epoch <= _epoch(one) for one in positions):
            return positions
        try:
            newest = await self._brokers.newest_epochs()
        except CorgiError:
            return [one for one in positions if one.epoch <= _epoch(one)]
        return [
            one for one in positions if newest.get((one.topic.name, one.topic.id, one.partition), -1) <= _epoch(one)
        ]

    async def _offsets(self, lane: int, partitions: Sequence[Position], time: int, isolation: int) -> dict[Place, int]:
        topics = [
            list_offsets.Topic(
                topic.name, tuple([list_offsets.RequestPartition(one.partition, _epoch(one), time) for one in some])
            )
            for topic, some in _by_topic(partitions)
        ]
        request = list_offsets.Request(_CONSUMER, isolation, tuple(topics))
        response = await self._brokers.node(lane).ask(request, list_offsets.Response)
        answers = {(topic.name, one.partition): one for topic in response.topics for one in topic.partitions}
        for one in partitions:
            error = answers[one.place].error if one.place in answers else Code.UNKNOWN_TOPIC_OR_PARTITION
            _check(error, f"the offsets of {one.topic.name}/{one.partition}")
        return {place: answer.offset for place, answer in answers.items()}

    async def _committed(self, group: str, *, stable: bool) -> offset_fetch.Response:
        if group not in self._coordinators:
            located = await self._brokers.any.ask(find_coordinator.Request(group), find_coordinator.Response)
            _check_group(located.error, f"the coordinator of the consumer group {group!r}")
            self._coordinators[group] = located.node
        request = offset_fetch.Request(group, None, stable=stable)
        response = await self._brokers.node(self._coordinators[group]).ask(request, offset_fetch.Response)
        if response.error != Code.GROUP_ID_NOT_FOUND:
            _check_group(response.error, f"the offsets of the consumer group {group!r}")
        return response


def _fetch_request(positions: Sequence[Position], bytes_max: int, wait_s: float) -> m.FetchRequest:
    """Build a request. The broker fills it in order (KIP-74), so a topic is named again wherever the order needs it."""
    topics = []
    for _, run in groupby(positions, lambda one: one.topic.name):
        some = list(run)
        partitions = [m.FetchPartition(one.partition, _epoch(one), one.offset, bytes_max=bytes_max) for one in some]
        topics.append(m.FetchTopic(some[0].topic.name, bytes.fromhex(some[0].topic.id) or NO_UUID, tuple(partitions)))
    return m.FetchRequest(wait_ms=int(wait_s * 1000), bytes_max=bytes_max, topics=tuple(topics))


def _fetched(one: m.FetchedPartition) -> Fetched:
    if one.error:
        problem = f"the source answers {error_name(one.error)}"
        return Fetched(problem=problem, out_of_range=one.error == Code.OFFSET_OUT_OF_RANGE)
    aborted = [(transaction.producer_id, transaction.first) for transaction in one.aborted or ()]
    return Fetched(Bounds(one.start, one.stable, one.end), one.records or b"", aborted)


def _check(error: int, what: str) -> None:
    if error:
        raise CorgiError("mirror-source-failed", f"the source answers {error_name(error)} for {what}")


def _check_group(error: int, what: str) -> None:
    if error == Code.GROUP_AUTHORIZATION_FAILED:
        raise CorgiError("permission-denied", f"the source answers {error_name(error)} for {what}")
    _check(error, what)


def _lane(position: Position) -> int:
    return position.topic.leaders[position.partition].lane


def _epoch(position: Position) -> int:
    return position.topic.leaders[position.partition].epoch


def _by_topic(positions: Iterable[Position]) -> list[tuple[SourceTopic, list[Position]]]:
    """Group the positions by topic. The topics are in the order of their first positions."""
    return [(some[0].topic, some) for some in _grouped(positions, lambda one: one.topic.name).values()]


def _grouped[T](positions: Iterable[Position], key: Callable[[Position], T]) -> dict[T, list[Position]]:
    found: dict[T, list[Position]] = {}
    for one in positions:
        found.setdefault(key(one), []).append(one)
    return found
