"""Changing a password without restarting a client: the password file is read again, and the old password is kept."""

import asyncio
import importlib
import json
import socket
from contextlib import closing
from functools import partial

import httpx
import pytest
from confluent_kafka import KafkaError, Producer
from tests.backup.restore_commands import command, restore
from tests.server.founding_support import FixedCommandCluster

import corgi
from corgi.base.auth.credentials import MECHANISMS
from corgi.cli.copies.mirror import SourceOptions
from corgi.cli.main import main
from corgi.client.corgi import connect_with_memory
from corgi.contrib.celery.settings import Cluster
from corgi.contrib.jobs import Connection
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import serve
from corgi.mirror.opening import open_source
from corgi.testing.embedded import Broker
from identity_provider import SECRET, IdentityProvider
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@pytest.fixture
async def broker(tmp_path, monkeypatch):
    """A node that offers all SASL mechanisms, and keeps its port through a restart."""
    embedded = importlib.import_module("corgi.testing.embedded")
    security = embedded._security("secret")
    security.mechanisms = dict.fromkeys(security.mechanisms, MECHANISMS)
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        monkeypatch.setattr(embedded, "Driver", partial(embedded.Driver, port=reserved.getsockname()[1]))
        monkeypatch.setattr(embedded, "_security", lambda _: security)
        async with Broker(tmp_path / "data", groups=1, kafka=True, admin_password="secret") as running:
            yield running


@pytest.fixture
async def admin(broker):
    async with corgi.connect(broker.servers, user="admin", password="secret", request_timeout=PATIENCE_S) as mq:
        await mq.topics.create("news", partitions=1)
        await mq.users.add("app", password="old", admin=True)
        yield mq


@pytest.fixture
def password_file(tmp_path):
    (tmp_path / "password").write_text("old\n")
    return tmp_path / "password"


@pytest.fixture
def profile(broker, password_file):
    path = password_file.with_name("profile.toml")
    path.write_text(f'servers = "{broker.servers}"\nuser = "app"\npassword_file = "password"\n')
    return path


async def restart(broker):
    await broker.stop()
    await broker.start()


async def failed_logins(admin):
    return sum(denial.count for denial in await admin.users.denials())


@pytest.mark.parametrize("keep_old", [False, True])
async def test_client_reads_its_password_file_again(broker, admin, profile, password_file, keep_old):
    async with corgi.connect(profile=profile, publish_timeout=PATIENCE_S) as mq:
        await mq.publish("news", b"before")
        password_file.write_text("new\n")
        await admin.users.set_password("app", "new", keep_old=keep_old)
        if keep_old:
            await admin.users.drop_old_password("app")
            await restart(broker)
        await mq.publish("news", b"after")
        assert "app:new@" in mq.endpoint.url()
    assert [message.value async for message in admin.replay("news")] == [b"before", b"after"]


async def test_file_is_not_read_while_the_password_works(broker, admin, profile, password_file):
    async with corgi.connect(profile=profile, publish_timeout=PATIENCE_S) as mq:
        password_file.write_text("not yet valid")
        await restart(broker)
        await mq.publish("news", b"")


@pytest.mark.parametrize("content", ["old", "wrong", "", None])
async def test_refusal_stands_if_the_file_does_not_help(admin, profile, password_file, content):
    connecting = corgi.connect(profile=profile, connect_timeout=PATIENCE_S)
    await admin.users.set_password("app", "new")
    password_file.unlink()
    if content is not None:
        password_file.write_text(content)
    with pytest.raises(corgi.CorgiError, match="authentication-failed"):
        await connecting
    assert await failed_logins(admin) == (2 if content == "wrong" else 1)


async def test_given_password_overrides_the_file_permanently(admin, profile):
    with pytest.raises(corgi.CorgiError, match="authentication-failed"):
        await corgi.connect(profile=profile, password="wrong")


async def test_later_clients_start_with_the_new_password(admin, profile, password_file):
    connecting = corgi.connect(profile=profile, connect_timeout=PATIENCE_S)
    password_file.write_text("new")
    await admin.users.set_password("app", "new")
    for _ in range(3):
        await (await connect_with_memory(connecting)).close()
    assert await failed_logins(admin) == 1


async def test_celery_reads_its_password_file_again(admin, profile, password_file):
    def connect():
        with closing(cluster.client) as client:
            client.wait_for(client.connected)

    cluster = Cluster(["corgi://"], {"profile": str(profile)}, connect_timeout_s=PATIENCE_S)
    password_file.write_text("new")
    await admin.users.set_password("app", "new")
    await asyncio.to_thread(connect)


@pytest.mark.parametrize("has_logged_in", [False, True])
async def test_running_task_waits_for_its_password_file(admin, profile, password_file, has_logged_in):
    connection = Connection(None, {"profile": str(profile), "connect_timeout": PATIENCE_S})
    before = await connection.client() if has_logged_in else None
    await admin.users.set_password("app", "new")
    connection.serves_tasks = True
    step = connection.persist(lambda mq: mq.publish("news", b"next step"), "send a step")
    sending = asyncio.create_task(step)
    async with asyncio.timeout(PATIENCE_S):
        while not sending.done() and await failed_logins(admin) < 2:
            await asyncio.wait([sending], timeout=0.05)
        password_file.write_text("new")
        await sending
    assert before in (None, connection.current), "the worker's receivers must survive"
    await connection.close()


async def test_retry_on_a_second_client_waits_for_its_password_file(admin, profile, password_file):
    connection = Connection(None, {"profile": str(profile), "connect_timeout": PATIENCE_S})
    connection.serves_tasks = True
    first = await connection.client()
    second = await (await connection.for_retries()).client()
    assert second is not first
    await admin.users.set_password("app", "new")
    sending = asyncio.ensure_future(second.publish("news", b"retry", timeout=PATIENCE_S))
    async with asyncio.timeout(PATIENCE_S):
        while not sending.done() and await failed_logins(admin) < 4:
            await asyncio.wait([sending], timeout=0.05)
        password_file.write_text("new")
        await sending
    await connection.close()


async def test_sender_is_told_that_its_password_is_refused(admin, profile):
    connection = Connection(None, {"profile": str(profile), "connect_timeout": PATIENCE_S})
    await connection.client()
    await admin.users.set_password("app", "new")
    with pytest.raises(corgi.CorgiError, match="authentication-failed"):
        async with asyncio.timeout(PATIENCE_S):
            await connection.persist(lambda mq: mq.publish("news", b"task"), "send a task")
    await connection.close()


async def test_worker_with_a_wrong_password_file_does_not_start(admin, profile):
    connection = Connection(None, {"profile": str(profile), "connect_timeout": PATIENCE_S})
    await admin.users.set_password("app", "new")
    with pytest.raises(corgi.CorgiError, match="authentication-failed"):
        await connection.persist(lambda mq: mq.topics.list(), "read the queues")


@pytest.mark.parametrize("sasl", [None, "plain", "scram-sha-512"])
async def test_mirror_reads_its_password_file_again(broker, admin, password_file, sasl):
    login = SourceOptions(from_user="app", from_password_file=password_file, from_sasl=sasl or "plain").login()
    password_file.write_text("new")
    await admin.users.set_password("app", "new")
    async with open_source(broker.kafka_servers if sasl else f"corgi://{broker.servers}", login) as source:
        assert "news" in await source.topics()


def test_client_secret_is_read_again(password_file):
    with IdentityProvider() as provider:
        url = f"{provider.issuer}/token"
        profile = password_file.with_name("profile.toml")
        profile.write_text(f'servers = "a:1"\nuser = "app"\npassword_file = "password"\ntoken_url = "{url}"\n')
        sources = [
            corgi.connect(profile=profile)._endpoint.token_source,
            SourceOptions(from_user="app", from_password_file=password_file, from_token_url=url).login().token_source,
        ]
        with pytest.raises(corgi.CorgiError, match="authentication-failed"):
            sources[0]()
        password_file.write_text(SECRET)
        assert all(source() for source in sources)


def kafka_accepts(broker, mechanism, password):
    outcomes = []

    def on_error(error):
        if error.code() == KafkaError._AUTHENTICATION:
            outcomes.append(False)

    login = {"sasl.mechanism": mechanism, "sasl.username": "app", "sasl.password": password}
    settings = {"bootstrap.servers": broker.kafka_servers, "security.protocol": "sasl_plaintext", "log_level": 0}
    producer = Producer(settings | login, error_cb=on_error)
    producer.produce("news", b"", on_delivery=lambda error, _: outcomes.append(error is None))
    while not outcomes:
        producer.poll(0.02)
    producer.purge()
    producer.flush(0)
    return outcomes[0]


async def verdicts(broker, password):
    """Return whether each protocol and mechanism accepts the password, as a set."""
    options = GatewayOptions(broker.servers, port=0, timeout_s=PATIENCE_S)
    async with serve(options) as gateway, httpx.AsyncClient(base_url=gateway.url, trust_env=False) as http:
        response = await http.get("/v1/topics", auth=("app", password), timeout=PATIENCE_S)  # by the native protocol
    found = {{200: True, 401: False}[response.status_code]}
    return found | {await asyncio.to_thread(kafka_accepts, broker, mechanism, password) for mechanism in MECHANISMS}


async def test_both_passwords_work_everywhere_until_the_old_one_is_dropped(broker, admin):
    await admin.users.set_password("app", "new", keep_old=True)
    await restart(broker)
    assert (await admin.users.describe("app")).has_old_password
    assert [await verdicts(broker, one) for one in ("old", "new", "wrong")] == [{True}, {True}, {False}]
    await admin.users.drop_old_password("app")
    assert not (await admin.users.describe("app")).has_old_password
    assert [await verdicts(broker, one) for one in ("old", "new")] == [{False}, {True}]


async def test_backup_has_both_passwords(tmp_path):
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        connect = partial(corgi.connect, cluster.native, connect_timeout=PATIENCE_S, request_timeout=PATIENCE_S)
        async with connect() as mq:
            await mq.users.add("app", password="old")
            await mq.users.set_password("app", "new", keep_old=True)
        await command("backup", tmp_path / "backup", "--cluster", cluster.native)
        await restore(cluster, tmp_path / "backup")
        async with connect() as mq:
            await mq.tokens.confirm()
        for password in ("old", "new"):
            async with connect(user="app", password=password) as mq:
                assert (await mq.whoami()).user == "app"


async def test_rotation_of_an_unknown_user_is_refused(admin):
    with pytest.raises(corgi.CorgiError, match="unknown-user"):
        await admin.users.set_password("nobody", "new", keep_old=True)


async def test_commands_show_and_end_a_rotation(broker, admin, capsys):
    async def run(*words):
        code = await asyncio.to_thread(main, ["user", *words, "-c", f"corgi://admin:secret@{broker.servers}"])
        return code, *capsys.readouterr()

    _, out, _ = await run("password", "app", "--keep-old", "-o", "json")
    assert json.loads(out)["has_old_password"]
    assert "still accepted for: app" in (await run("list"))[2]
    code, _, error = await run("password", "app", "--keep-old")
    assert code
    assert "corgi user drop-old-password" in error
    assert (await run("drop-old-password", "app"))[0] == 0
    assert "still accepted" not in (await run("list"))[2]
    assert [entry.action for entry in (await admin.users.audit_page()).items][:2] == [
        "drop-old-password", "rotate-password",
    ]  # fmt: skip


async def test_http_api_shows_and_ends_a_rotation(broker, admin):
    options = GatewayOptions(broker.servers, port=0, timeout_s=PATIENCE_S)
    settings = {"auth": ("admin", "secret"), "trust_env": False, "timeout": PATIENCE_S}
    async with serve(options) as gateway, httpx.AsyncClient(base_url=f"{gateway.url}/v1/users", **settings) as http:
        assert (await http.put("/app/password", json={"password": "new", "keep_old": True})).status_code == 204
        assert (await http.get("/app")).json()["has_old_password"]
        assert (await http.delete("/app/old-password")).status_code == 204
        assert not (await http.get("/app")).json()["has_old_password"]


async def test_gateway_refuses_the_password_that_its_caller_has_just_changed(broker, admin):
    options = GatewayOptions(broker.servers, port=0, timeout_s=PATIENCE_S)
    settings = {"auth": ("app", "old"), "trust_env": False, "timeout": PATIENCE_S}
    async with serve(options) as gateway, httpx.AsyncClient(base_url=f"{gateway.url}/v1/users", **settings) as http:
        assert (await http.put("/app/password", json={"password": "new"})).status_code == 204
        assert (await http.get("/app")).status_code == 401
        assert (await http.get("/app", auth=("app", "new"))).status_code == 200
