"""Bounded reads for tools that inspect a cluster: the offsets of many topics at once, and single fetches."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from corgi.base.ids import TopicId
from corgi.client.fetching import FetchTarget, Piece, fetch
from corgi.client.messages import TopicDescription
from corgi.client.shell import Shell
from corgi.client.topics import END, OFFSETS_AT_ONCE, START, ask_for
from corgi.wire.messages import ListOffsets, ListOffsetsReply

_Partition = tuple[TopicId, int]


class Inspector:
    """Reads that belong to no consumer group, and so change no offset or delivery count."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def offset_totals(self, topics: Sequence[TopicDescription]) -> dict[int, tuple[int, int]]:
        """Return, by topic id, the sums of the start offsets and of the end offsets of its partitions.

        A topic is left out if one of its partitions reports an error, for example because it was just deleted.
        """
        by_group: dict[int, list[_Partition]] = {}
        for topic in topics:
            for partition in topic.partitions:
                by_group.setdefault(partition.group, []).append((TopicId(topic.id), partition.partition))
        totals: dict[int, tuple[int, int]] = {}
        failed: set[int] = set()

        async def add(group: int, partitions: list[_Partition]) -> None:
            for at in range(0, len(partitions), OFFSETS_AT_ONCE // 2):
                some = partitions[at : at + OFFSETS_AT_ONCE // 2]
                request = ListOffsets(tuple([(*partition, side) for partition in some for side in (START, END)]))
                found = (await ask_for(self._shell, request, ListOffsetsReply, group=group)).partitions
                for (topic, _), start, end in zip(some, found[::2], found[1::2], strict=True):
                    if start[0] or end[0]:
                        failed.add(topic)
                    starts, ends = totals.get(topic, (0, 0))
                    totals[topic] = starts + start[1], ends + end[1]

        await asyncio.gather(*[add(group, partitions) for group, partitions in by_group.items()])
        return {topic: sums for topic, sums in totals.items() if topic not in failed}

    async def read(self, topic: TopicDescription, partition: int, offset: int, *, bytes_max: int = 1) -> Piece:
        """Fetch committed messages from ``offset`` on: at least one batch, and otherwise up to ``bytes_max``.

        Raises CorgiError, such as "offset-out-of-range".
        """
        target = FetchTarget(topic.name, TopicId(topic.id), partition, topic.partitions[partition].group)
        return await fetch(self._shell, target, offset, committed=True, bytes_max=bytes_max, wait_ms=0)
