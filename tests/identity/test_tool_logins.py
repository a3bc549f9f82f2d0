"""The mirror and the framework adapters with a provider's tokens."""

import asyncio
import itertools
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.cli.copies.mirror import SourceOptions
from corgi.cli.main import main
from corgi.client.transport import token_cache
from corgi.mirror.kafka import connection
from corgi.mirror.opening import open_source
from corgi.testing.embedded import Broker
from identity_provider import PASSWORD, SECRET, IdentityProvider, node_for
from mirror.mirror_fixture import Copying, false_on_error
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def provider():
    with IdentityProvider() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, provider):
    with node_for(provider, tmp_path_factory.mktemp("tools")) as running:
        yield running


@pytest.fixture
async def admin(cluster):
    async with corgi.connect(cluster.native, user="admin", password=PASSWORD) as mq:
        yield mq


@pytest.fixture
def name(monkeypatch):
    """The ID of the mirror's client."""
    monkeypatch.setenv("CORGI_FROM_PASSWORD", SECRET)
    return f"tool-{next(_numbers)}"


@pytest.mark.parametrize("protocol", ["kafka", "corgi"])
@pytest.mark.parametrize("source", ["client", "file"])
async def test_mirror_renews_its_token(cluster, provider, admin, name, protocol, source, tmp_path, monkeypatch):
    """Only the second token may read the second topic."""
    monkeypatch.setattr(connection, "RENEW_AFTER", 0.0003)
    monkeypatch.setattr(token_cache, "RENEWAL_SHARE", 0.0003)
    monkeypatch.setattr(token_cache, "RETRY_S", 0.1)
    topics = [f"{name}-first", f"{name}-second"]
    for topic in topics:
        await admin.topics.create(topic, partitions=1)
        await admin.publish(topic, b"x")
        await admin.users.add(f"oidc:corp:group:{topic}", consume=topic)

    if protocol == "kafka":  # it needs DescribeConfigs
        await admin.users.add(f"oidc:corp:user:{name}", monitor=True)

    def issue(*groups):
        provider.groups[name] = list(groups)
        (tmp_path / "next").write_text(provider.token(name, *groups))
        (tmp_path / "next").replace(tmp_path / "token")

    issue(topics[0])
    options = SourceOptions(from_token_file=tmp_path / "token")
    if source == "client":
        options = SourceOptions(from_token_url=provider.token_url, from_user=name)
    async with Broker(groups=1) as broker, corgi.connect(broker.servers) as target:

        async def is_copied(topic):
            return [message.value async for message in target.replay(topic)] == [b"x"]

        copying = Copying(cluster.kafka if protocol == "kafka" else f"corgi://{cluster.native}", target)
        copying.login = options.login()
        async with copying.mirror(f"{name}-.*"):
            await eventually(partial(false_on_error, partial(is_copied, topics[0])))
            assert not await false_on_error(partial(is_copied, topics[1]))
            issue(*topics)
            await eventually(partial(false_on_error, partial(is_copied, topics[1])))


def test_mirror_command_has_separate_clients_for_source_and_target(cluster, provider, name, monkeypatch, capsys):
    with corgi.connect_sync(cluster.native, user="admin", password=PASSWORD) as admin:
        admin.topics.create(name, partitions=1)
        admin.users.add(f"oidc:corp:user:{name}", consume=name, monitor=True)
    for variable, value in {"TOKEN_URL": provider.token_url, "USER": f"{name}-target", "PASSWORD": SECRET}.items():
        monkeypatch.setenv(f"CORGI_{variable}", value)
    source = ["--from", cluster.kafka, "--from-token-url", provider.token_url, "--from-user", name]
    requested = ["--from-scope", "read", "--from-audience", "corgi"]
    words = [
        "mirror",
        "run",
        *source,
        *requested,
        "--topics",
        name,
        "--cluster",
        cluster.native,
        "--dry-run",
        "--output",
        "json",
    ]
    assert main(words) == 0
    [topic] = json.loads(capsys.readouterr().out)["topics"]
    assert (topic["name"], topic["action"]) == (name, "create")  # the target's client cannot see the topic
    assert provider.last_form == {"grant_type": "client_credentials", "scope": "read", "audience": "corgi"}


async def test_mirror_reports_why_it_cannot_log_in(cluster, provider, name, tmp_path, monkeypatch):
    async def read(options):
        async with open_source(cluster.kafka, options.login()) as source:
            await source.topics()

    (tmp_path / "token").write_text(provider.token(name, aud="shop"))
    with pytest.raises(CorgiError, match=r"refused the login.*authentication-failed"):
        await read(SourceOptions(from_token_file=tmp_path / "token"))
    monkeypatch.setattr(provider, "is_down", True)
    with pytest.raises(CorgiError, match=r"no token for the login.*status 503"):
        await read(SourceOptions(from_token_url=provider.token_url, from_user=name))


@pytest.mark.parametrize(
    "options",
    [
        {"from_token_url": "https://login.invalid"},
        {"from_token_url": "http://login.invalid", "from_user": "mirror"},
        {"from_token_file": Path("token"), "from_user": "mirror"},
        {"from_scope": "read"},
    ],
)
@pytest.mark.usefixtures("name")
def test_mirror_refuses_inconsistent_token_options(options):
    with pytest.raises(CorgiError, match="invalid-argument"):
        SourceOptions(**options).login()


@pytest.mark.parametrize(
    "adapter", ["celery", "django", "dramatiq", "taskiq", pytest.param("celery-gevent", marks=pytest.mark.extended)]
)
async def test_adapter_logs_in_with_a_callback_before_and_after_a_fork(cluster, provider, admin, name, adapter):
    await admin.users.add(f"oidc:corp:user:{name}", admin=True)
    command = [sys.executable, HERE / "adapter_login.py", adapter, cluster.native, name, provider.token(name)]
    environment = os.environ | {"PYTHONPATH": str(HERE.parent)}
    run = partial(subprocess.run, env=environment, capture_output=True, text=True, timeout=3 * PATIENCE_S)
    done = await asyncio.to_thread(run, command, check=False)
    assert done.stdout.split() == ["True", "True"], done.stderr
    [queue] = [topic.name for topic in await admin.topics.list() if topic.name.startswith(f"{name}.")]
    assert len([message async for message in admin.replay(queue)]) == 3
