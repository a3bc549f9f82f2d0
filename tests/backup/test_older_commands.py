"""The backup command of the oldest supported release, against a cluster at the newest feature level."""

import asyncio
import os
import subprocess
import sys

import pytest

import corgi
from corgi.testing.embedded import Broker
from server.release_sources import RELEASES, SUPPORTED, source_of
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.integration("git-history")]


async def backup(*arguments, **variables):
    command = [sys.executable, "-m", "corgi", "backup", *arguments]
    done = await asyncio.to_thread(
        subprocess.run, command, env=os.environ | variables, capture_output=True, text=True, timeout=PATIENCE_S
    )
    assert done.returncode == 0, done.stderr


async def test_earlier_release_takes_a_backup_of_the_newest_level(tmp_path):
    earlier = source_of(RELEASES[SUPPORTED[0]][0], tmp_path)
    async with Broker() as broker, corgi.connect(broker.servers) as mq:
        await mq.nodes.configure(offset_expiry_ms=86_400_000, transactional_id_expiry_ms=86_400_000)
        await mq.topics.create("jobs", kind="jobs", partitioner="crc32")
        await mq.topics.create("submitted", kind="jobs", results="1h")
        await (await mq.submit("submitted", b"job")).cancel()
        await mq.topics.create("events", partitions=1)
        async with mq.atomic("name") as tx:
            tx.publish("jobs", b"job", key="key")
            tx.publish("events", b"event")
        async with mq.subscribe("events", group="readers", start="earliest") as messages:
            (await anext(messages)).ack()
        await backup(tmp_path / "store", "--cluster", broker.servers, PYTHONPATH=str(earlier))
    await backup("verify", tmp_path / "store")
