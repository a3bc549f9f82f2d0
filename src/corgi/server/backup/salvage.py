"""Rebuilding a cluster that has lost a majority of its disks from the data folders that survived (ADR 32).

Each Paxos group continues from the survivor that has applied the most. It then takes each following slot as a new
leader would: the chosen value if a survivor knows it, else the vote of the highest ballot. It ends at the first slot
for which no survivor has either. The result is written as the only replica of a new incarnation, and the ordinary
replica moves copy it to the other members.

Invariant: each group's new log is a prefix of a log that Paxos could have chosen, followed by the repairs of
``realign``.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import filterfalse
from pathlib import Path

from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import Buffer, CommandKind, encode_command, encode_value
from corgi.base.cluster.incarnation import REPLACED_MAX, FoundingState, Incarnation, same_history
from corgi.base.cluster.replica_sets import REPLICAS_MAX, ReplicaSet
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, make_origin
from corgi.broker.membership.moves import REPLICAS
from corgi.broker.paxos_groups.group import Group
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.directory import with_unconfirmed_logins
from corgi.core.state.metadata.nodes import NodeRecord, Policy, View
from corgi.server.backup.layout import live_slots
from corgi.server.backup.old_clients import fence_old_clients
from corgi.server.backup.realign import end_orphaned_transactions, skip_lost_metadata
from corgi.server.backup.restore import STAGING, install, write_groups
from corgi.server.backup.survivor import Survivor
from corgi.server.runtime.durable import make_folder, replace_file
from corgi.server.runtime.folder import SPOOL, Folder


@dataclass(slots=True)
class SalvagedGroup:
    """What the survivors have of one Paxos group.

    Attributes:
        complete: The survivors include a node of every majority, so they have every acknowledged write.
        dropped: Later slots that a survivor knows of, but that follow a missing one.
        lost: Slots whose messages are still retained, but whose values no survivor can read.
    """

    machine: Machine
    holders: list[tuple[Survivor, Group]]
    complete: bool = False
    dropped: int = 0
    lost: list[Slot] = field(default_factory=list)
    tail: dict[Slot, Buffer] = field(default_factory=dict)  # the values that were applied beyond the survivor's own

    def append(self, value: Buffer) -> None:
        """Apply a value in the next slot."""
        slot = Slot(self.machine.applied + 1)
        self.tail[slot] = value
        self.machine.apply(slot, value)

    def value(self, slot: Slot) -> Buffer | None:
        """Return a chosen value from the first survivor that can read it."""
        found = (survivor.chosen_value(group, slot) for survivor, group in self.holders)
        return self.tail.get(slot) or next((value for value in found if value is not None), None)

    def values(self) -> Iterator[tuple[Slot, Buffer]]:
        """Yield the values that the partitions refer to, and record those that are lost."""
        self.lost = []
        for slot in sorted(filterfalse(is_object, live_slots(self.machine))):
            if (value := self.value(slot)) is None:
                self.lost.append(slot)
            else:
                yield slot, value


class Salvage:
    """The merged state of the survivors. Raises CorgiError "wrong-cluster", "invalid-argument" or "log-damaged"."""

    def __init__(self, survivors: Sequence[Survivor]) -> None:
        _check_one_history(survivors)
        self.survivors = survivors
        self._options = survivors[0].node.options
        self.groups = [self._merge(GroupId(0))]
        if not self.groups[0].holders:
            raise CorgiError(
                "log-damaged",
                "no survivor has Paxos group 0, which lists the topics",
                hint="add the folder of a node that hosted it with --from, or restore a backup",
            )
        count = self._options.first_groups + len(self.groups[0].machine.nodes.view.further)
        self.groups += [self._merge(GroupId(number)) for number in range(1, count)]
        machines = [group.machine for group in self.groups]
        self.unnamed_topics = skip_lost_metadata(machines, self._repair)
        end_orphaned_transactions(machines, self._repair)

    def rebuild(
        self, path: Path, node: NodeId, members: Mapping[NodeId, NodeRecord], segment_bytes: int
    ) -> tuple[Incarnation, Path | None]:
        """Make ``path`` the first node of a new incarnation. Call it within ``restoring(path)``.

        Returns:
            The incarnation, and the subfolder to which the folder's old contents were moved, if it had any.
        """
        options, meta, staging = self._options, self.groups[0].machine, path / STAGING
        old = max((_incarnation(one) for one in self.survivors), key=lambda one: len(one.replaces))
        new = Incarnation(os.urandom(16).hex(), (node,), (), old.origin, (*old.replaces, old.id)[-REPLACED_MAX:])
        meta.nodes.commit(self._view(meta.nodes.view, node, members))
        if not self.groups[0].complete:  # a revocation may be lost
            meta.directory = with_unconfirmed_logins(meta.directory)
        for group in self.groups:
            fence_old_clients(group.machine)
            group.machine.objects = group.machine.objects.disowned()
            store = group.machine.store
            group.machine.store = store.for_new_cluster(store.ownership.location)
            _make_sole_replica(group.machine, node, added=group.machine.group >= options.first_groups)
        with Folder.bootstrap(
            staging,
            options.cluster,
            node,
            options.groups,
            memory_groups=options.memory_groups,
            founders=(node,),
            segment_bytes=segment_bytes,
            founding=FoundingState(new),
        ) as folder:
            folder.mark_members(next((one.identity.members for one in self.survivors if one.id == node), ()))
            write_groups(folder, ((group.machine, group.values()) for group in self.groups), segment_bytes)
        for spool in (file for one in self.survivors for file in (one.path / SPOOL).glob("*.spool")):
            make_folder(staging / SPOOL)
            replace_file(staging / SPOOL / spool.name, spool.read_bytes())
        return new, install(path)

    def _repair(self, machine: Machine, kind: CommandKind, body: bytes) -> None:
        command = encode_command(kind, make_origin(NodeId(0), 1), machine.applied + 1, 0, body)
        self.groups[machine.group].append(encode_value(machine.log_time_ms, [command]))

    def _merge(self, number: GroupId) -> SalvagedGroup:
        holders = [(one, group) for one in self.survivors if (group := one.group(number)) is not None]
        holders.sort(key=lambda holder: -holder[1].machine.applied)
        if not holders:
            return SalvagedGroup(Machine(number, self._options.first_groups), [])
        memory = self._options.is_memory(number)  # its replicas may have diverged after an accepted loss
        found = SalvagedGroup(holders[0][1].machine, holders[:1] if memory else holders)
        machine, before = found.machine, found.machine.replica_set
        while (value := _next_value(found, Slot(machine.applied + 1))) is not None:
            found.append(value)
        known = max(max([group.replica.prefix, *group.replica.acceptor.votes]) for _, group in found.holders)
        found.dropped = max(0, known - machine.applied)
        # A survivor that is no longer a replica may have missed any number of changes, so only replicas count.
        replicas = {*(machine.replica_set.nodes or holders[0][1].founders)}
        sound = {one.id for one, _ in found.holders if not (one.damaged or one.identity.recovering)} & replicas
        unchanged = machine.replica_set == before and not found.dropped and not memory
        found.complete = unchanged and bool(replicas) and 2 * len(sound) >= len(replicas)
        return found

    def _view(self, old: View, node: NodeId, members: Mapping[NodeId, NodeRecord]) -> View:
        """Return the node records of the new incarnation. Members that were removed before stay removed."""
        nodes = {n: one for n, one in members.items() if n == node or n in old.nodes or n > old.highest}
        replicas = old.policy.replicas or max(REPLICAS, min(len(self._options.first_replicas), REPLICAS_MAX - 1))
        highest = NodeId(max(old.highest, *nodes))
        view = View(nodes, {}, {}, highest, Policy(replicas), old.version + 1, old.further, old.names)
        return view._replace(settings=old.settings, added=old.added)


def _next_value(group: SalvagedGroup, slot: Slot) -> Buffer | None:
    """Return the value that Paxos would choose in a slot, or None if the survivors cannot tell."""
    if any(slot <= replica.replica.prefix for _, replica in group.holders):
        return group.value(slot)
    votes = filter(None, (replica.replica.acceptor.votes.get(slot) for _, replica in group.holders))
    best = max(votes, key=lambda vote: (vote.ballot, vote.value is not None), default=None)
    return None if best is None else best.value


def _make_sole_replica(machine: Machine, node: NodeId, *, added: bool) -> None:
    """Remove the old nodes from a group's state. An ``added`` group has other founders, so it names its replica."""
    if added and not machine.applied:
        machine.apply(Slot(1), encode_value(0, []))
    machine.windows = {}
    machine.cursors.coordinators.clear()
    machine.leader_node, machine.leader_ballot = 0, Ballot(0)
    machine.replica_set = ReplicaSet(machine.applied, (node,)) if added else ReplicaSet()


def _incarnation(survivor: Survivor) -> Incarnation:
    found = survivor.identity.founding.incarnation
    if found is None:
        raise CorgiError("invalid-argument", f"the node in {survivor.path} has never been part of a cluster")
    return found


def _check_one_history(survivors: Sequence[Survivor]) -> None:
    first, seen = survivors[0], set[NodeId]()
    for one in survivors:
        related = same_history(_incarnation(one).id, _incarnation(first).id)
        if one.identity.cluster != first.identity.cluster or not related:
            what = f"{one.path} and {first.path} belong to different clusters, or to different histories of one"
            raise CorgiError("wrong-cluster", what, hint="recover from the folders of one of them")
        if one.id in seen:
            raise CorgiError("invalid-argument", f"two folders hold node {one.id}", hint="give only the newer one")
        seen.add(one.id)
