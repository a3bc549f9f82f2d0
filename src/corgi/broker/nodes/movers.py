"""Groups move to where they should lie: one node decides the places, and each group's leader goes there in steps.

Who leads the group of `__meta` looks which nodes there are and records better places (``placement``). Each leader
compares its group with its place: it takes one node in, as soon as that has caught up, then lets another one go. As
long as only the configuration tells of nodes, nothing moves.

Invariant: a group never has fewer copies on its way than before or behind it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import META, GroupId, NodeId
from corgi.broker.nodes.placement import Places, place
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.state.nodes import Place, View, encode_changes, place_change

META_GROUP = GroupId(0)
LOOK_S = 0.5
SUBMIT_S = 5.0
COPIES = 3

ChangeSet = Callable[[GroupId, Sequence[NodeId]], None]


class Movers(Service):
    """``change_set``: as ``ReplicaSets.change``. ``linked``: whether a node is in touch."""

    __slots__ = ("_away_since", "_change_set", "_deciding", "_host", "_linked", "_look_at")

    def __init__(self, host: ServiceHost, change_set: ChangeSet, linked: Callable[[NodeId], bool]) -> None:
        self._host = host
        self._change_set = change_set
        self._linked = linked
        self._look_at = 0.0
        self._deciding = False
        self._away_since: dict[NodeId, float] = {}

    @property
    def _view(self) -> View:
        return self._host.meta.nodes.view

    def advance(self, now: float) -> None:
        """With the heartbeats: that is often enough."""
        if now < self._look_at:
            return
        self._look_at = now + LOOK_S
        if not self._view.nodes:
            return
        self._notice(now)
        if self._host.groups[META_GROUP].replica.leading and not self._deciding:
            self._decide(self.wanted(now))
        for group in self._host.groups:
            target = self._view.places.get(group.id)
            if target is not None and group.replica.leading:
                self._step(group, tuple(map(NodeId, target.nodes)))

    # -- where to -----------------------------------------------------------------------------------------------------

    def _notice(self, now: float) -> None:
        for node in self._view.nodes:
            if node == self._host.options.node or self._linked(node):
                self._away_since.pop(node, None)
            else:
                self._away_since.setdefault(node, now)

    def wanted(self, now: float) -> Places:
        """Where the groups should lie by what this node sees."""
        options, view = self._host.options, self._view
        staying = {node: record.label for node, record in view.nodes.items() if not record.leaving}
        copies = view.copies or max(COPIES, len(options.first_replicas))
        given_up = [node for node, since in self._away_since.items() if now - since > options.replace_after_s]
        others = {node: label for node, label in staying.items() if node not in given_up}
        present = {
            group.id: view.places[group.id].nodes if group.id in view.places else group.replica.replicas
            for group in self._host.groups
        }
        nodes = others if len(others) >= min(copies, len(staying)) else staying
        return place({group: tuple(map(NodeId, found)) for group, found in present.items()}, nodes, copies)

    def _decide(self, wanted: Places) -> None:
        places = self._view.places
        changes = [
            place_change(group, Place(nodes))
            for group, nodes in wanted.items()
            if group not in places or tuple(places[group].nodes) != nodes
        ]
        if not changes:
            return
        self._deciding = True
        body = encode_data([(META, 0, encode_changes(changes, self._host.wall_ms()))])
        self._host.submit(META_GROUP, CommandKind.DATA, body, self._decided, timeout_s=SUBMIT_S, makes_room=True)

    def _decided(self, _: object) -> None:
        self._deciding = False

    # -- going there --------------------------------------------------------------------------------------------------

    def _step(self, group: PaxosGroup, target: tuple[NodeId, ...]) -> None:
        present = group.replica.replicas
        missing = [node for node in target if node not in present]
        extra = [node for node in present if node not in target]
        if missing and len(present) <= len(target):
            steps = [[*present, node] for node in missing]
        else:
            steps = [[node for node in present if node != gone] for gone in self._least_missed(extra)]
        for nodes in steps:
            try:
                self._change_set(group.id, nodes)
            except CorgiError:
                continue  # another one may be ready, or this one at the next look
            return

    def _least_missed(self, extra: Sequence[NodeId]) -> list[NodeId]:
        """Who is away goes first, this node last: it has to hand over."""
        own = self._host.options.node
        return sorted(extra, key=lambda node: (node == own, self._linked(node), node))
