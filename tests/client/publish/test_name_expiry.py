"""The SDK's transactional producers beside the expiry of their names."""

import asyncio

import pytest

import corgi

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(groups=2)]

DAY_S = 86_400


async def pass_days(cluster, days):
    await asyncio.sleep(1)  # the last record is written
    cluster.leap(days * DAY_S)
    await asyncio.sleep(5)


def stored_names(cluster):
    groups = cluster.nodes.process_of(1).node.groups
    return [key for group in groups for key in group.machine.transaction_records.id_keys]


async def commit(mq, name="", partitions=(0,)):
    async with mq.atomic(name) as tx:
        for partition in partitions:
            tx.publish("orders", b"order", partition=partition)
    assert tx.receipt.two_phase == (len(partitions) > 1)


@pytest.fixture(autouse=True)
def orders(virtual_cluster, mq):
    virtual_cluster.run(mq.topics.create("orders", partitions=2))


@pytest.mark.parametrize(("name", "partitions"), [("", (0, 1)), ("billing", (0, 1)), ("billing", (0,))])
async def test_client_continues_after_weeks_of_silence(virtual_cluster, mq, name, partitions):
    await commit(mq, name, partitions)
    await pass_days(virtual_cluster, 21)
    assert stored_names(virtual_cluster) == []
    await commit(mq, name, partitions)
    assert len([message async for message in mq.replay("orders")]) == 2 * len(partitions)


async def test_name_in_use_for_weeks_still_fences(virtual_cluster, mq):
    for _ in range(4):
        await commit(mq, "billing")
        await pass_days(virtual_cluster, 4)
    successor = await corgi.connect(virtual_cluster.servers)
    await commit(successor, "billing")
    with pytest.raises(corgi.CorgiError, match="transaction-fenced"):
        await commit(mq, "billing")


async def test_replaced_client_that_returns_after_weeks_is_fenced(virtual_cluster, mq):
    await commit(mq, "billing")
    successor = await corgi.connect(virtual_cluster.servers)
    for _ in range(4):
        await commit(successor, "billing")
        await pass_days(virtual_cluster, 4)
    with pytest.raises(corgi.CorgiError, match="transaction-fenced") as refused:
        await commit(mq, "billing")
    assert not refused.value.in_doubt
    await commit(successor, "billing")


async def test_renewal_in_an_outage_is_a_refusal(virtual_cluster, mq):
    await commit(mq, "billing")
    await pass_days(virtual_cluster, 1)
    virtual_cluster.outage(120)
    with pytest.raises(corgi.CorgiError) as refused:
        await commit(mq, "billing")
    assert not refused.value.in_doubt
    await asyncio.sleep(130)
    await commit(mq, "billing")
    assert len([message async for message in mq.replay("orders")]) == 2


async def test_name_in_use_outlasts_a_short_expiry(virtual_cluster, mq):
    await mq.nodes.configure(transactional_id_expiry_ms=60_000)
    for _ in range(8):
        await commit(mq, "billing")
        await asyncio.sleep(10)
    successor = await corgi.connect(virtual_cluster.servers)
    await commit(successor, "billing")
    with pytest.raises(corgi.CorgiError, match="transaction-fenced"):
        await commit(mq, "billing")


async def test_client_continues_after_a_short_expiry(virtual_cluster, mq):
    await mq.nodes.configure(transactional_id_expiry_ms=60_000)
    await commit(mq, "billing", (0, 1))
    await asyncio.sleep(70)
    assert stored_names(virtual_cluster) == []
    await commit(mq, "billing", (0, 1))
