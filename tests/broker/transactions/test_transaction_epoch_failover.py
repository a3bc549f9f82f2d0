"""The end of a transaction that begins a new epoch, while the node that serves it dies."""

import pytest
from transaction_fixture import TransactionFixture, opened

from corgi.base.ids import NodeId
from corgi.broker.transactions.record_checks import LAST_ONE
from corgi.wire import transaction_messages as t

pytestmark = pytest.mark.long


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("steps", [0, 1, 2, 4, 8])
def test_retry_at_another_node_gets_one_outcome_and_one_epoch(commit, steps):
    fixture = TransactionFixture()
    cluster = fixture.cluster
    cluster.raise_level()
    _, producer = opened(fixture, 1)
    message = t.EndTransaction("p", producer.producer_id, producer.producer_epoch, LAST_ONE, commit, 20_000)

    def end_at(member):
        node = cluster.nodes[NodeId(member)]
        ended = node.driver.start(node.services.transactions.epochs.end(message, "payments"))
        node.flush()
        return ended

    end_at(1)
    for _ in range(steps):
        cluster.run(0.001)
    cluster.kill(NodeId(1))
    retries = [end_at(2), end_at(3)]
    cluster.run(4.0)
    assert [retry.result().epoch for retry in retries] == [producer.producer_epoch + 1] * 2
    values = [b"x"] if commit else []
    assert fixture.everywhere() == [[values, values]] * 2
