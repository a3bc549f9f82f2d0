"""The gateway in front of a cluster that requires a login."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable

import httpx
import pytest
import pytest_asyncio
from gateway_support import Site, events_of, gateway_for, pages_of, problem
from websockets.asyncio.client import connect

import corgi
from corgi.testing.embedded import Broker

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]
ADMIN = ("admin", "a long password")
USERS = {"writer": {"publish": ["jobs"]}, "reader": {"consume": ["jobs"], "groups": ["app*"]}, "nobody": {}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site() -> AsyncIterator[Site]:
    async with (
        Broker(groups=1, admin_password=ADMIN[1]) as broker,
        corgi.connect(broker.servers, user=ADMIN[0], password=ADMIN[1]) as mq,
        gateway_for(broker.servers) as (running, http),
    ):
        await mq.topics.create("jobs", queues=True)
        for name, roles in USERS.items():
            assert (await http.post("/v1/users", json={"name": name, **roles}, auth=ADMIN)).status_code == 201
        yield Site(running, http, mq)


async def new_token(site: Site, **request: str) -> dict[str, str]:
    response = await site.http.post("/v1/tokens", json=request, auth=ADMIN)
    assert response.status_code == 201, response.text
    return response.json()


def bearer(token: dict[str, str]) -> dict[str, str]:
    return {"authorization": f"Bearer {token['secret']}"}


async def code_of(call: Awaitable[object]) -> str:
    try:
        result = await call
    except corgi.CorgiError as error:
        return error.code
    return problem(result)[1] if isinstance(result, httpx.Response) and result.is_error else "ok"


async def test_nobody_borrows_the_connection_of_another_caller(site: Site) -> None:
    assert (await site.http.get("/v1/whoami", auth=ADMIN)).json()["user"] == "admin"
    for login in ({}, {"auth": ("admin", "wrong")}, {"headers": {"authorization": "Bearer wrong"}}):
        assert problem(await site.http.get("/v1/topics", **login)) == (401, "authentication-failed")


@pytest.mark.parametrize("user", USERS)
async def test_http_and_the_sdk_get_the_same_verdicts(site: Site, user: str) -> None:
    token = await new_token(site, user=user)
    async with corgi.connect(site.mq.servers, token=token["secret"]) as mq:
        calls = [
            ("POST", "topics/jobs/messages?key=k", None, lambda: mq.publish("jobs", b"", key="k")),
            ("GET", "topics/jobs/messages", None, lambda: anext(mq.replay("jobs"))),
            ("GET", "topics/jobs/queues?group=app", None, lambda: mq.queues.list("jobs", group="app")),
            ("GET", "topics/jobs/queues?group=x", None, lambda: mq.queues.list("jobs", group="x")),
            ("POST", "topics/jobs/receive?group=x&key=k", None, lambda: mq.queue("jobs", "k", group="x").ready()),
            ("POST", "topics", {"name": "new"}, lambda: mq.topics.create("new")),
            ("DELETE", "topics/jobs", None, lambda: mq.topics.delete("jobs")),
            ("GET", "nodes", None, mq.nodes.list),
            ("POST", "users", {"name": "new"}, lambda: mq.users.add("new")),
        ]
        await site.mq.publish("jobs", b"", key="k")
        native = [await code_of(call()) for *_, call in calls]
    requests = [site.http.request(how, f"/v1/{path}", json=body, headers=bearer(token)) for how, path, body, _ in calls]
    assert [await code_of(request) for request in requests] == native
    assert native.count("ok") == {"writer": 1, "reader": 2, "nobody": 0}[user], native


async def test_a_queue_token_opens_only_its_queue(site: Site) -> None:
    headers = bearer(await new_token(site, topic="jobs", key="anna", group="web"))
    await site.mq.publish_many("jobs", [("anna", "hers"), ("ben", "his")])
    for how, path in [("GET", "queue/stream?group=web&key=ben"), ("POST", "receive?group=web"), ("GET", "stream")]:
        assert problem(await site.http.request(how, f"/v1/topics/jobs/{path}", headers=headers))[0] == 403

    async def receive(key: str, **login: object) -> str:
        response = await site.http.post(f"/v1/topics/jobs/receive?group=web&key={key}", **login)
        return response.json()["messages"][0]["receipt"]

    hers, his = await receive("anna", headers=headers), await receive("ben", auth=ADMIN)
    async with gateway_for(site.mq.servers) as (_, other):
        await other.post("/v1/topics/jobs/settle", json={"ack": [hers, his]}, headers=headers)
    assert [(await site.mq.queues.describe("jobs", key, group="web")).length for key in ("anna", "ben")] == [0, 1]


@pytest.mark.parametrize("revoked", ["token", "role"])
async def test_revocation_ends_every_kind_of_stream(site: Site, revoked: str) -> None:
    user = f"loses-{revoked}"
    await site.mq.users.add(user, consume="jobs", groups="app*")
    token = await new_token(site, user=user)
    login = f"access_token={token['secret']}"
    async with (
        events_of(site.http, f"/v1/topics/jobs/stream?{login}") as topic,
        events_of(site.http, f"/v1/topics/jobs/queue/stream?group=app&key=idle&{login}") as queue,
        connect(f"ws://127.0.0.1:{site.running.port}/v1/topics/jobs/socket?group=app&key=z&{login}", proxy=None) as ws,
    ):
        await asyncio.gather(anext(topic), anext(queue), ws.recv())
        if revoked == "token":
            await site.http.delete(f"/v1/tokens/{token['id']}", auth=ADMIN)
        else:
            await site.http.post(f"/v1/users/{user}/revoke", json={"consume": ["jobs"]}, auth=ADMIN)
        problems = [(await anext(topic)).data, (await anext(queue)).data, json.loads(await ws.recv())["problem"]]
    status = 401 if revoked == "token" else 403
    assert [one["status"] for one in problems] == [status] * 3
    assert problem(await site.http.get("/v1/topics/jobs/messages", headers=bearer(token)))[0] == status


async def test_quotas_are_changed_by_administrators_and_audited(site: Site) -> None:
    await site.http.post("/v1/users", json={"name": "metered"}, auth=ADMIN)
    for change in ({"connections": 3, "bytes_per_s": 1_000_000}, {"bytes_per_s": 0}):
        assert (await site.http.patch("/v1/users/metered/quotas", json=change, auth=ADMIN)).status_code == 200
    user = (await site.http.get("/v1/users/metered", auth=ADMIN)).json()
    assert (user["connections"], user["bytes_per_s"]) == (3, None)
    own = bearer(await new_token(site, user="metered"))
    assert problem(await site.http.patch("/v1/users/metered/quotas", json={"connections": 9}, headers=own))[0] == 403
    assert problem(await site.http.get("/v1/audit", headers=own))[0] == 403
    entries = await pages_of(site.http, "/v1/audit", ADMIN, limit=2)
    oldest = await site.mq.users.audit(1_000)  # an entry is written after its reply, so more may have followed
    assert [one["time_ms"] for one in entries] == [one.time_ms for one in oldest[-len(entries) :]]
    assert any("metered" in one["subject"] for one in entries)


async def test_a_stream_of_one_queue_reports_why_it_cannot_start(site: Site) -> None:
    await site.mq.topics.create("plain")
    token = (await new_token(site))["secret"]
    for topic, secret, expected in [
        ("jobs", "wrong", (401, "authentication-failed")),
        ("missing", token, (404, "unknown-topic")),
        ("plain", token, (400, "invalid-argument")),
    ]:
        parameters = {"group": "web", "key": "k", "access_token": secret}
        assert problem(await site.http.get(f"/v1/topics/{topic}/queue/stream", params=parameters)) == expected


async def test_an_expired_lease_of_a_queue_token_is_delivered_again(site: Site) -> None:
    token = await new_token(site, topic="jobs", key="slow", group="web")
    await site.mq.publish("jobs", b"", key="slow")
    path = "/v1/topics/jobs/queue/stream?group=web&key=slow&lease=100ms"
    async with events_of(site.http, path, headers=bearer(token)) as events:
        assert [(await anext(events)).data.get("attempt") for _ in range(3)] == [None, 1, 2]
