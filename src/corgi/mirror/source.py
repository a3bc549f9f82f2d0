"""What a mirror needs from the cluster that it copies."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from corgi.base.cluster.command import Buffer
from corgi.base.ids import TopicId
from corgi.base.mirroring.mirrors import CopiedCursor
from corgi.mirror.job_feed import JobFeed
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import HandoverInfo

NO_LEADER = -1
Place = tuple[str, int]  # topic name, partition


class Leader(NamedTuple):
    """Where a partition is read. The partitions of one ``lane`` can be fetched together.

    After ``epoch`` has changed, the source may have lost the end of the partition.
    """

    lane: int
    epoch: int


class SourceTopic(NamedTuple):
    """A topic of the source. ``id`` changes when it is recreated, and is "" if the source has no topic IDs."""

    name: str
    cluster: str
    id: str
    leaders: tuple[Leader, ...]

    @property
    def origin(self) -> str:
        """The value of the copy's setting ``mirror_origin``."""
        return f"{self.cluster}/{self.id}"


class Settings(NamedTuple):
    """A source topic's settings, translated.

    Attributes:
        values: The settings of the copy.
        dropped: Descriptions of the settings that have no equivalent.
        refusal: Why the topic must not be copied with these settings, or "".
        anchor: The Paxos group of partition 0, which keeps colocated topics together, or -1.
    """

    values: dict[str, str]
    dropped: tuple[str, ...] = ()
    refusal: str = ""
    anchor: int = -1


class Position(NamedTuple):
    """An offset in a source partition, and the leader epoch of the batch before it, or -1."""

    topic: SourceTopic
    partition: int
    offset: int
    epoch: int = -1

    @property
    def place(self) -> Place:
        return self.topic.name, self.partition


class Bounds(NamedTuple):
    """A partition's log start offset, last stable offset and end offset."""

    start: int
    stable: int
    end: int


class Fetched(NamedTuple):
    """The result of fetching one partition.

    Attributes:
        records: Record batches below the last stable offset. The last may be incomplete.
        aborted: The producer ID and first offset of each aborted transaction in them.
        onward: The offset after any batches that the source has filtered out, or -1.
        problem: Why nothing was fetched, or "". ``out_of_range`` is the one that a retry does not cure.
    """

    bounds: Bounds = Bounds(-1, -1, -1)
    records: Buffer = b""
    aborted: Sequence[tuple[int, int]] = ()
    onward: int = -1
    problem: str = ""
    out_of_range: bool = False


class Groups(NamedTuple):
    """The source's consumer groups: those with committed offsets, and those whose progress cannot be copied."""

    with_offsets: list[str]
    others: list[str]


class Acl(NamedTuple):
    """A description of an access rule, and why Corgi's rules cannot express it, or ""."""

    rule: str
    problem: str = ""


class JobSource(Protocol):
    """A cluster whose job state can be read."""

    def job_feed(self, lane: int) -> JobFeed: ...

    def topic_id(self, topic: SourceTopic) -> TopicId: ...

    def deletes_settled(self, name: str) -> bool:
        """Return whether a topic had ``cleanup=settled`` in the last listing."""
        ...

    async def cleaned_ends(self, partitions: Sequence[Position]) -> dict[Place, int]:
        """Return the offset of each partition from which on no message has been deleted."""
        ...

    async def group_kinds(self) -> dict[str, str]:
        """Return the kind of each consumer group, such as "share", by its name."""
        ...

    async def has_deleted(self, copy: TopicInfo) -> bool:
        """Return whether the cluster states that it has deleted the topic of which this is a copy."""
        ...

    def check_same(self, topics: Sequence[SourceTopic]) -> None:
        """Raise CorgiError if the cluster was restored or recovered since it listed these topics."""


class Freezer(Protocol):
    """A cluster whose topics can be frozen (ADR 51). Its methods raise CorgiError."""

    @property
    def history(self) -> str:
        """The name of the cluster's history."""
        ...

    def freeze_of(self, topic: SourceTopic) -> tuple[str, str]:
        """Return the settings ``freeze`` and ``freeze_for`` as of the last listing. Each is "" if it is unset."""
        ...

    async def freeze(self, topic: SourceTopic, stage: str, successor: str) -> None:
        """Set both, and return once every partition has applied them."""
        ...

    async def unfreeze(self, topic: SourceTopic) -> None: ...

    async def handovers(self, topics: Sequence[SourceTopic]) -> dict[Place, HandoverInfo]: ...

    async def spooling_nodes(self, topics: Sequence[SourceTopic]) -> dict[int, int | None]:
        """Return the nodes whose spools may have messages of these topics, and how many; None if one is silent."""
        ...

    async def resetting_groups(self) -> Sequence[str]:
        """Return the consumer groups whose reset may still move offsets in a frozen topic."""
        ...

    async def busy_groups(self) -> list[str]:
        """Return the consumer groups that commit offsets and have members."""
        ...


class Source(Protocol):
    """A cluster to read from. Its methods raise CorgiError, and may be called concurrently."""

    @property
    def address(self) -> str:
        """The value for ``--from``, without credentials."""
        ...

    @property
    def jobs(self) -> JobSource | None:
        """The job state, if the cluster is Corgi."""
        ...

    @property
    def freezer(self) -> Freezer | None:
        """The means to freeze topics, if the cluster is Corgi."""
        ...

    async def topics(self) -> dict[str, SourceTopic]:
        """Return all topics except the source's internal ones."""
        ...

    async def hidden(self, copies: Sequence[TopicInfo]) -> list[str]:
        """Return the names of these copies whose topics this cluster may still have, although it does not list them."""
        ...

    async def settings(self, names: Sequence[str], replicas: int) -> Mapping[str, Settings]:
        """Return the effective settings of topics, for a target with this replica count."""
        ...

    async def fetch(
        self, lane: int, positions: Sequence[Position], bytes_max: int, wait_s: float
    ) -> dict[Place, Fetched]:
        """Read committed data, waiting up to ``wait_s`` for some. Earlier positions have priority."""
        ...

    async def bounds(self, partitions: Sequence[Position]) -> dict[Place, Bounds]:
        """Return the current offsets of all the partitions."""
        ...

    async def truncated(self, positions: Sequence[Position]) -> dict[Place, bool]:
        """Return whether the source has lost data before each position. Those that it cannot judge now are omitted."""
        ...

    async def groups(self) -> Groups: ...

    async def cursors(self, group: str, *, stable: bool) -> list[tuple[Place, CopiedCursor]]:
        """Return a group's committed offsets. With ``stable``, fail while an open transaction may still move one."""
        ...

    async def cursor_page(self, place: Place, cursor: CopiedCursor, name: str) -> bytes:
        """Return a page that a cursor names, or b"" if the source does not have it."""
        ...

    async def acls(self) -> list[Acl]: ...
