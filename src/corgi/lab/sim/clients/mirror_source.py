"""A model of the cluster that a mirror copies: one topic with gaps, transactions, a log start and a consumer group."""

import asyncio
from collections.abc import Mapping, Sequence
from random import Random

from corgi.base.batches.batch import (
    ATTRIBUTE_CONTROL,
    ATTRIBUTE_TRANSACTIONAL,
    ATTRIBUTES_AT,
    PREFIX_BYTES,
    patched_prefix,
)
from corgi.base.errors import CorgiError
from corgi.base.mirroring.mirrors import CopiedCursor
from corgi.base.records import encode_batch, restamped, sign
from corgi.mirror.pace import monotonic
from corgi.mirror.source import Acl, Bounds, Fetched, Groups, Leader, Place, Position, Settings, SourceTopic
from corgi.wire.messages import TopicInfo

TOPIC = "copied"
GROUP = "readers"
PARTITIONS = 3
_PRODUCER = 7


class ModelPartition:
    """``visible`` has the offset and value of each committed record."""

    def __init__(self) -> None:
        self.batches: list[tuple[int, bytes]] = []  # with their end offsets
        self.aborted: list[tuple[int, int]] = []  # first offset, and offset of the marker
        self.visible: list[tuple[int, bytes]] = []
        self.start = self.end = self.committed = 0

    def grow(self, chance: Random) -> None:
        """Add a batch or a whole transaction, possibly after a gap."""
        self.end += chance.choice((0, 0, 0, 5))
        first, kind = self.end, chance.choice(("plain", "plain", "commit", "abort"))
        records = [(offset, b"%d" % offset) for offset in range(first, first + chance.randint(1, 3))]
        self._append([value for _, value in records], 0 if kind == "plain" else ATTRIBUTE_TRANSACTIONAL)
        if kind == "abort":
            self.aborted.append((first, self.end))
        else:
            self.visible += records
        if kind != "plain":
            self._append([b""], ATTRIBUTE_TRANSACTIONAL | ATTRIBUTE_CONTROL)

    def fetch(self, offset: int, count: int) -> Fetched:
        if not self.start <= offset <= self.end:
            return Fetched(problem="out of range", out_of_range=True)
        records = b"".join([batch for end, batch in self.batches if end > offset][:count])
        aborted = [(_PRODUCER, first) for first, marker in self.aborted if marker >= offset]
        return Fetched(Bounds(self.start, self.end, self.end), records, aborted)

    def _append(self, values: list[bytes], attributes: int) -> None:
        batch = restamped(encode_batch([(b"k", value, (), 1) for value in values]), _PRODUCER, 0, 0)
        batch[ATTRIBUTES_AT] |= attributes
        sign(batch)
        batch[:PREFIX_BYTES] = patched_prefix(self.end, len(batch), 0)
        self.end += len(values)
        self.batches.append((self.end, bytes(batch)))


class ModelSource:
    """A ``Source`` whose responses have random sizes and delays, and sometimes fail."""

    address = "model"
    jobs = None
    freezer = None

    def __init__(self, chance: Random) -> None:
        self._chance = chance
        self.partitions = [ModelPartition() for _ in range(PARTITIONS)]

    async def topics(self) -> dict[str, SourceTopic]:
        return {TOPIC: SourceTopic(TOPIC, "model", "1", tuple([Leader(p % 2, 0) for p in range(PARTITIONS)]))}

    async def hidden(self, copies: Sequence[TopicInfo]) -> list[str]:
        return []

    async def settings(self, names: Sequence[str], replicas: int) -> Mapping[str, Settings]:
        return dict.fromkeys(names, Settings({}))

    async def fetch(
        self, lane: int, positions: Sequence[Position], bytes_max: int, wait_s: float
    ) -> dict[Place, Fetched]:
        found = {
            one.place: self.partitions[one.partition].fetch(one.offset, self._chance.randint(1, 6)) for one in positions
        }
        has_data = any(one.records for one in found.values())
        # Idle fetches return together, as long polls do when data arrives, so that mirrors race.
        await asyncio.sleep(self._chance.random() * 0.001 + (0 if has_data else wait_s - monotonic() % wait_s))
        if self._chance.random() < 0.02:
            raise CorgiError("mirror-source-failed")
        return found

    async def bounds(self, partitions: Sequence[Position]) -> dict[Place, Bounds]:
        return {
            one.place: Bounds((log := self.partitions[one.partition]).start, log.end, log.end) for one in partitions
        }

    async def truncated(self, positions: Sequence[Position]) -> dict[Place, bool]:
        return {one.place: False for one in positions}

    async def groups(self) -> Groups:
        return Groups([GROUP], [])

    async def cursors(self, group: str, *, stable: bool) -> list[tuple[Place, CopiedCursor]]:
        found = [((TOPIC, p), CopiedCursor(GROUP, 0, log.committed)) for p, log in enumerate(self.partitions)]
        await asyncio.sleep(0 if stable else self._chance.random() * 0.3)
        return found

    async def cursor_page(self, place: Place, cursor: CopiedCursor, name: str) -> bytes:
        return b""

    async def acls(self) -> list[Acl]:
        return []
