"""A transaction that was open while the cluster was down for longer than transactional names are kept."""

import asyncio

import pytest

import corgi
from corgi.base.limits import TRANSACTION_IDLE_S
from corgi.base.records import encode_batch
from corgi.broker.transactions import expiry
from corgi.broker.transactions.requests import TransactionRequests
from corgi.client.publish.transactions import Identity, Part, TwoPhases
from corgi.client.transport.requests import route_of

pytestmark = pytest.mark.long

NAME = "payments"


async def abandon_transaction(cluster):
    """Leave a transaction open in the topic, followed by a plain message."""
    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create("orders", partitions=1, retention_ms=-1)
        route = await route_of(mq._shell, "orders")
        part = Part(route.topic, 0, route.groups[0], 1, encode_batch([(None, b"open", (), int(cluster.wall() * 1000))]))
        phases, identity = TwoPhases(mq._shell), Identity(NAME)
        await phases.begin(identity)
        await phases.store(identity, [part], (), life_s=900, timeout_s=5)
        await mq.publish("orders", b"later")


async def committed_values(cluster):
    async with corgi.connect(cluster.servers) as mq, asyncio.timeout(30):
        return [message.value async for message in mq.replay("orders")]


def transaction_services(cluster):
    hooks = cluster.nodes.process_of(1).node.requests.hooks["applied"]
    return [hook.call.__self__ for hook in hooks if isinstance(hook.call.__self__, TransactionRequests)]


async def test_open_transaction_is_not_deleted_as_idle(virtual_cluster, monkeypatch):
    """After a start, the timers can run before the service has read the records."""
    await abandon_transaction(virtual_cluster)
    [service] = transaction_services(virtual_cluster)
    service.discard()
    home = virtual_cluster.nodes.process_of(1).node.groups[service.decisions.home(NAME)]
    monkeypatch.setattr(expiry, "transactional_id_expiry_ms", lambda _: -1)
    service.decisions._expiry.check(home)
    await asyncio.sleep(2)
    assert service.decisions.get(NAME) is not None


async def test_transaction_whose_record_was_deleted_is_aborted(virtual_cluster):
    await abandon_transaction(virtual_cluster)
    [service] = transaction_services(virtual_cluster)
    records = service.decisions.records
    virtual_cluster.nodes.process_of(1).node.driver.spawn(records.replace(NAME, records.get(NAME).version, None, 5))
    await asyncio.sleep(2)
    assert service.decisions.get(NAME) is None
    with pytest.raises(TimeoutError):
        await committed_values(virtual_cluster)
    virtual_cluster.leap(TRANSACTION_IDLE_S)
    assert await committed_values(virtual_cluster) == [b"later"]
