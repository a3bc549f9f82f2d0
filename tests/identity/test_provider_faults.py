"""Each way to log in, against a provider that is slow, rate-limited, empty or incomplete.

The SDK, the console and `corgi login` ask the provider for a token. The other ways bring one that they already have.
"""

import asyncio
import html
import itertools
import time
from contextlib import ExitStack, suppress
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

import pytest
from confluent_kafka import Producer
from device_provider import CLIENT, DeviceProvider
from sign_in_provider import PUBLIC_CLIENT, SignInProvider

import corgi
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.base.auth.directory import Edit
from corgi.base.auth.policy import record_of
from corgi.base.auth.providers import Provider
from corgi.base.errors import CorgiError
from corgi.cli.access import device_flow
from corgi.client.admin.users import _change
from corgi.client.transport import http_deadline
from corgi.gateway.options import SignInOptions
from corgi.server.ports import reserve_free
from corgi.server.runtime.identity.key_sets import _download
from gateway.gateway_support import gateway_for, http_client
from identity_provider import PASSWORD, SECRET, IdentityProvider, node_for, rsa_key
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

ADMITTED = "admitted"
SLOW_S = 4  # release 0.6.0 waited 3 s
_numbers = itertools.count(1)


class World(NamedTuple):
    """A node with three providers, one for each kind of grant."""

    native: str
    kafka: str
    metrics: str
    providers: dict[str, IdentityProvider]

    def set(self, **faults):
        for provider in self.providers.values():
            vars(provider).update(faults)

    def token(self):
        return self.providers["corp"].token("ada", "staff")


async def grant_roles(world):
    async with corgi.connect(world.native, user="admin", password=PASSWORD) as admin:
        await admin.topics.create("orders", partitions=1)
        for name, provider in world.providers.items():
            await admin.users.add(f"oidc:{name}:group:staff", monitor=True, publish="orders")
            denial = Rule(f"oidc:{name}:group:contractors", False, Operation.READ, Kind.TOPIC, "salaries")
            await _change(admin._shell, Edit("grant", rules=(record_of(denial),)))
            provider.groups["ada"] = ["staff"]
            await (await corgi.connect(world.native, token=provider.token("ada"))).close()  # the node has its keys


@pytest.fixture
def world(tmp_path, monkeypatch):
    """Each test has its own node. After a failed fetch of keys, a node keeps sending requests to the provider."""
    monkeypatch.setattr(device_flow, "sleep", lambda _: None)
    with ExitStack() as stack:
        providers = {"corp": IdentityProvider(), "console": SignInProvider(), "terminal": DeviceProvider()}
        for provider in providers.values():
            stack.enter_context(provider)
        providers["console"].subject = "ada"
        metrics = f"127.0.0.1:{stack.enter_context(reserve_free(1)).ports[0]}"
        others = "".join(providers[name].configuration(name) for name in ("console", "terminal"))
        node = stack.enter_context(node_for(providers["corp"], tmp_path, f'metrics_listen = "{metrics}"\n{others}'))
        world = World(node.native, node.kafka, metrics, providers)
        asyncio.run(grant_roles(world))
        yield world


async def connect_with(world, token, timeout_s=PATIENCE_S):
    try:
        await (await corgi.connect(world.native, token=token, connect_timeout=timeout_s)).close()
    except CorgiError as error:
        return error.message
    return ADMITTED


async def by_sdk(world):
    """Its client ID is new, because a process remembers the pause for each. It would wait out a rate limit."""
    provider = world.providers["corp"]
    source = corgi.ClientCredentials(provider.token_url, f"service-{next(_numbers)}", SECRET)
    timeout_s = 1 if provider.retry_after_s else PATIENCE_S
    while "no node has answered" in (outcome := await connect_with(world, source, timeout_s)):
        timeout_s *= 2
    return outcome


async def by_terminal(world):
    provider = device_flow.Provider(world.providers["terminal"].issuer, CLIENT, "openid", "")
    try:
        session = await asyncio.to_thread(device_flow.log_in, provider, lambda *_: None)
    except CorgiError as error:
        return error.message
    return await connect_with(world, session.access_token)


async def by_console(world):
    provider = world.providers["console"]
    async with gateway_for(world.native, sign_in=SignInOptions(provider.issuer, PUBLIC_CLIENT)) as (_, http):
        response = await http.get("/login/start")
        if response.is_redirect:
            request = dict(parse_qsl(urlsplit(response.headers["location"]).query))
            response = await http.get("/login/callback", params=provider.approve(request))
    return ADMITTED if response.is_redirect else html.unescape(response.text)


async def get_with_token(world, http, path):
    response = await http.get(path, headers={"Authorization": f"Bearer {world.token()}"})
    return ADMITTED if response.is_success else f"{response.status_code} {response.text}"


async def by_http(world):
    async with gateway_for(world.native) as (_, http):
        return await get_with_token(world, http, "/v1/topics/orders")


async def by_metrics(world):
    async with http_client(f"http://{world.metrics}") as http:
        return await get_with_token(world, http, "/metrics")


async def by_kafka(world):
    outcomes = []
    settings = {
        "bootstrap.servers": world.kafka,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "OAUTHBEARER",
        "oauth_cb": lambda _: (world.token(), time.time() + 600),
        "error_cb": lambda error: outcomes.append(error.str()) if error.name() == "_AUTHENTICATION" else None,
    }

    def has_outcome():
        producer.poll(0)
        return bool(outcomes)

    producer = Producer(settings)
    producer.produce("orders", b"x", on_delivery=lambda error, _: outcomes.append(error or ADMITTED))
    await eventually(has_outcome)
    outcome = outcomes[0]
    producer.purge()
    producer.close()
    return outcome


WAYS = (by_sdk, by_terminal, by_console, by_http, by_metrics, by_kafka)


async def check_each_way(world, **expected):
    """``expected`` has a part of the refusal for the ways that do not get in."""
    for way, outcome in zip(WAYS, await asyncio.gather(*[way(world) for way in WAYS]), strict=True):
        assert expected.get(way.__name__, ADMITTED) in outcome, way.__name__


@pytest.fixture
def slow_responses(monkeypatch):
    """Charge each request of this process SLOW_S against its deadline, instead of waiting that long."""
    handler = http_deadline.DeadlineHandler
    monkeypatch.setattr(
        "corgi.client.transport.provider_http.DeadlineHandler",
        lambda deadline, ca_file: handler(deadline - SLOW_S, ca_file),
    )


def download_keys(world, **settings):
    """Do so as a node does. The running node is another process, and already has its keys."""
    return _download(Provider(name="corp", issuer=world.providers["corp"].issuer, audiences=("corgi",), **settings))


async def test_slow_provider_admits_everybody(world, slow_responses):
    assert download_keys(world)["keys"]
    await check_each_way(world)


async def test_provider_that_exceeds_the_timeout_is_reported(world, slow_responses, monkeypatch):
    with pytest.raises(CorgiError, match="timed out"):
        download_keys(world, timeout_s=SLOW_S - 1)
    monkeypatch.setenv("CORGI_PROVIDER_TIMEOUT", f"{SLOW_S - 1}s")
    for way in (by_terminal, by_console):
        assert "timed out" in await way(world), way.__name__


async def test_rate_limit_stops_only_new_tokens_and_is_obeyed(world):
    world.set(retry_after_s=600)
    await check_each_way(world, by_sdk="is busy", by_terminal="is busy", by_console="is busy")
    assert [world.providers[name].requests["limited"] for name in ("console", "terminal")] == [1, 1]


async def test_empty_key_set_is_reported_and_the_node_keeps_its_keys(world):
    world.set(has_no_keys=True)
    async with corgi.connect(world.native, user="admin", password=PASSWORD) as admin:

        async def all_are_failing():
            for provider in world.providers.values():
                provider.key = rsa_key(1)
                unknown = provider.token("ada")
                provider.key = rsa_key(0)
                with suppress(CorgiError):
                    await corgi.connect(world.native, token=unknown, connect_timeout=0.2)
            return (await admin.status())[0].counters.get("identity_providers_failing") == len(world.providers)

        await eventually(all_are_failing)
        assert "provider-keys-unavailable" in str(await admin.health())
    await check_each_way(world, by_console="has no usable key")


async def test_incomplete_groups_are_refused_everywhere(world):
    world.set(omits_groups=True)
    await check_each_way(world, **{way.__name__: "omits its groups" for way in WAYS} | {"by_metrics": "401"})
