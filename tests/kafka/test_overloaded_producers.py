"""Stock idempotent producers are refused under overload, and their leader then changes."""

import time
from contextlib import ExitStack
from itertools import permutations

import pytest
from steady_clients import IN_PYTHON, Steady

from corgi import connect_sync
from corgi.lab.chaos.cluster import ChaosCluster
from process_cluster import patient_options
from waiting import eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.extended]

SUSPICION_MS = 2_000
LINK_BYTES_PER_S = 1_000_000
VALUE_BYTES = 1_000
IMPORTED = bytes(100_000)
IMPORTS_IN_FLIGHT = 100
REFUSALS = 12


def test_producers_store_each_record_once_and_in_order(tmp_path):
    options = patient_options(tmp_path, groups=1, kafka_port=0, suspicion_ms=SUSPICION_MS)
    with ChaosCluster(options) as cluster, connect_sync(cluster.direct) as mq, ExitStack() as stack:
        writers = {}
        for client in IN_PYTHON:
            [partition] = mq.topics.create(client, partitions=2).partitions[:1]
            writers[client] = Steady(client, "publish", cluster, client, str(VALUE_BYTES))
            stack.callback(writers[client].stop)
        for writer in writers.values():
            writer.run_until(0.0)

        def refusals():
            return sum(reply.counters.get("produce_refused_batches", 0) for reply in mq.status())

        def leader():
            return mq.topics.describe(IN_PYTHON[0]).partitions[0].leader

        first = partition.replicas[0]
        eventually_sync(lambda: leader() == first)
        for source, target in permutations((1, 2, 3), 2):
            cluster.network.throttle(source, target, LINK_BYTES_PER_S)
        importers = {client: stack.enter_context(connect_sync(cluster.direct)) for client in IN_PYTHON}
        unfinished = {client: [] for client in IN_PYTHON}

        def overload_until_refused():
            """Top up the imports. They have no sequence numbers, so only the Kafka producers are refused."""
            for client, importer in importers.items():
                receipts = unfinished[client] = [receipt for receipt in unfinished[client] if not receipt.done]
                while len(receipts) < IMPORTS_IN_FLIGHT:
                    receipts.append(importer.publish_nowait(client, IMPORTED, partition=1, acks="leader"))
            return refusals() >= REFUSALS

        eventually_sync(overload_until_refused)
        cluster.pause(first)  # its connections stay open, with their refusals
        eventually_sync(lambda: leader() not in (0, first))
        cluster.network.heal()
        cluster.resume_all()
        eventually_sync(lambda: leader() == first)
        returned_at = time.monotonic()
        for client, writer in writers.items():
            writer.run_until(returned_at)
            report = writer.end()
            assert report["failed"] == [], client
            numbers = list(range(report["sent"]))
            assert [int(message.value) for message in mq.replay(client, partitions=[0])] == numbers, client
            assert sorted(number for number, _, _ in writer.seen) == numbers, client
