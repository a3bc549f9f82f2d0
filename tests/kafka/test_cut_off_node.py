"""Stock consumers leave a node that has lost its majority, although they can still reach it."""

from contextlib import ExitStack

import foreign
import pytest
from steady_clients import CLIENTS, IN_PYTHON, Steady, leader_of

from corgi import connect_sync
from corgi.lab.chaos.cluster import ChaosCluster
from process_cluster import patient_options

pytestmark = [pytest.mark.long, pytest.mark.extended]

SUSPICION_MS = 2_000
OTHERS = [client for client in CLIENTS if client not in IN_PYTHON]


@pytest.mark.parametrize("clients", [foreign.together(*IN_PYTHON), foreign.together(*OTHERS)])
def test_consumers_continue_with_the_majority(tmp_path, clients):
    options = patient_options(tmp_path, groups=1, kafka_port=0, suspicion_ms=SUSPICION_MS)
    with ChaosCluster(options) as cluster, ExitStack() as stack:
        with connect_sync(cluster.direct) as mq:
            mq.topics.create("steady", partitions=1)
            mq.publish("steady", b"0")
        readers = [Steady(client, "read", cluster, "steady") for client in clients]
        for reader in readers:
            stack.callback(reader.stop)
        for reader in readers:
            reader.run_until(0.0)
        leader = leader_of(cluster.kafka, "steady")
        cluster.network.isolate(leader)
        majority = ",".join(node.native for node in cluster.nodes if node.node != leader)
        with connect_sync(majority) as mq:
            mq.publish("steady", b"1")
            mq.publish("steady", b"end")
        for reader in readers:
            reader.end()
            assert [number for number, _, _ in reader.seen] == [0, 1]
