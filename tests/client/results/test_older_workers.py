"""Workers of earlier releases, in a cluster at the newest feature level."""

import asyncio
import os
import sys
from asyncio.subprocess import PIPE

import pytest

from results_support import GROUP, TOPIC
from server.release_sources import RELEASES, source_of
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.integration("git-history")]

WORKER = """
import asyncio, sys
import corgi

async def main(servers, topic, group):
    async def handle(job):
        if job.value == b"slow":
            await asyncio.to_thread(sys.stdin.readline)
        elif not rejected:
            rejected.append(job.offset)
            job.reject()
        return job.value

    rejected = []
    async with corgi.connect(servers) as mq:
        await mq.run(handle, topic, group=group, results=True)

asyncio.run(main(*sys.argv[1:]))
"""


async def test_worker_of_0_7_reports_a_retried_job_as_failed(real_mq, servers, tmp_path):
    """The current worker waits for it: see test_batch_waits_for_its_retried_job."""
    environment = os.environ | {"PYTHONPATH": str(source_of(RELEASES["0.7.0"][0], tmp_path))}
    await real_mq.topics.create(TOPIC, partitions=1, queues=True, keyless=True, results="1h")
    batch = await real_mq.submit_batch(TOPIC, [b"broken", b"slow"])

    async def has_counted_the_failure():
        return (await real_mq.job(batch.id).status()).progress == {"ended": 1, "total": 2}

    command = (sys.executable, "-c", WORKER, servers, TOPIC, GROUP)
    worker = await asyncio.create_subprocess_exec(*command, stdin=PIPE, env=environment)
    try:
        await eventually(has_counted_the_failure)
        assert await real_mq.dead_letters(TOPIC, group=GROUP).retry() == (1, 0)
        assert await real_mq.job(batch.jobs[0]).result(PATIENCE_S) == b"broken"
        worker.stdin.write(b"\n")
        assert (await batch.result(PATIENCE_S)).failed == {0: "dead"}
        assert await batch.results(PATIENCE_S) == [b"broken", b"slow"]
    finally:
        worker.kill()
        await worker.communicate()
