"""An in-memory cluster in which each node has a clock of its own, and a topic that retains a week."""

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.limits import CLOCK_HOLD_S
from corgi.base.records import encode_batch
from corgi.core.state.commands import encode_partition_open
from corgi.core.state.outcomes import Outcome
from memory_cluster import Cluster, WrongClock

GROUP, TOPIC = GroupId(0), TopicId(16)
HOUR_MS, DAY_MS = 3_600_000, 86_400_000
WEEK_MS, YEAR_MS = 7 * DAY_MS, 365 * DAY_MS
HOLD_MS = int(CLOCK_HOLD_S * 1000)


def cluster_of(nodes: int) -> Cluster:
    """Start a cluster at the newest feature level."""
    cluster = Cluster(nodes, groups=1, wrong_ms={NodeId(n): 0 for n in range(1, nodes + 1)}, rise_after_s=0.0)
    cluster.run(2.0, 0.01)
    assert {node.groups[GROUP].level for node in cluster.nodes.values()} == {levels.NEWEST}
    body = encode_partition_open(TOPIC, [0], 1, {"retention_ms": str(WEEK_MS)})
    assert submit(cluster, CommandKind.PARTITION_OPEN, body).error == errors.OK
    return cluster


def submit(cluster: Cluster, kind: CommandKind, body: bytes) -> Outcome:
    out: list[Outcome] = []
    cluster.nodes[cluster.leader()].submit(GROUP, kind, body, out.append, timeout_s=5.0)
    cluster.run(0.05)
    (outcome,) = out
    return outcome


def put(cluster: Cluster, ahead_ms: int = 0) -> Outcome:
    """Append a message from a producer whose clock is ``ahead_ms`` ahead."""
    batch = encode_batch([(None, b"message", (), cluster.clock.wall_ms() + ahead_ms)])
    outcome = submit(cluster, CommandKind.DATA, encode_append(TOPIC, 0, batch))
    assert outcome.error == errors.OK
    return outcome


def set_clock(cluster: Cluster, node: NodeId, wrong_ms: int) -> None:
    clock = cluster.nodes[node].clock
    assert isinstance(clock, WrongClock)
    clock._wrong_ms = wrong_ms


def pass_time(cluster: Cluster, seconds: float) -> None:
    """Advance time by a long period, in steps between which every node runs."""
    for _ in range(10):
        cluster.clock.time += seconds / 10
        for node in cluster.nodes.values():
            node.loop_lag(seconds / 10)
        cluster.run(1.1, step=0.1)


def held(cluster: Cluster) -> set[tuple[int, int]]:
    logs = [node.groups[GROUP].machine.partitions[TOPIC, 0] for node in cluster.nodes.values()]
    return {(int(log.start), int(log.end)) for log in logs}


def ahead_ms(cluster: Cluster) -> int:
    """Return how far log time is ahead of the true time."""
    return max(node.groups[GROUP].machine.log_time_ms for node in cluster.nodes.values()) - cluster.clock.wall_ms()
