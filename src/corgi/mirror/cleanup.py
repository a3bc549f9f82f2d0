"""Detection of jobs that ``cleanup=settled`` has deleted in the source while a mirror waited for their copy.

A copy continues after such a job, so reaching an end offset does not prove that it has the job or its follow-up:

1. The job A publishes B, and is acknowledged. The mirror reads that settlement, and then the end offsets.
2. B publishes C, beyond those offsets. It is acknowledged and deleted before it is copied.
3. The copy reaches the end offsets, with a gap for B, and gets A's settlement.
4. The primary is lost. The standby has none of the three jobs.

A gap is harmless if it was copied before the end offsets were read, because those then include its follow-ups. If a
later one is possible, the mirror reads the end offsets again.
"""

from __future__ import annotations

from collections.abc import Iterable

from corgi.mirror.source import JobSource, Place, Position
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo


class CleanupWatch:
    """Compares what the source has deleted with where the copies ended earlier. Its methods raise CorgiError."""

    def __init__(self, source: JobSource, target: Target) -> None:
        self._source = source
        self._target = target
        self._copied: dict[tuple[str, int], int] = {}  # end offsets, by the topic's origin and the partition

    async def begin(self, copies: Iterable[TopicInfo]) -> None:
        """Record where the copies end. Call it before reading the source's end offsets."""
        watched = {copy.topic: copy for copy in copies if self._source.deletes_settled(copy.name)}
        found = await self._target.describe([(copy, p) for copy in watched.values() for p in range(len(copy.groups))])
        self._copied = {(watched[topic].settings.mirror_origin, p): info.end for (topic, p), info in found.items()}

    async def find_gap(self, reached: Iterable[Position]) -> Place | None:
        """Return a partition whose copy may have skipped a job since ``begin``, on its way to a ``reached`` offset."""
        starts = []
        for end in reached:
            copied = self._copied.get((end.topic.origin, end.partition), 0)
            if copied < end.offset and self._source.deletes_settled(end.topic.name):
                starts.append(end._replace(offset=copied))
        cleaned = await self._source.cleaned_ends(starts)
        return next((start.place for start in starts if cleaned[start.place] > start.offset), None)
