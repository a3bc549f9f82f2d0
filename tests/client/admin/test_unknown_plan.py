"""The health report of a cluster whose replica plan cannot be read."""

import asyncio

import pytest

from corgi import CorgiError
from corgi.client.admin.nodes import Nodes


async def hang(_):
    await asyncio.Event().wait()


async def fail(_):
    raise CorgiError("no-quorum")


@pytest.mark.parametrize("plan", [hang, fail])
async def test_cluster_without_a_plan_is_not_healthy(mq, monkeypatch, plan):
    assert (await mq.health())["healthy"]
    monkeypatch.setattr(Nodes, "plan", plan)
    report = await mq.health()
    assert not report["healthy"]
    assert [finding["code"] for finding in report["findings"]] == ["replicas-unknown"]
