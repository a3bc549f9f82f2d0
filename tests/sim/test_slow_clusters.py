"""Slow links and disks: leadership stays stable, and a dead leader is replaced without prolonged duelling."""

from collections import Counter

import pytest

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId, NodeId
from corgi.broker.election.leadership import RETURN_AFTER_S
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

GROUPS = 4
EVERY_S = 0.03
START_S = RETURN_AFTER_S + 3.0  # by then each group has its preferred leader


class Busy:
    """Three nodes, each of which always has a command for each group."""

    def __init__(self, delay_s: float, sync_s: float) -> None:
        self.world = World(1)
        self.cluster = Cluster(self.world, ClusterOptions(groups=GROUPS))
        self.outcomes: Counter[int] = Counter()
        for node in self.cluster.members:
            self.cluster.network.slow[node] = delay_s
            self.cluster.computers[node].disk.slow = sync_s
        self.cluster.start_all()
        self.world.run(START_S)
        for node in self.cluster.members:
            self.world.after(0.0, self._submit, node)

    def _submit(self, node: NodeId) -> None:
        process = self.cluster.process_of(node)
        if process is None:
            return

        def submit() -> None:
            for number in range(GROUPS):
                process.node.submit(GroupId(number), CommandKind.BARRIER, b"", self._ended, timeout_s=10.0)

        process.call(submit)
        self.world.after(EVERY_S, self._submit, node)

    def _ended(self, outcome: object) -> None:
        self.outcomes[getattr(outcome, "error", -1)] += 1

    def counted(self, name: str) -> float:
        """Return the sum of a counter over all running nodes."""
        processes = [self.cluster.process_of(node) for node in self.cluster.members]
        return sum(process.node.counters.get(name, 0) for process in processes if process is not None)


@pytest.mark.parametrize(("delay_s", "sync_s"), [(0.15, 0.0), (0.0, 0.4), (0.05, 0.1)])
def test_slow_links_and_disks_move_no_leader(delay_s: float, sync_s: float) -> None:
    busy = Busy(delay_s, sync_s)
    before = busy.counted("prepares")
    busy.world.run(START_S + 4.0)
    assert busy.counted("prepares") == before
    assert busy.outcomes.total() > 100
    assert set(busy.outcomes) == {0}


@pytest.mark.parametrize(("delay_s", "sync_s"), [(0.0, 0.001), (0.1, 0.001)])
def test_survivors_agree_quickly_on_a_leader(delay_s: float, sync_s: float) -> None:
    busy = Busy(delay_s, sync_s)
    busy.world.run(START_S + 1.0)
    before = busy.counted("prepares")
    busy.cluster.kill(NodeId(1))
    busy.world.run(START_S + 3.0)
    leads = [busy.cluster.process_of(node) for node in (NodeId(2), NodeId(3))]
    led = {group.id for process in leads if process for group in process.node.groups if group.replica.leading}
    assert led == set(range(GROUPS))
    assert busy.counted("prepares") - before <= 2 * GROUPS
