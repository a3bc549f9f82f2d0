"""The liveness check: a Paxos group with a sound and connected majority makes progress, with the faults in place.

Soundness is read from the simulated hardware, never from a node's opinion. The check submits nothing itself.
"""

from itertools import combinations, permutations
from typing import NamedTuple

from corgi.base.cluster.command import iter_commands
from corgi.base.ids import GroupId, NodeId, Origin, Slot
from corgi.lab.sim.checks.findings import Focus
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.process import Process

NAME = "no-progress"
SAMPLE_S = 0.1
BACKLOG_MAX_S = 1.0  # a link that needs longer for what it carries is not sound
BOUND_S = 3.0
LOSSY_BOUND_S = 6.0  # on links that lose single messages, retransmissions back off

_Majority = tuple[Process, ...]
_CommandId = tuple[Origin, int]


class _Wait(NamedTuple):
    """The time since a majority last had one of its commands chosen."""

    since: float
    prefix: Slot  # at the latest sample
    commands: set[_CommandId]  # all that were seen waiting meanwhile


class Liveness:
    """Samples each Paxos group. A case is a wait: a sound majority has commands, and none of them has been chosen.

    Other slots do not end a wait, because a group that only elects leaders chooses their epoch records.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._bound_s = LOSSY_BOUND_S if cluster.options.network.datagrams else BOUND_S
        self._waits: dict[tuple[GroupId, _Majority], _Wait] = {}

    def start(self) -> None:
        self._sample()
        self._world.after(SAMPLE_S, self.start)

    def _sample(self) -> None:
        cluster, now = self._cluster, self._world.now
        sound = {node: process for node in cluster.members if (process := self._sound_process(node))}
        waiting = {group.id for process in sound.values() for group in process.node.groups if len(group.proposals)}
        self._waits = {
            (group, majority): self._renew_wait(group, majority)
            for group in sorted(waiting)
            for majority in self._majorities(group, sound)
        }
        for (group, majority), wait in self._waits.items():
            if cluster.findings.tally.fails(NAME, now - wait.since > self._bound_s):
                nodes = [process.id for process in majority]
                text = (
                    f"nodes {nodes} are sound, but Paxos group {group} has chosen none of their commands "
                    f"since {wait.since:.1f} s, and is at slot {wait.prefix}"
                )
                cluster.findings.violate(NAME, text, Focus(group=group))
                return

    def _renew_wait(self, group: GroupId, majority: _Majority) -> _Wait:
        """Continue the majority's wait, or begin a new one if a command that waited has been chosen."""
        hosted = [process.node.groups[group] for process in majority]
        prefix = max([local.replica.prefix for local in hosted])
        commands = {(local.proposals.origin, counter) for local in hosted for counter in local.proposals.counters()}
        wait = self._waits.get((group, majority))
        if wait is not None:
            waited = wait.commands | commands
            slots = map(Slot, range(wait.prefix + 1, prefix + 1))
            if all(waited.isdisjoint(self._chosen_commands(group, slot)) for slot in slots):
                return _Wait(wait.since, prefix, waited)
        return _Wait(self._world.now, prefix, commands)

    def _chosen_commands(self, group: GroupId, slot: Slot) -> list[_CommandId]:
        ballots = self._cluster.ledger.votes.slots.get((group, slot))
        if ballots is None or not ballots.chosen:  # a memory group has lost it
            return []
        return [(command.origin, command.counter) for command in iter_commands(ballots.value)]

    def _sound_process(self, node: NodeId) -> Process | None:
        """Return the node's process if it runs and votes, and its disk is fast, intact and has space."""
        cluster = self._cluster
        process, disk = cluster.process_of(node), cluster.computers[node].disk
        if process is None or not cluster.trusted(node) or process.node.stopping:
            return None
        is_impaired = disk.slow or disk.full or disk.damaged or disk.stuck_until > self._world.now
        is_delayed = node in cluster.network.slow or node in cluster.network.loss
        return None if is_impaired or is_delayed or process.node.disk_space.full else process

    def _majorities(self, group: GroupId, sound: dict[NodeId, Process]) -> list[_Majority]:
        """Return the connected majorities of the newest replica set in which a node has a command for the group."""
        processes = filter(None, map(self._cluster.process_of, self._cluster.members))
        replicas = [process.node.groups[group].replica for process in processes if group < len(process.node.groups)]
        members = max(replicas, key=lambda replica: replica.prefix).members
        voters = [sound[node] for node in members.nodes if node in sound and group < len(sound[node].node.groups)]
        return [
            majority
            for majority in combinations(voters, members.majority)
            if any(len(process.node.groups[group].proposals) for process in majority) and self._are_connected(majority)
        ]

    def _are_connected(self, processes: tuple[Process, ...]) -> bool:
        network = self._cluster.network
        for way in permutations([process.id for process in processes], 2):
            if way in network.blocked or way in network.trouble or way in network.defects:
                return False
            if network.backlog_s(*way) > BACKLOG_MAX_S:
                return False
        return True
