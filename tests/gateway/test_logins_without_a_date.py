"""Logins to a node that does not know the date yet, as just after each start."""

import asyncio
from collections.abc import AsyncIterator
from math import inf

import pytest
from aiokafka import AIOKafkaProducer
from gateway_support import gateway_for, problem

import corgi
from corgi.broker.access import authority
from corgi.broker.time.timekeeper import Timekeeper
from corgi.gateway import pool
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

PASSWORD = "a long password"


class Date:
    """Hides the date from the node while ``known`` is false, and counts the resulting refusals."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.known = True
        self.refusals = 0
        bounds_ms, date_unknown = Timekeeper.bounds_ms, authority.date_unknown

        def refuse() -> corgi.CorgiError:
            self.refusals += 1
            return date_unknown()

        monkeypatch.setattr(Timekeeper, "bounds_ms", lambda keeper: bounds_ms(keeper) if self.known else (-inf, inf))
        monkeypatch.setattr(Timekeeper, "unknown_s", lambda _: 0.0 if self.known else 60.0)
        monkeypatch.setattr(authority, "date_unknown", refuse)

    async def return_after_refusals(self) -> None:
        await eventually(lambda: self.refusals >= 3)
        self.known = True


@pytest.fixture
def date(monkeypatch: pytest.MonkeyPatch) -> Date:
    return Date(monkeypatch)


@pytest.fixture
async def broker() -> AsyncIterator[Broker]:
    async with Broker(groups=1, kafka=True, admin_password=PASSWORD) as running:
        yield running


@pytest.fixture
async def token(broker: Broker) -> str:
    async with corgi.connect(broker.servers, user="admin", password=PASSWORD) as mq:
        await mq.topics.create("jobs", queues=True)
        await mq.users.add("app", publish="jobs", consume="jobs", groups="app")
        return (await mq.tokens.create("app")).secret


async def test_sdk_connects_once_the_date_is_known(broker: Broker, token: str, date: Date) -> None:
    date.known = False
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(date.return_after_refusals())
        async with corgi.connect(broker.servers, token=token, connect_timeout=PATIENCE_S) as mq:
            assert (await mq.whoami()).user == "app"


async def test_connected_sdk_outlasts_an_unknown_date(broker: Broker, token: str, date: Date) -> None:
    async with corgi.connect(broker.servers, token=token, publish_timeout=PATIENCE_S) as mq:
        date.known = False
        await eventually(lambda: mq.connection_error is not None)
        await asyncio.gather(mq.publish("jobs", b"job", key="k"), date.return_after_refusals())


async def test_gateway_reports_an_outage(
    broker: Broker, token: str, date: Date, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = {"authorization": f"Bearer {token}"}
    async with gateway_for(broker.servers) as (_, http):
        date.known = False
        with monkeypatch.context() as patch:
            patch.setattr(pool, "CONNECT_TIMEOUT_S", 0.5)
            response = await http.get("/v1/whoami", headers=headers)
        assert problem(response) == (503, "unreachable")
        assert "retry-after" in response.headers
        date.known = True
        assert (await http.get("/v1/whoami", headers=headers)).json()["user"] == "app"


async def test_queue_stream_opens_once_the_date_is_known(broker: Broker, token: str, date: Date) -> None:
    date.known = False
    path, headers = "/v1/topics/jobs/queue/stream?group=app&key=k", {"authorization": f"Bearer {token}"}
    async with gateway_for(broker.servers) as (_, http), asyncio.TaskGroup() as tasks:
        tasks.create_task(date.return_after_refusals())
        async with http.stream("GET", path, headers=headers) as response:
            assert response.status_code == 200


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512"])
async def test_kafka_login_needs_no_date(broker: Broker, date: Date, mechanism: str) -> None:
    date.known = False
    login = {"sasl_mechanism": mechanism, "sasl_plain_username": "admin", "sasl_plain_password": PASSWORD}
    async with AIOKafkaProducer(bootstrap_servers=broker.kafka_servers, security_protocol="SASL_PLAINTEXT", **login):
        assert not date.refusals
