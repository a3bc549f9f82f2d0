"""A flow passes on no result of which its older code has dropped a field."""

import asyncio
from dataclasses import make_dataclass
from decimal import Decimal

import pytest
from app_support import app_of, until_state, working

import corgi
from corgi.base import levels
from corgi.client.flows.replay import newer_results
from corgi.client.transport.requests import ask_for
from corgi.wire.declaration_messages import ListResultTypes, ListResultTypesReply

Old = make_dataclass("Offer", [("price", int)])
New = make_dataclass("Offer", [("price", int), ("discount", int, 0)])
OFFERS = {Old: Old(100), New: New(100, 30)}
pytestmark = pytest.mark.long


def release(cluster, offer_type, caught=None):
    app = app_of(cluster)

    @app.job()
    async def quote() -> offer_type:
        return OFFERS[offer_type]

    @app.job(attempts=1)
    async def book(job: corgi.Context) -> int:
        try:
            offer = await job.call("quote", quote)
        except Exception as error:  # noqa: BLE001 - the flow must see none
            caught.append(error)
            return 0
        await job.wait_for("approval", bool, timeout=None)
        return offer.price - getattr(offer, "discount", 0)

    return app, book


async def test_old_flow_waits_for_newer_code(virtual_cluster, caplog):
    caught = []
    (old, _), (new, book) = release(virtual_cluster, Old, caught), release(virtual_cluster, New)
    await old.run(until_idle=True)
    async with working(new, only=["quote"]), working(old, only=["book"]):
        await (job := await book.submit()).send("approval", True)
        await asyncio.sleep(20)
        assert (caught, (await job.status()).ended) == ([], False)
    assert "the field `$.discount` is unknown" in caplog.text
    async with working(new):
        assert await job.result() == 70


async def test_field_that_a_deploy_has_removed_is_ignored(virtual_cluster):
    (first, book), (second, _) = release(virtual_cluster, New), release(virtual_cluster, Old)
    async with working(first):
        job = await book.submit()
        await asyncio.sleep(2)
    async with working(second):
        await job.send("approval", True)
        assert await job.result() == 100


async def test_flow_is_dead_only_once_the_newer_code_is_withdrawn(virtual_cluster, monkeypatch):
    monkeypatch.setattr(newer_results, "WAIT_S_MAX", 5)
    (old, _), (new, book) = release(virtual_cluster, Old), release(virtual_cluster, New)
    await old.run(until_idle=True)
    async with working(new, only=["quote"]), working(old, only=["book"]):
        job = await book.submit()
        await asyncio.sleep(15)
        assert not (await job.status()).ended
    async with working(old):
        assert "`$.discount` is unknown, and no newer worker" in (await until_state(job, "dead")).error


async def test_result_from_below_level_12_never_counts_as_newer(virtual_cluster, monkeypatch):
    (first, book), (second, _) = release(virtual_cluster, New), release(virtual_cluster, Old)
    with monkeypatch.context() as patch:
        patch.setattr(levels, "RESULT_TYPES", levels.NEWEST + 1)
        async with working(first):
            job = await book.submit()
            await asyncio.sleep(2)
    async with working(second):
        await job.send("approval", True)
        assert await job.result() == 100


async def test_worker_from_before_level_12_counts_as_older(virtual_cluster, monkeypatch):
    (old, _), (new, _) = release(virtual_cluster, Old), release(virtual_cluster, New)
    topic = f"{new.name}.quote"
    monkeypatch.setattr(levels, "RESULT_TYPES", levels.NEWEST + 1)
    async with working(old):
        await asyncio.sleep(30)
        monkeypatch.undo()
        await asyncio.sleep(30)
        async with working(new, only=["quote"]):
            await asyncio.sleep(30)
            request = ListResultTypes((await (mq := await new.client()).topics.describe(topic)).id, 0, "workers")
            group = mq._shell.core.routing.group_of(topic, 0)
            declared = await ask_for(mq._shell, request, ListResultTypesReply, group=group)
    assert declared.types == tuple([app._selected(["quote"])[topic]._signature.result_type.hash for app in (old, new)])


async def test_sent_value_arrives_as_its_type(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def bill(job: corgi.Context) -> Decimal:
        return 3 * (await job.wait_for("prices", dict[str, Decimal], timeout=None))["fig"]

    async with working(app):
        job, prices = await bill.submit(), {"fig": Decimal(2)}
        with pytest.raises(corgi.CorgiError, match="would arrive as str"):
            await job.send("prices", prices)
        assert await bill.job(job.id).send("prices", prices, type_=dict[str, Decimal])
        assert await job.result() == 6
