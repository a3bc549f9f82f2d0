"""Machines that start without their disks, with the flag of the shipped start commands: ``--bootstrap-if-empty``.

Such a node has no peer links until it has an incarnation, so only its ``Founding`` runs here. Its real disk is merely
unplugged, and returns after a while. Any set of disks can therefore be missing, and the run can still be checked. The
first node that decides to rejoin does lose its disk.
"""

from collections.abc import Sequence

from corgi.base.cluster.incarnation import FoundingState, Incarnation
from corgi.base.ids import NodeId
from corgi.core.paxos.founding import Founding
from corgi.lab.sim.cluster import Cluster

POLL_S = 0.05
LATE_START_S = 0.3  # the longest delay before a machine is up
SHORT_LIST_CHANCE = 0.2  # the empty nodes list only each other as members
OUTAGE_CHANCE = 0.6  # the nodes with data restart too, and come back later than the empty ones
RESTART_CHANCE = 0.05  # per poll


class EmptyStarts:
    """One episode, in which ``nodes`` start with empty folders for ``seconds``."""

    def __init__(self, cluster: Cluster, nodes: Sequence[NodeId], seconds: float) -> None:
        self._cluster = cluster
        self._world = world = cluster.world
        self._chance = chance = world.stream(f"empty starts/{cluster.coverage['empty_starts']}")
        cluster.count("empty_starts")
        disks = tuple((node, cluster.computers[node].incarnation.hex()) for node in cluster.founders)
        self._history = Incarnation("first", cluster.founders, disks)
        self._empty = set(nodes)
        self._members = tuple(sorted(nodes if chance.random() < SHORT_LIST_CHANCE else cluster.members))
        self._disks = {node: chance.getrandbits(128).to_bytes(16) for node in nodes}
        self._running: dict[NodeId, Founding] = {}
        self._wiped = False
        world.note("faults", f"nodes {sorted(nodes)} start empty, with the members {self._members}")
        for node in nodes:
            cluster.kill(node)
            cluster.unplugged.add(node)
            state = FoundingState(start="if-empty", founders=self._members)
            world.after(chance.random() * LATE_START_S, self._start, node, state)
            world.after(LATE_START_S + seconds, self._plug_in, node)
        if chance.random() < OUTAGE_CHANCE:
            for node in sorted({*cluster.members} - self._empty):
                cluster.kill(node)
                world.after(LATE_START_S + chance.random() * seconds, cluster.start, node)

    def _start(self, node: NodeId, state: FoundingState) -> None:
        self._running[node] = Founding(node, self._disks[node], state)
        self._poll(node)

    def _plug_in(self, node: NodeId) -> None:
        if node in self._empty:
            self._empty.discard(node)
            self._running.pop(node, None)
            self._cluster.unplugged.discard(node)
            self._cluster.start(node)

    def _poll(self, node: NodeId) -> None:
        founding = self._running.get(node)
        if founding is None:
            return
        for peer in self._members:
            if peer != node:
                self._exchange(node, founding, peer)
        founding.advance(self._world.now)
        self._check(node, founding)
        if founding.rejoins is not None:
            self._rejoin(node, founding.rejoins)
        elif self._chance.random() < RESTART_CHANCE:
            self._world.after(POLL_S, self._restart, node)
        else:
            self._world.after(POLL_S * (0.5 + self._chance.random()), self._poll, node)

    def _restart(self, node: NodeId) -> None:
        if node in self._running:
            self._start(node, self._running[node].state)

    def _exchange(self, node: NodeId, founding: Founding, peer: NodeId) -> None:
        cluster, now, other = self._cluster, self._world.now, self._running.get(peer)
        blocked = {(node, peer), (peer, node)} & cluster.network.blocked
        if other is not None and not blocked:
            other.heard(node, self._disks[node], founding.shown, now)
            founding.heard(peer, self._disks[peer], other.shown, now)
        elif peer in cluster.up() and not blocked:
            computer = cluster.computers[peer]
            founding.heard(peer, computer.incarnation, FoundingState(self._history, False, computer.recovering), now)
        else:
            founding.missed(peer, "is not reachable")

    def _check(self, node: NodeId, founding: Founding) -> None:
        found, violate = founding.state.incarnation, self._cluster.findings.violate
        self._cluster.findings.tally.judge("founded-twice")
        if found is None:
            return
        if found.id == self._history.id:
            violate("founded-twice", f"node {node} takes part in the old incarnation as if it had never had a disk")
        elif holders := sorted({*self._members} - self._disks.keys()):
            violate("founded-twice", f"node {node} founded a cluster, although the members {holders} have data")
        self._cluster.count("new_incarnations")

    def _rejoin(self, node: NodeId, incarnation: Incarnation) -> None:
        if incarnation.id == self._history.id and not self._wiped:
            self._wiped = True
            self._cluster.count("automatic_rejoins")
            self._cluster.wipe(node)
        self._plug_in(node)
