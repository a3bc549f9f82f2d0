"""State that the clients of a run share: connections, known topics, the history, and when to stop."""

from collections.abc import Callable
from dataclasses import dataclass, field

from corgi.base.ids import NodeId, TopicId
from corgi.lab.history.model import History, Partition
from corgi.lab.history.tally import Tally
from corgi.lab.sim.checks.true_time import TrueTime
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.world import World

NOT_YET = TopicId(0)


@dataclass(slots=True)
class Topic:
    """A topic as the clients know it.

    ``id`` is 0 until a response reports it. ``partitions`` is the requested number and ``open`` the confirmed one.
    ``keyed`` means that each record's key is derived from its value, and ``trimmed`` that clients delete records.
    """

    name: str
    partitions: int
    id: TopicId = NOT_YET
    colocate_with: str = ""
    config: dict[str, str] = field(default_factory=dict)
    open: int = 0
    gone: bool = False
    keyed: bool = False
    trimmed: bool = False

    @property
    def lasting(self) -> bool:
        """Whether the log start never moves."""
        return "retention_bytes" not in self.config and not self.trimmed and not self.dated

    @property
    def dated(self) -> bool:
        """Whether the topic has retention by age."""
        return "retention_ms" in self.config


@dataclass(slots=True)
class RunContext:
    """The clients' shared state.

    ``producing`` and ``reading`` become false towards the end of a run. ``violate`` takes the name of a check and a
    description. ``padding`` is the number of extra bytes in each record.
    """

    world: World
    connections: Connections
    nodes: tuple[NodeId, ...]
    history: History
    violate: Callable[[str, str], None]
    topics: dict[str, Topic] = field(default_factory=dict)
    producing: bool = True
    reading: bool = True
    padding: int = 0

    @property
    def tally(self) -> Tally:
        """Where the checks count the cases that they judge and excuse."""
        return self.connections.cluster.findings.tally

    @property
    def time(self) -> TrueTime:
        """The judge of earliness and lateness."""
        return self.connections.cluster.findings.time

    def compacted(self, partition: Partition) -> bool:
        return partition in self.history.compacted

    def keyed(self, partition: Partition) -> bool:
        return self.topics[partition.topic].keyed

    def ready(self) -> list[Topic]:
        """Return the usable topics in creation order."""
        return [topic for topic in self.topics.values() if topic.id]

    def partitions(self, *, lasting: bool = False) -> list[tuple[Partition, TopicId]]:
        """Return the usable partitions. With ``lasting``, only those whose log start never moves."""
        topics = [topic for topic in self.ready() if topic.lasting or not lasting]
        return [(Partition(t.name, number), t.id) for t in topics for number in range(t.open)]
