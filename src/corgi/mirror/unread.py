"""Finding the consumer groups whose unread messages the retention of a copy would delete after its promotion.

Kafka deletes whole segments, so it holds messages beyond retention.ms and retention.bytes. Corgi deletes those at once.
A Corgi source has the same rules. It holds an old message only after a newer one that the copy lacks, such as an
aborted one.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from corgi.base.batches.batch import HEADER_BYTES, LENGTH_OVERHEAD, BatchHeader, parse_header
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset
from corgi.base.limits import MIB
from corgi.base.topics.setting_values import UNLIMITED
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.client.transport.requests import ask_for, ask_for_payload
from corgi.client.transport.shell import Shell
from corgi.mirror.target import Target
from corgi.wire.messages import Fetch, FetchReply, ListOffsets, ListOffsetsReply, TopicInfo
from corgi.wire.mirror_messages import MirrorInfo

EXPIRING_MS = 60_000  # a Corgi source is about to delete the messages that have expired within this
FETCH_BYTES = 1 * MIB
SAMPLE_BYTES = 4 * MIB  # of unread messages; the size of any further ones is extrapolated


class _Batch(NamedTuple):
    header: BatchHeader
    size: int


async def retention_problems(
    target: Target, topics: Sequence[TopicInfo], changes: Mapping[str, Mapping[str, str | None]]
) -> list[str]:
    """Describe each loss that the topics' settings would cause after ``changes``. Raises CorgiError."""
    partitions = [(info, partition) for info in topics for partition in range(len(info.groups))]
    copies = await target.describe(partitions, await target.groups())
    infos = {info.topic: info for info in topics}
    losses: dict[tuple[str, str], str] = {}
    for (topic, partition), copy in copies.items():
        info = infos[topic]
        changed = {**info.config, **changes.get(info.name, {})}
        config = {key: value for key, value in changed.items() if value is not None}
        endangered = await UnreadMessages(target._shell, info.groups[partition], copy).endangered(config)
        losses.update({(name, info.name): setting for name, setting in endangered.items()})
    return [
        f"the consumer group {name} has not read messages of {topic} that {setting} deletes after the promotion"
        for (name, topic), setting in sorted(losses.items())
    ]


class UnreadMessages:
    """One partition of a copy, in the Paxos group ``group``. The methods raise CorgiError."""

    def __init__(self, shell: Shell, group: int, copy: MirrorInfo) -> None:
        self._shell = shell
        self._group = group
        self._copy = copy

    async def endangered(self, config: Mapping[str, str]) -> dict[str, str]:
        """Return each consumer group that would lose messages under these settings, with the setting at fault."""
        age_ms, size = ParsedSettings.of(config).retention
        alike = ParsedSettings.of(config).follows_jobs
        cursors = sorted(
            (max(one.offset, self._copy.start), one.group) for one in self._copy.cursors if one.offset >= 0
        )
        behind = [(offset, name) for offset, name in cursors if offset < self._copy.end]
        found: dict[str, str] = {}
        if behind and size != UNLIMITED and not alike:
            for offset, name in behind:
                if not await self._exceeds(offset, size):
                    break
                found[name] = f"retention_bytes={size}"
        since_ms = int(self._shell.wall() * 1000) - age_ms - (EXPIRING_MS if alike else 0)
        if behind and age_ms != UNLIMITED and since_ms > 0:
            young = await self._first_since(since_ms)
            for offset, name in behind:
                if offset < young and await self._has_timed_message(offset, young):
                    found[name] = f"retention_ms={age_ms}"
        return found

    async def _has_timed_message(self, offset: int, end: int) -> bool:
        """Return whether the first message from ``offset`` on is below ``end``, and ages by its timestamp."""
        while offset < end:
            batches, offset = await self._fetch(offset)
            for header, _ in batches:
                if header.record_count:
                    return header.base_offset < end and header.max_timestamp >= 0
        return False

    async def _exceeds(self, first: int, bytes_max: int) -> bool:
        """Return whether the batches from the first unread message on are larger than the limit."""
        sizes: list[int] = []
        offset = first
        while offset < self._copy.end and sum(sizes) < SAMPLE_BYTES:
            batches, offset = await self._fetch(offset)
            for header, size in batches:
                if sizes or header.record_count:
                    sizes.append(size)
        if offset >= self._copy.end:
            return len(sizes) > 1 and sum(sizes) > bytes_max  # retention keeps the newest batch
        return sum(sizes) * (self._copy.end - first) > bytes_max * (offset - first)

    async def _first_since(self, time_ms: int) -> int:
        request = ListOffsets(((self._copy.topic, self._copy.partition, time_ms),))
        ((error, offset, _),) = (await ask_for(self._shell, request, ListOffsetsReply, group=self._group)).partitions
        if error:
            raise error_from_number(error)
        return offset

    async def _fetch(self, offset: int) -> tuple[list[_Batch], int]:
        """Return the next batches, and the offset after them."""
        wanted = ((self._copy.topic, self._copy.partition, Offset(offset), FETCH_BYTES),)
        answer, payload = await ask_for_payload(self._shell, Fetch(0, 1, FETCH_BYTES, wanted), self._group)
        if not isinstance(answer, FetchReply) or not len(answer.partitions) == len(answer.onward) == 1:
            raise CorgiError("malformed-frame", "unexpected response to Fetch")
        if error := answer.partitions[0][0]:
            raise error_from_number(error)
        if answer.onward[0] <= offset:
            raise CorgiError("timeout", f"the copy did not return its messages from offset {offset} on")
        return list(_batches(payload)), answer.onward[0]


def _batches(payload: bytes) -> Iterator[_Batch]:
    at = 0
    while len(payload) - at >= HEADER_BYTES:
        header = parse_header(payload, at)
        yield _Batch(header, header.length + LENGTH_OVERHEAD)
        at += header.length + LENGTH_OVERHEAD
