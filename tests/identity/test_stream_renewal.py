"""The renewal of a gateway's streams, on a node whose clock the test sets."""

import asyncio
import contextlib
import json
import os
import time

import pytest
from websockets.asyncio.client import connect as connect_socket

import corgi
from corgi.lab.chaos.node_process import CHANGED, SUFFIX, FaultSettings
from gateway.gateway_support import events_of, gateway_for
from identity_provider import PASSWORD, IdentityProvider, node_for

pytestmark = pytest.mark.long

HOUR_S = 3_600


@pytest.fixture
def provider():
    with IdentityProvider() as running:
        running.lifetime_s = 24 * HOUR_S
        yield running


@pytest.fixture
def cluster(tmp_path, provider):
    with node_for(provider, tmp_path, program=("corgi.lab.chaos.node_process",)) as running:
        yield running


@pytest.fixture
async def admin(cluster):
    async with corgi.connect(cluster.native, user="admin", password=PASSWORD) as mq:
        yield mq


def set_clock_ahead(node, seconds):
    faults = FaultSettings(clock_ms=seconds * 1000)
    node.config.with_suffix(SUFFIX).write_text(json.dumps(faults._asdict()), encoding="utf-8")
    os.kill(node.pid, CHANGED)


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


async def test_renewed_streams_outlive_their_first_token(cluster, provider, admin):
    name = "team"
    await admin.topics.create(name, partitions=1)
    await admin.users.add(f"oidc:corp:group:{name}", publish=name, consume=name, groups=name)
    jobs = f"{name}-jobs"
    await admin.topics.create(jobs, partitions=1, queues=True)
    await admin.users.grant(f"oidc:corp:group:{name}", consume=jobs)
    async with gateway_for(cluster.native) as (running, http), contextlib.AsyncExitStack() as stack:
        token = provider.token(name, name, exp=time.time() + HOUR_S)
        streams = []
        for path in (f"{name}/stream?", f"{jobs}/queue/stream?group={name}&key=a&"):
            opening = events_of(http, f"/v1/topics/{path}renewable=true", headers=bearer(token))
            streams.append(await stack.enter_async_context(opening))
            renewal = f"/v1/streams/{(await anext(streams[-1])).data['stream']}/renew"
            assert (await http.post(renewal, headers=bearer(provider.token(name, name)))).status_code == 204
        query = f"group={name}&key=b&renewable=true&access_token={token}"
        url = f"{running.url.replace('http', 'ws')}/v1/topics/{jobs}/socket?{query}"
        socket = await stack.enter_async_context(connect_socket(url, proxy=None))
        assert json.loads(await socket.recv())["ready"]
        await socket.send(json.dumps({"token": provider.token(name, name)}))
        assert json.loads(await socket.recv()) == {"renewed": True}
        opening = events_of(http, f"/v1/topics/{name}/stream?renewable=true", headers=bearer(token))
        not_renewed = await stack.enter_async_context(opening)
        assert (await anext(not_renewed)).name == "ready"
        topic, queue = streams

        set_clock_ahead(cluster.node(1), 2 * HOUR_S)
        assert [event.name async for event in not_renewed] == ["problem"]
        assert (await http.get(f"/v1/topics/{name}", headers=bearer(token))).status_code == 401
        await admin.publish(name, "later")
        await asyncio.gather(*[admin.publish(jobs, "later", key=key) for key in "ab"])
        assert [(await anext(events)).name for events in (topic, queue)] == ["message", "message"]
        [message] = json.loads(await socket.recv())["messages"]
        await socket.send(json.dumps({"ack": [message["receipt"]]}))
        assert json.loads(await socket.recv())["result"]["settled"] == 1
        await socket.send(json.dumps({"token": provider.token("other", name)}))
        assert json.loads(await socket.recv())["error"]["code"] == "permission-denied"
        await admin.users.lock_out(f"oidc:corp:user:{name}")
        assert [event.name async for event in topic] == ["problem"]
