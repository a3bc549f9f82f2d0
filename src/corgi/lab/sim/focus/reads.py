"""The focus on barriers: every node reads and writes, while leaders are replaced without noticing it.

A leader is replaced while it hears only one voter's answers, perhaps late, and that voter may lose its disk.
The second focus has five nodes, and changes replica sets.

A barrier passes only once its node has applied every slot that any node had applied before (``stale-read``), and after
its node's earlier write (``read-before-write``).
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import ClassVar, override

from corgi.base.cluster.command import Buffer, CommandKind
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.broker.service.fence import Unfenced
from corgi.core.paxos.messages import BallotConfirmed, Handover, PeerMessage, Refuse
from corgi.core.state.machine import Machine as State
from corgi.core.state.outcomes import Outcome
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.process import Process

STEP_S = 0.01  # the mean time between operations
WRITE_SHARE = 0.25
TIMEOUTS_S = (0.02, 1.0, 1.0)
STRAND_EVERY_S = 1.2
WRITE_S = 0.2
STRANDED_S = 0.9
ANSWER_DELAYS_S = (0.0, 0.1)
WIPE_SHARE = 0.4
POLL_S = 0.0002
TAKEOVER_S = 0.15  # after which the successor has usually written something


class Reads(Scenario):
    """Checks that a barrier passes only once its node has applied every slot that any node had applied before."""

    fault_kinds = ("depose", "pause", "kill", "hand-over", "wipe", "old-disk", "slow-disk", "doubling-link")
    paces_s = (0.6, 1.5)
    faults_s = 6.0
    settle_s = 30.0
    required = ("barriers_passed",)
    checks = ("stale-read", "read-before-write")

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self._applied_to: Counter[GroupId] = Counter()  # on any node
        self._deafness: _Deafness | None = None

    @override
    def start(self) -> None:
        self.cluster.on_apply.append(self._applied)
        self._step()
        self.world.after(STRAND_EVERY_S, self._strand)

    def _applied(self, state: State, slot: Slot, _value: Buffer) -> None:
        self._applied_to[state.group] = max(self._applied_to[state.group], slot)

    def _step(self) -> None:
        if not self.context.producing:
            return
        self.world.after(2 * STEP_S * self.chance.random(), self._step)
        process = self.cluster.process_of(self.chance.choice(self.cluster.members))
        if process is not None:
            is_stranded = self._deafness is not None and self._deafness.affects(process)  # a write would only time out
            operation = self._write_and_read if self.chance.random() < WRITE_SHARE and not is_stranded else self._read
            process.call(operation, process, GroupId(self.chance.randrange(self.cluster.options.groups)))
            self.context.history.other_operations += 1

    def _write_and_read(self, process: Process, group: GroupId) -> None:
        outcomes: list[Outcome] = []
        timeout_s = self.chance.choice(TIMEOUTS_S)
        process.node.submit(group, CommandKind.TICK, b"", outcomes.append, timeout_s=timeout_s, fence=Unfenced.COPY)
        self._read(process, group, outcomes)

    def _read(self, process: Process, group: GroupId, write_outcomes: list[Outcome] | None = None) -> None:
        passed = partial(self._judge, process, group, self._applied_to[group], write_outcomes)
        process.node.barrier(group, passed, timeout_s=self.chance.choice(TIMEOUTS_S))

    def _judge(
        self, process: Process, number: GroupId, expected: int, write_outcomes: list[Outcome] | None, outcome: Outcome
    ) -> None:
        group = process.node.groups[number]
        if outcome.error or not group.is_serving:
            return
        self.cluster.count("barriers_passed")
        if self.tally.fails("stale-read", group.machine.applied < expected):
            text = f"node {process.id} read group {number} at slot {group.machine.applied}, after slot {expected}"
            self.context.violate("stale-read", text)
        is_unwritten = not outcome.counter  # a command that is forwarded again may follow a later one
        if write_outcomes is not None and is_unwritten and self.tally.fails("read-before-write", not write_outcomes):
            self.context.violate("read-before-write", f"node {process.id}: a barrier overtook a write in {number}")

    def _strand(self) -> None:
        """Let a leader write, and replace it before the others know that the write is chosen."""
        if self.faults.healed:
            return
        self.world.after(STRAND_EVERY_S, self._strand)
        number = GroupId(self.chance.randrange(self.cluster.options.groups))
        running = {node: one for node in self.cluster.up() if (one := self.cluster.process_of(node)) is not None}
        leader = next((one for one in running.values() if one.node.groups[number].replica.leading), None)
        voters = [] if leader is None else leader.node.groups[number].replica.members.others(leader.id)
        candidates = [node for node in voters if node in running]
        if leader is None or len(candidates) < 2:
            return
        successor, voter = self.chance.sample(candidates, 2)
        written = partial(self._replace, leader, number, running[successor], voter)
        leader.call(partial(leader.node.submit, number, CommandKind.TICK, b"", written, timeout_s=WRITE_S))

    def _replace(self, leader: Process, number: GroupId, successor: Process, voter: NodeId, outcome: Outcome) -> None:
        """Replace a leader that hears only one voter, and only its answers. That voter may lose its disk."""
        if outcome.error or self.faults.healed:
            return
        self._deafness = deafness = _Deafness(leader, self.chance.choice(ANSWER_DELAYS_S))
        self.faults.observer.disturbed()
        self.world.after(STRANDED_S, deafness.end)
        self.world.after(deafness.delay_s, successor.call, self._take_over, successor, number)
        if self.chance.random() < WIPE_SHARE:
            self.world.after(deafness.delay_s + TAKEOVER_S, self._wipe, voter, deafness)
        else:
            deafness.heard = voter

    def _take_over(self, process: Process, group: GroupId) -> None:
        replica = process.node.groups[group].replica
        replica.on_handover(replica.leader, Handover(group, replica.acceptor.promised))
        self._read_once_elected(process, group)

    def _read_once_elected(self, process: Process, group: GroupId) -> None:
        """Read on a new leader before the slots that it has recovered are chosen."""
        if process.node.groups[group].replica.role == "candidate":
            self.world.after(POLL_S, process.call, self._read_once_elected, process, group)
        else:
            self._read(process, group)

    def _wipe(self, voter: NodeId, deafness: _Deafness) -> None:
        if not self.faults.healed and self.faults.wipe(voter):
            deafness.heard = voter


class ReadsAndMoves(Reads):
    """The same on five nodes, while replica sets change."""

    workloads: ClassVar[Mapping[str, object]] = {"sets": True}

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, nodes=5)


class _Deafness:
    """Drops a node's heartbeats and messages, except the answers of the node ``heard``, which it delays."""

    def __init__(self, process: Process, delay_s: float) -> None:
        self.delay_s = delay_s
        self.heard = NodeId(0)
        self._process = process
        node = process.node
        self._heartbeat, self._message = node.heartbeat, node.peer_message
        node.heartbeat = lambda peer, message: node.detector.heard(peer)
        node.peer_message = self._received

    def affects(self, process: Process) -> bool:
        return process.node.peer_message == self._received

    def _received(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> bool:
        if peer == self.heard and isinstance(message, BallotConfirmed | Refuse):
            self._process.world.after(self.delay_s, self._process.call, self._message, peer, message, payload)
        return True

    def end(self) -> None:
        """Restore the handlers, and cut the links, because a connection never loses messages while it is up."""
        node, cluster = self._process.node, self._process.cluster
        node.heartbeat, node.peer_message = self._heartbeat, self._message
        for peer in node.detector.peers:
            cluster.network.cut(self._process.id, peer)
