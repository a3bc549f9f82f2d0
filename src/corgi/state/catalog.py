"""What a node knows of `__meta/0`: topics, nodes and places. Every node has it, also one that does not hold group 0.

It follows the group's state where that lies here, and takes from any other node what that one knows beyond: all of it
was chosen, so the one that has seen more of the partition is right. Invariant: it never goes back.
"""

from __future__ import annotations

from collections import deque

import msgspec

from corgi.base import levels
from corgi.base.ids import Offset
from corgi.base.levels import Level
from corgi.state.machine import Machine
from corgi.state.nodes import Nodes, View
from corgi.state.topics import Changes, Topics

JOURNAL_MAX = 1024  # changes that are remembered; who lags more is told all topics


class Update(msgspec.Struct, frozen=True, array_like=True):
    """What has changed from offset ``since`` to ``end``; since 0: these are all topics. ``nodes`` None: as before."""

    since: Offset
    end: Offset
    level: Level
    topics: Changes
    nodes: View | None


class Catalog:
    """``level``: the feature level by whose rules topics and nodes are changed. ``nodes_end``: the offset as of which
    ``nodes`` last changed; after a start they are known before the topics are."""

    def __init__(self, state: Machine) -> None:
        """``state`` is that of group 0 on this node."""
        assert state.topics is not None, "group 0 holds the topics"
        self.topics = Topics(state.groups)
        self.nodes = Nodes()
        self.nodes_end = Offset(0)
        self.level = levels.FIRST
        self._state, self._applied = state, state.topics
        self._followed = True  # all that is known came from there, step by step
        self._untold = self.topics.watch()
        self._journal: deque[tuple[Offset, list[str]]] = deque(maxlen=JOURNAL_MAX)  # an end, and what changed next

    @property
    def end(self) -> Offset:
        return self.topics.end

    def follow(self) -> None:
        """The state of group 0 on this node may have changed."""
        applied, changed = self._applied, self._state.take_topic_changes()
        self.level = max(self.level, self._state.level)
        if applied.end > self.topics.end:
            names = changed if self._followed else [*self.topics.by_name, *applied.by_name]
            self._commit({name: applied.get(name) for name in names}, applied.end)
            self.take_nodes(self._state.nodes.view, applied.end)
        self._followed = applied.end == self.topics.end

    def since(self, offset: Offset) -> Update:
        """For a node that knows the partition up to there. If this one has skipped that offset it tells all: a topic
        may have come and gone unseen."""
        changes: Changes = {}
        for end, names in reversed(self._journal):
            changes.update({name: self.topics.get(name) for name in names})
            if 0 < end == offset:
                nodes = self.nodes.view if self.nodes_end > offset else None
                return Update(offset, self.end, self.level, changes, nodes)
        return Update(Offset(0), self.end, self.level, dict(self.topics.by_name), self.nodes.view)

    @property
    def whole(self) -> bool:
        """Topics and nodes are of one moment, and so may be told to others."""
        return self.nodes_end <= self.end

    def take(self, update: Update) -> bool:
        """Of another node. False if it is news and does not begin where this one ends."""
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
        """The nodes as of this offset."""
        if end > self.nodes_end and view is not self.nodes.view:
            self.nodes.commit(view)
            self.nodes_end = end
            self.topics.groups = self._state.groups + len(view.further)
            if view.nodes:
                self.level = max(self.level, levels.REPLICA_SETS)

    def take_topic_changes(self) -> list[str]:
        """Names of topics created, changed or deleted since last asked."""
        names = list(dict.fromkeys(self._untold.values()))
        self._untold.clear()
        return names

    def _commit(self, changes: Changes, end: Offset) -> None:
        real = {name: topic for name, topic in changes.items() if topic != self.topics.get(name)}
        self._journal.append((self.end, list(real)))
        self.topics.commit(real, end)
