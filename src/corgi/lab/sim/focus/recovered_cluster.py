"""`corgi cluster recover` on copies of simulated disks, and the simulated cluster that starts from its result.

The product's recovery reads and writes real folders, so the disks pass through a temporary one. Its random salts and
ids affect no event. The old cluster continues as a separate history, like nodes that nobody has switched off.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from corgi.base import levels
from corgi.base.cluster.incarnation import FoundingState, Incarnation
from corgi.base.ids import Ballot, NodeId, Slot
from corgi.core.log.snapshot import name_of, stem
from corgi.core.state.metadata.nodes import NodeRecord
from corgi.lab.sim.checks.votes import Ballots, Votes
from corgi.lab.sim.cluster import CLUSTER, Cluster, address_of
from corgi.lab.sim.disk import SimDisk
from corgi.server.backup.restore import restoring
from corgi.server.backup.salvage import Salvage, SalvagedGroup
from corgi.server.backup.survivor import Survivor
from corgi.server.runtime.folder import SNAPSHOTS, WAL, Folder
from corgi.server.runtime.segments import segment_numbers, segment_path
from corgi.server.runtime.snapshots import SUFFIX

FIRST = NodeId(1)  # the node whose folder is rebuilt
OLD, NEW = "old", "recovered"  # incarnation ids


class RecoveredCluster(Cluster):
    """A new incarnation, built from the disks that ``survivors`` would have after a power loss at this instant.

    Its step checks report to the findings of ``old``. Raises the errors of ``Salvage``.

    Attributes:
        salvage: What the survivors had, from which the command derives its report.
    """

    original_history = False

    def __init__(self, old: Cluster, survivors: Sequence[NodeId]) -> None:
        super().__init__(old.world, replace(old.options, founders=1))
        self.findings.violations = old.findings.violations
        self.coverage = old.coverage
        self.chunks.inherit(old.chunks)
        self.sets_change = True
        with TemporaryDirectory(prefix="corgi-sim-") as name:
            self.salvage = self._recover(old, survivors, Path(name))
        for group in self.salvage.groups:
            _inherit(self.ledger.votes, old.ledger.votes, group)
            for slot, value in group.tail.items():
                self.chunks.remember(group.machine.group, slot, value)
        self.computers[FIRST].level = levels.NEWEST
        for node in self.members:
            self._acquired[node] = NEW
            if node != FIRST:
                self.wipe(node)

    def _recover(self, old: Cluster, survivors: Sequence[NodeId], root: Path) -> Salvage:
        size, rebuilt = self.options.segment_bytes, root / "rebuilt"
        salvage = Salvage([Survivor(_export(old, node, root / str(node)), old.members, size) for node in survivors])
        records = {node: NodeRecord(*address_of(node), address_of(node), bytes(16)) for node in self.members}
        with restoring(rebuilt):
            salvage.rebuild(rebuilt, FIRST, records, size)
        _load(rebuilt, self.computers[FIRST].disk)
        return salvage


def _export(cluster: Cluster, node: NodeId, path: Path) -> Path:
    """Write a node's durable data as a data folder."""
    options, disk = cluster.options, cluster.computers[node].disk
    create = Folder.rejoin if cluster.computers[node].recovering else Folder.bootstrap
    founding = FoundingState(Incarnation(OLD, cluster.founders))
    with create(path, CLUSTER, node, options.groups, segment_bytes=disk.segment_bytes, founding=founding) as folder:
        folder.mark_level(levels.NEWEST, ())
    for number in segment_numbers(path / WAL):
        segment_path(path / WAL, number).unlink()
    for number, content in disk.image().items():
        segment_path(path / WAL, number).write_bytes(content)
    (path / SNAPSHOTS).mkdir(exist_ok=True)
    for name, content in disk.snapshots.items():
        (path / SNAPSHOTS / f"{stem(name)}{SUFFIX}").write_bytes(content)
    return path


def _load(path: Path, disk: SimDisk) -> None:
    for number in segment_numbers(path / WAL):
        disk.segments[number] = bytearray(segment_path(path / WAL, number).read_bytes())
    for file in sorted((path / SNAPSHOTS).glob(f"*{SUFFIX}")):
        if (name := name_of(file.stem)) is not None:
            disk.snapshots[name] = file.read_bytes()


def _inherit(votes: Votes, old: Votes, group: SalvagedGroup) -> None:
    """Record the recovered slots as chosen. Those that a survivor had applied must keep their old values."""
    number = group.machine.group
    for slot in map(Slot, range(1, group.machine.applied + 1)):
        ballots = votes.slots[number, slot] = Ballots()
        ballots.chosen = Ballot(1)
        ballots.value = bytes(group.tail[slot]) if slot in group.tail else old.slots[number, slot].value
