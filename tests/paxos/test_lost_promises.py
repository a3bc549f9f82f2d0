"""In-flight promises of a lost disk: they must not lead to a conflicting election once the node votes again."""

from typing import Any

from corgi.base.ids import NodeId
from corgi.base.ports import RecordKind
from corgi.core.paxos.messages import Prepare, Promise
from memory_cluster import Cluster, event, records_of

LEADER, LOST, CALM, FAR, PAUSED = (NodeId(number) for number in (1, 2, 3, 4, 5))


def stopped(cluster: Cluster, member: NodeId) -> Any:
    """Pause a node and disconnect it from its peers. Return the node."""
    node = cluster.nodes.pop(member)
    for other in cluster.nodes:
        cluster.links -= {(member, other), (other, member)}
        cluster.nodes[other].peer_lost(member)
    return node


def test_promise_in_flight_from_a_lost_disk_elects_nobody() -> None:
    """A stale promise must not override a value that was chosen after the disk was lost.

    1. A candidate pauses while a node's promise is in flight to it, in a ballot that no other node has seen.
    2. That node loses its disk and requests a fresh ballot. A majority of the others prepares a lower one.
    3. The node's vote gets a value chosen.
    4. The candidate resumes, counts the old promise and one more, and finds no vote.

    The recovering node therefore waits to learn the candidate's own promise, and requests a higher ballot. This race is
    impossible with three nodes, where the majority without the lost disk includes the candidate.
    """
    cluster = Cluster(nodes=5, groups=1)
    cluster.run(1.0)
    assert cluster.leader() == LEADER
    held: list[Any] = []

    def only_the_lost_one_hears_the_candidate(sender: NodeId, to: NodeId, message: Any) -> bool:
        if isinstance(message, Promise) and to == PAUSED:
            held.append(message)
            return False
        return sender != PAUSED or (isinstance(message, Prepare) and to == LOST)

    cluster.filter = only_the_lost_one_hears_the_candidate
    cluster.nodes[PAUSED].groups[0].replica.proposer.prepare(forced=True)
    cluster.nodes[PAUSED].flush()
    cluster.settle()
    (promise,) = held
    paused = stopped(cluster, PAUSED)

    cluster.kill(LOST)
    cluster.incarnations[LOST] = b"new incarnation!"
    cluster.start(LOST, wiped=True, recovering=True)
    cluster.run(3.0)

    lost = cluster.nodes[LOST]
    assert lost.recovery.identity.state == "recovering", "the fresh ballot may be below one that the lost disk promised"
    assert not records_of(cluster.wals[LOST], RecordKind.ACCEPT)

    cluster.filter = lambda *_: True
    cluster.nodes[PAUSED] = paused
    cluster.cut = {way for other in (LEADER, CALM, FAR) for way in ((PAUSED, other), (other, PAUSED))}
    cluster.connect(PAUSED, LOST)
    cluster.run(3.0)
    assert lost.recovery.identity.state == "voting", (
        "the leader was notified of the higher ballot, which it had never seen"
    )
    assert lost.groups[0].replica.acceptor.promised > promise.ballot

    far = stopped(cluster, FAR)
    outcome = cluster.submit(LEADER, event(b"acknowledged"))
    cluster.run(0.5)
    assert [told.error for told in outcome] == [0], "chosen with the vote of the node that lost its disk"
    for member in (LEADER, CALM, LOST):
        stopped(cluster, member)
    cluster.nodes[FAR] = far
    cluster.cut.clear()
    paused.peer_message(LOST, promise, memoryview(b""))
    cluster.connect(PAUSED, FAR)
    cluster.run(3.0)
    assert not paused.groups[0].replica.proposing, "two of five are not a majority"
