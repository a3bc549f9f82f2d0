"""A task's retry is stored although its worker cannot log in a second time."""

import asyncio
from unittest import mock

import pytest

import corgi
from corgi._internal import was_sent
from corgi.base.jobs.origin_headers import SEND_ID
from corgi.contrib import jobs
from corgi.contrib.jobs import workers
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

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


async def await_retries(admin, count):
    async def are_stored():
        return [message.value async for message in admin.replay(QUEUE)] == [b"retry"] * count

    await eventually(are_stored)


async def test_publisher_may_search_only_for_a_whole_send_id(admin, connection):
    mq, send_id = await connection.client(), b"0123456789abcdef"
    await admin.publish(QUEUE, b"task", headers={SEND_ID: send_id})
    assert await was_sent(mq.topics, QUEUE, send_id, 3600)
    assert not await was_sent(mq.topics, QUEUE, send_id[::-1], 3600)
    with pytest.raises(corgi.CorgiError, match="permission-denied"):
        await was_sent(mq.topics, QUEUE, send_id[:4], 3600)


async def test_retry_at_the_connection_quota(admin, connection):
    await admin.users.set_quota("app", connections=1)
    await retry(connection)
    await await_retries(admin, 1)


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
    await await_retries(admin, 2)
