"""A retry does not wait behind a next step that the cluster refuses.

A full queue refuses the steps from other queues and accepts retries, as a full disk does at the end of its reserve.
"""

import asyncio
from unittest import mock

import celery_tasks
import pytest
from celery.app.trace import build_tracer

import corgi
from corgi.base.jobs.job_headers import FOLLOWS, RETRY_OF
from corgi.contrib import jobs
from corgi.contrib.celery import publications
from corgi.contrib.celery.broker import JOB_FIELD
from corgi.contrib.jobs import workers
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

FULL = {"max_bytes": 1, "cleanup_groups": "workers,absent"}


async def fill(mq, topic):
    async def is_refused():
        try:
            await mq.publish(topic, b"filler", delay=3600, timeout=0.2)
        except corgi.CorgiError:
            return True
        return False

    await mq.publish(topic, b"filler")
    await mq.topics.alter(topic, **FULL)
    await eventually(is_refused)


async def marks(mq, topic):
    """Return the kinds of the stored tasks, in their order."""
    headers = [dict(message.headers) async for message in mq.replay(topic)]
    return ["retry" if RETRY_OF in one else "step" for one in headers if RETRY_OF in one or FOLLOWS in one]


@pytest.mark.parametrize("order", [("step", "retry"), ("retry", "step")])
async def test_retry_passes_a_refused_step(virtual_cluster, order):
    async def send(kind):
        topic = "app.full" if kind == "retry" else "app.other"
        running = mock.Mock(topic=topic, partition=0, offset=0, cancelled=False, header={"id": b"retry"}.get)
        workers.current_task.set(running)
        await workers.publish_task(connection, "app.full", b"task", headers={"id": kind.encode()})

    connection = jobs.Connection(virtual_cluster.servers, {})
    mq = await connection.client()
    await jobs.ensure_queue(mq, "app.full")
    await fill(mq, "app.full")
    sends = {kind: asyncio.create_task(send(kind)) for kind in order}
    await asyncio.wait(sends.values(), timeout=60)
    assert await marks(mq, "app.full") == ["retry"]
    await mq.topics.alter("app.full", max_bytes=-1)
    await sends["step"]
    assert await marks(mq, "app.full") == ["retry", "step"]
    await connection.close()


@pytest.mark.filterwarnings("ignore:Exception raised outside body")  # an older Celery reports the refusal so
@pytest.mark.parametrize("countdown", [0, 0.01])
def test_celery_retry_passes_a_refused_step(servers, name, countdown, monkeypatch):
    def run(task, queue, **request):
        delivery = {JOB_FIELD: f"celery.{queue}/0@0"}
        return build_tracer(task.name, task, app=app)(
            queue, (), {}, {"id": queue, "delivery_info": delivery, **request}
        )

    def first():
        return 1

    def retry(task):
        raise task.retry(queue=name, countdown=countdown, retry=False, timeout=PATIENCE_S)

    monkeypatch.setattr(publications, "OVERDUE_S", 0)
    topic, operator = f"celery.{name}", jobs.client_for(servers)
    with celery_tasks.create(f"corgi://{servers}") as app:
        operator.call(lambda mq: jobs.ensure_queue(mq, topic))
        operator.call(lambda mq: fill(mq, topic))
        step = app.tasks["echo"].s().set(queue=name, timeout=0.2, retry=False)
        assert run(app.task(first, shared=False), "other", chain=[step]).info is not None
        assert run(app.task(retry, bind=True, shared=False), name).info.state == "RETRY"
        eventually_sync(lambda: operator.call(lambda mq: marks(mq, topic)) == ["retry"])
        operator.call(lambda mq: mq.topics.alter(topic, max_bytes=-1))  # the refused step is still being resent
    jobs.close_clients()
