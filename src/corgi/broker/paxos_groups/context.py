"""The state that all parts of a node share: its options, ports, Paxos groups and counters.

Each part receives this context, and its other collaborators as constructor arguments. The context knows none of them.
"""

from collections import deque
from collections.abc import Callable

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, TopicId, make_origin
from corgi.base.levels import Level
from corgi.base.ports import Clock, Network, Random, Wal
from corgi.broker.links.links import Links
from corgi.broker.links.unsynced import UnsyncedRecords
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.group import Group
from corgi.broker.service.changes import GroupChanges
from corgi.broker.service.driver import CoroutineDriver
from corgi.broker.service.scopes import Owner, Scopes
from corgi.core.state.metadata.catalog import Catalog

EVENTS_MAX = 1000
META_GROUP = GroupId(0)  # the Paxos group that hosts `__meta`


class NodeContext:
    """Shared state and ports of one node. ``Node`` extends it with the parts."""

    def __init__(
        self, options: NodeOptions, clock: Clock, random: Random, wal: Wal, network: Network, meta: Catalog
    ) -> None:
        self.options = options  # replaced when nodes or groups are added, so do not keep a reference
        self.clock = clock
        self.wall_ms: Callable[[], int] = clock.wall_ms  # the node substitutes the time agreed with its peers
        self.dates_values = True  # false before the node's first date, so that no estimate moves log time
        self.random = random
        self.wal = wal
        self.network = Links(network, clock, options)
        self.unsynced = UnsyncedRecords(wal, clock.now())
        self.meta = meta
        self.groups: list[Group] = []
        self.changes = GroupChanges(self.groups)
        self.active: set[GroupId] = set()  # the groups that are not at rest (``election/lead_table``)
        self.sending: set[GroupId] = set()  # the groups that may have commands, or owe outcomes to other nodes
        self.origin = make_origin(options.node, options.boot)  # identifies this process in command ids
        self.incarnations: dict[NodeId, bytes] = {}  # the disk id that each peer gave when it connected
        self.durable_to = 0  # position of the last synced record of a group; NODE records do not count
        self.spread = options.first_replicas != options.members  # groups are not, or were not always, on all nodes
        self.recorded_level = options.level  # the feature level in the data folder; the groups follow it
        self.has_heard_level = False  # a peer has reported its level since this node started
        self.started = False
        self.stopping = False
        self.stopped = False
        self.turns_ended = 0  # commands submitted under the same number leave together
        self.flush_again = False  # there is work that only another ``flush`` does
        self.counters: dict[str, float] = {}
        self.events: deque[tuple[float, str, int, str]] = deque(maxlen=EVENTS_MAX)
        self.scopes = Scopes(self, self._topic_name)
        self.driver = CoroutineDriver(self.later, self.scopes)
        self.later_calls: list[tuple[Owner, Callable[[], None]]] = []  # see ``later``
        self.tick_at = clock.now()  # see ``wake_at``

    def log_ms(self) -> int:
        """Return the time for the header of a value, or 0 for none."""
        return self.wall_ms() if self.dates_values else 0

    def later(self, call: Callable[[], None]) -> None:
        """Run ``call`` at the end of this event loop iteration, in the caller's scope."""
        self.later_calls.append((self.scopes.current, call))

    def wake_at(self, when: float) -> None:
        """Run the timers of the Paxos groups no later than ``when`` (monotonic seconds)."""
        if when < self.tick_at:
            self.tick_at = when

    def possible_level(self) -> Level:
        """Return the highest level that the cluster may have, or be raised to. A new folder records a lower one."""
        is_alone = self.groups[META_GROUP].replica.replicas == (self.options.node,)
        return self.recorded_level if self.has_heard_level or is_alone else levels.NEWEST

    def require_level(self, active: Level, needed: Level, feature: str) -> None:
        """Check that the ``active`` level of a group allows a feature.

        Raises CorgiError "unsettled", which clients retry, while that may soon be so, else "unsupported-version".
        """
        if active >= needed:
            return
        if self.possible_level() < needed:
            raise levels.not_active(feature, needed)
        if self.recorded_level < needed:
            raise CorgiError("unsettled", f"this node has not heard from a peer whether the cluster supports {feature}")
        raise CorgiError("unsettled", f"feature level {needed}, which is required for {feature}, is being activated")

    def count(self, name: str, by: int = 1) -> None:
        """Add to a counter."""
        self.counters[name] = self.counters.get(name, 0) + by

    def note(self, name: str, group: GroupId, detail: str = "") -> None:
        """Record an event for the server's log."""
        self.events.append((self.clock.now(), name, group, detail))

    def _topic_name(self, topic: int) -> str:
        known = self.meta.topics.by_id.get(TopicId(topic))
        return str(topic) if known is None else known.name
