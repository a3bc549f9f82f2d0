"""A task's retry is stored although its worker cannot log in a second time."""

import asyncio
from unittest import mock

import pytest

import corgi
from corgi.contrib import jobs
from corgi.contrib.jobs import workers
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

QUEUE = "app.default"
LOGIN = {"user": "app", "password": "pw"}


@pytest.fixture
async def broker(tmp_path):
    async with Broker(tmp_path / "data", groups=1, admin_password="secret") as running:
        yield running


@pytest.fixture
async def admin(broker):
    async with corgi.connect(broker.servers, user="admin", password="secret") as mq:
        await mq.users.add("app", password="pw", publish=QUEUE)
        await jobs.ensure_queue(mq, QUEUE)
        yield mq


@pytest.fixture
async def connection(broker, admin):
    own = jobs.Connection(broker.servers, LOGIN)
    await own.client()
    yield own
    await own.close()


async def retry(connection):
    running = mock.Mock(topic=QUEUE, partition=0, offset=0, cancelled=False, header={"id": b"1"}.get)
    token = workers.current_task.set(running)
    async with asyncio.timeout(PATIENCE_S):
        await workers.publish_task(connection, QUEUE, b"retry", headers={"id": b"1"})
    workers.current_task.reset(token)


async def test_retry_at_the_connection_quota(admin, connection):
    await admin.users.set_quota("app", connections=1)
    await retry(connection)
    assert [message.value async for message in admin.replay(QUEUE)] == [b"retry"]


async def test_retry_leaves_the_connection_quota_to_other_processes(broker, admin, connection):
    await admin.users.set_quota("app", connections=2)
    await retry(connection)
    async with corgi.connect(broker.servers, **LOGIN) as other:
        await other.publish(QUEUE, b"task")


async def test_retries_after_a_change_of_the_password(admin, connection):
    await admin.users.set_password("app", "new", keep_old=True)
    await admin.users.drop_old_password("app")
    for _ in range(2):
        await retry(connection)
    assert [message.value async for message in admin.replay(QUEUE)] == [b"retry"] * 2
