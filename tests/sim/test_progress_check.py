"""The check ``no-progress`` counts only the commands that waited."""

import pytest

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId, NodeId
from corgi.broker.paxos_groups.proposals import Proposals
from corgi.lab.sim.checks.liveness import BOUND_S, Liveness
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.world import World

GROUP = GroupId(0)
START_S = 1.0


@pytest.mark.parametrize(("proposes", "violations"), [(True, []), (False, ["no-progress"])])
def test_elections_are_not_progress(monkeypatch: pytest.MonkeyPatch, proposes: bool, violations: list[str]) -> None:
    world = World(1)
    cluster = Cluster(world, ClusterOptions(nodes=1, groups=1))
    cluster.start_all()
    world.run(START_S)
    process = cluster.process_of(NodeId(1))
    assert process is not None
    replica = process.node.groups[GROUP].replica
    first_slot = replica.prefix
    if not proposes:
        monkeypatch.setattr(Proposals, "take", lambda *_, **__: [])

    def elect_and_submit() -> None:
        replica.prepare_fresh_ballot()
        process.node.submit(GROUP, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
        world.after(0.2, process.call, elect_and_submit)

    process.call(elect_and_submit)
    Liveness(cluster).start()
    world.run(START_S + BOUND_S + 1.0)
    assert replica.prefix > first_slot + 10
    assert [violation.name for violation in cluster.findings.violations] == violations
