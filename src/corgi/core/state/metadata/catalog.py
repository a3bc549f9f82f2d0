"""A node's copy of the cluster metadata in `__meta/0`: topics, nodes and placements.

Every node has one, even if it does not host Paxos group 0. It follows the local replica of that group, if there is one,
and accepts newer updates from any peer. Updates contain only chosen records, so the higher offset always wins.

Invariant: the catalog never goes back to an earlier offset.
"""

from collections import deque

import msgspec

from corgi.base import levels
from corgi.base.ids import Offset
from corgi.base.levels import Level
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.nodes import Nodes, View
from corgi.core.state.metadata.topics import Changes, Topics

JOURNAL_MAX = 1024  # remembered changes; a peer that lags further is sent all topics


class Update(msgspec.Struct, frozen=True, array_like=True):
    """The changes from offset ``since`` to ``end``.

    If ``since`` is 0, ``topics`` is complete. ``nodes`` is None if unchanged.
    """

    since: Offset
    end: Offset
    level: Level
    topics: Changes
    nodes: View | None


class Catalog:
    """The cluster metadata known to this node.

    ``level`` is the feature level that governs changes to topics and nodes. ``nodes_end`` is the offset at which
    ``nodes`` last changed. After a restart the nodes are known before the topics.
    """

    def __init__(self, state: Machine) -> None:
        """``state`` is this node's state machine of Paxos group 0."""
        assert state.topics is not None, "group 0 holds the topics"
        self.topics = Topics(state.groups)
        self.nodes = Nodes()
        self.nodes_end = Offset(0)
        self.level = levels.FIRST
        self._state, self._applied = state, state.topics
        self._followed = True  # the catalog equals the local replica's view, so its list of changes is enough
        self._unreported = self.topics.watch()
        # An end offset, and the topics that changed next
        self._journal: deque[tuple[Offset, list[str]]] = deque(maxlen=JOURNAL_MAX)

    @property
    def end(self) -> Offset:
        return self.topics.end

    def follow(self) -> None:
        """Take over any changes from the local replica of Paxos group 0."""
        applied, changed = self._applied, self._state.take_topic_changes()
        self.level = max(self.level, self._state.level)
        if applied.end > self.topics.end:
            names = changed if self._followed else [*self.topics.by_name, *applied.by_name]
            self._commit({name: applied.get(name) for name in names}, applied.end)
            self.take_nodes(self._state.nodes.view, applied.end)
        self._followed = applied.end == self.topics.end

    def since(self, offset: Offset) -> Update:
        """Return the update for a peer that knows the metadata up to ``offset``.

        If this catalog skipped that offset, the update is complete: a topic may have been created and deleted unseen.
        """
        changes: Changes = {}
        for end, names in reversed(self._journal):
            changes.update({name: self.topics.get(name) for name in names})
            if 0 < end == offset:
                nodes = self.nodes.view if self.nodes_end > offset else None
                return Update(offset, self.end, self.level, changes, nodes)
        return Update(Offset(0), self.end, self.level, dict(self.topics.by_name), self.nodes.view)

    @property
    def whole(self) -> bool:
        """Whether topics and nodes are consistent with each other, and can be sent to peers."""
        return self.nodes_end <= self.end

    def take(self, update: Update) -> bool:
        """Apply a peer's update. Return False if it is newer but does not start where this catalog ends."""
        self.level = max(self.level, update.level)
        if update.end > self.end:
            if update.since not in (0, self.end):
                return False
            gone: Changes = {} if update.since else dict.fromkeys(self.topics.by_name)
            self._commit({**gone, **update.topics}, update.end)
            self._followed = False
            if update.nodes is not None:
                self.take_nodes(update.nodes, update.end)
        return True

    def take_nodes(self, view: View, end: Offset) -> None:
        """Adopt the nodes as of offset ``end``, unless newer ones are known."""
        if end > self.nodes_end and view is not self.nodes.view:
            self.nodes.commit(view)
            self.nodes_end = end
            self.topics.groups = self._state.groups + len(view.further)
            if view.nodes:
                self.level = max(self.level, levels.REPLICA_SETS)

    def take_topic_changes(self) -> list[str]:
        """Return the names of the topics created, altered or deleted since the previous call."""
        names = list(dict.fromkeys(self._unreported.values()))
        self._unreported.clear()
        return names

    def _commit(self, changes: Changes, end: Offset) -> None:
        real = {name: topic for name, topic in changes.items() if topic != self.topics.get(name)}
        self._journal.append((self.end, list(real)))
        self.topics.commit(real, end)
