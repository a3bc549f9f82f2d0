"""Uploads by age after a gap in the cluster's history, and the lag that the status shows."""

import asyncio

import pytest
from object_support import OBJECT_BYTES, connected_client, history, nodes, place, publish, referenced, shared_bucket  # noqa: F401 - two are fixtures

from corgi.base.limits import CLOCK_STEP_MS
from corgi.client.admin.health import check_health
from corgi.client.admin.object_findings import LAG_WARNING_S
from corgi.server.backup.source import resume_restored
from waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=1, groups=1, object_bytes=OBJECT_BYTES)]


async def test_uploads_by_age_continue_at_once_after_a_long_stop(mq, virtual_cluster):
    await history(mq, virtual_cluster)
    virtual_cluster.nodes.kill(1)
    await asyncio.sleep(3 * CLOCK_STEP_MS / 1000)
    virtual_cluster.nodes.start(1)
    await eventually(lambda: place(virtual_cluster)[0])
    await publish(mq)
    await asyncio.sleep(15)
    _, log = place(virtual_cluster)
    assert log.bytes - log.remote_bytes < OBJECT_BYTES


async def test_status_shows_the_uploads_that_a_restore_has_paused(mq, virtual_cluster):
    await history(mq, virtual_cluster)
    objects = referenced(virtual_cluster)
    for group in nodes(virtual_cluster)[0].groups:
        group.machine.backups = group.machine.backups._replace(paused=True)
    await publish(mq)
    await asyncio.sleep(LAG_WARNING_S + 15)
    health = await check_health(mq)
    report = health["nodes"][0]["object_storage"]
    assert referenced(virtual_cluster) == objects
    assert min(report["remote_bytes"], report["lag_bytes"]) > OBJECT_BYTES
    assert report["lag_s"] >= LAG_WARNING_S
    assert {one["code"] for one in health["findings"]} == {"paused-after-restore", "uploads-lagging"}
    assert all("uploads" in text and "corgi backup resume" in text for text in health["warnings"])
    await resume_restored(mq._shell)
    await asyncio.sleep(15)
    assert (await check_health(mq))["nodes"][0]["object_storage"]["lag_bytes"] == 0
