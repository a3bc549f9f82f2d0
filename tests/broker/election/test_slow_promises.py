"""Elections while promises queue on slow links, which heartbeats bypass."""

from collections import defaultdict, deque

import pytest

from corgi.core.paxos.messages import Promise
from memory_cluster import Cluster

pytestmark = pytest.mark.long


PROMISE_S = 1.5


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_leader_is_elected_although_each_promise_takes_seconds(nodes: int) -> None:
    cluster = Cluster(nodes=nodes, groups=1)
    cluster.run(1.0)
    links, post = defaultdict(deque), cluster.post

    def queue_promises(sender, to, message, payload) -> None:
        if isinstance(message, Promise):
            link = links[sender, to]
            link.append(((link[-1][0] if link else cluster.clock.now()) + PROMISE_S, message, payload))
        else:
            post(sender, to, message, payload)

    cluster.post = queue_promises
    cluster.kill(cluster.leader())
    replicas = [node.groups[0].replica for node in cluster.nodes.values()]
    deadline = cluster.clock.now() + 90
    while not any(replica.leading for replica in replicas):
        assert cluster.clock.now() < deadline
        for ends, link in links.items():
            if link and link[0][0] <= cluster.clock.now():
                post(*ends, *link.popleft()[1:])
        cluster.run(0.025, 0.025)
