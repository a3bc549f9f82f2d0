"""Logins with a provider's tokens on a node process: the SDK, HTTP, Kafka clients and the command line."""

import asyncio
import itertools
import json
import subprocess
import sys
import time
from functools import partial

import httpx
import pytest
from oauth_clients import librdkafka_producer

import corgi
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.base.auth.directory import Edit
from corgi.base.auth.policy import record_of
from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import GROUP_LABEL, dead_topic
from corgi.client.admin.users import _change
from corgi.client.transport import token_cache
from corgi.server.ports import reserve_free
from gateway.gateway_support import events_of, gateway_for
from identity_provider import PASSWORD, SECRET, IdentityProvider, node_for, rsa_key
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def provider():
    with IdentityProvider() as running:
        yield running


@pytest.fixture(scope="module")
def metrics_address():
    with reserve_free(1) as reservation:
        yield f"127.0.0.1:{reservation.ports[0]}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, provider, metrics_address):
    with node_for(provider, tmp_path_factory.mktemp("provider"), f'metrics_listen = "{metrics_address}"\n') as running:
        yield running


@pytest.fixture
async def admin(cluster):
    async with corgi.connect(cluster.native, user="admin", password=PASSWORD) as mq:
        yield mq


@pytest.fixture
async def name(admin, provider):
    """The name of a topic, of a group that may use it, and of a client in that group."""
    name = f"team-{next(_numbers)}"
    await admin.topics.create(name, partitions=1)
    await admin.users.add(f"oidc:corp:group:{name}", publish=name, consume=name, groups=name)
    provider.groups[name] = [name]
    return name


@pytest.fixture
def eager_renewals(monkeypatch):
    monkeypatch.setattr(token_cache, "RENEWAL_SHARE", 0.0001)


async def outcome_of(awaitable) -> str:
    try:
        await awaitable
    except CorgiError as error:
        return error.code
    return "ok"


async def logins(admin) -> float:
    return (await admin.status())[0].counters["logins"]


async def test_rights_are_those_of_the_subject_and_its_groups(cluster, provider, admin, name):
    await admin.topics.create(f"{name}-own", partitions=1)
    await admin.users.add(f"oidc:corp:user:{name}", publish=f"{name}-own")
    async with corgi.connect(cluster.native, token=provider.token(name, name, "unknown")) as mq:
        await mq.publish(name, b"by the group")
        await mq.publish(f"{name}-own", b"by the subject")
        assert await outcome_of(mq.users.add("eve")) == "permission-denied"
        me = await mq.whoami()
    assert (me.user, me.method) == (f"oidc:corp:user:{name}", "provider")
    roles = {claim.claim: claim.roles[:1] for claim in me.claims}
    assert roles == {
        f'sub = "{name}"': (f"publish {name}-own",),
        f'groups = "{name}"': (f"publish {name}",),
        'groups = "unknown"': (),
    }


@pytest.mark.parametrize("subject", ["admin", "nobody"])
async def test_subject_has_no_rights_by_default(cluster, provider, name, subject):
    many_groups = [f"group-{number}" for number in range(700)]
    async with corgi.connect(cluster.native, token=provider.token(subject, *many_groups)) as mq:
        assert not (await mq.whoami()).permissions
        assert await outcome_of(mq.publish(name, b"x")) in ("permission-denied", "unknown-topic")


async def test_administrator_group_is_audited_with_the_persons_name(cluster, provider, admin, name):
    await admin.users.grant(f"oidc:corp:group:{name}", admin=True)
    async with corgi.connect(cluster.native, token=provider.token("f81d", name, preferred_username="ada")) as mq:
        await mq.users.add(f"{name}-local")
    [entry] = await admin.users.audit(1)
    assert (entry.user, entry.person, entry.subject) == ("oidc:corp:user:f81d", "ada", f"{name}-local")


async def test_outside_name_takes_no_password_or_token(admin, name):
    entry = f"oidc:corp:group:{name}"
    assert await outcome_of(admin.users.set_password(entry, "secret")) == "invalid-argument"
    assert await outcome_of(admin.tokens.create(entry)) == "invalid-argument"


@pytest.mark.parametrize(
    ("claims", "cause"),
    [({"exp": 1}, "has expired"), ({"nbf": 2**35}, "not valid yet"), ({"aud": "shop"}, "audience 'shop'")],
)
async def test_refusal_is_logged_with_its_cause_and_without_the_token(cluster, provider, claims, cause):
    token = provider.token("ada", **claims)
    with pytest.raises(CorgiError, match=f"{cause}.*authentication-failed"):
        await corgi.connect(cluster.native, token=token)
    log = cluster.nodes[0].log
    await eventually(lambda: cause in log.read_text())
    assert token.rpartition(".")[2] not in log.read_text()


async def test_session_ends_with_its_token(cluster, provider, name):
    tokens = [provider.token(name, name)]
    async with corgi.connect(cluster.native, token=lambda: tokens[-1]) as mq:
        await mq.publish(name, b"x")
    for lifetime_s in (1, 4, 16):  # a slow machine needs longer to log in
        try:
            mq = await corgi.connect(cluster.native, token=provider.token(name, exp=time.time() + lifetime_s))
        except CorgiError:
            continue
        await eventually(lambda mq=mq: mq.closed)
        await mq.close()
        return
    pytest.fail("no login was fast enough")


@pytest.mark.usefixtures("eager_renewals")
@pytest.mark.parametrize("source", ["client", "file"])
async def test_token_is_renewed_on_the_open_connection(cluster, provider, admin, name, tmp_path, source):
    path = tmp_path / "token"
    path.write_text(provider.token(name, name))
    token = corgi.TokenFile(path) if source == "file" else corgi.ClientCredentials(provider.token_url, name, SECRET)
    async with corgi.connect(cluster.native, token=token) as mq:
        before = await logins(admin)
        first = (await mq.whoami()).person
        path.write_text(provider.token(name, name))

        async def is_renewed():
            return (await mq.whoami()).person != first

        await eventually(is_renewed)
        await mq.publish(name, b"x")
        assert await logins(admin) == before


@pytest.mark.usefixtures("eager_renewals")
async def test_renewal_cannot_change_the_subject_and_applies_a_lost_group(cluster, provider, name, caplog):
    tokens = [provider.token(name, name)]
    async with corgi.connect(cluster.native, token=lambda: tokens[-1]) as mq:
        tokens.append(provider.token("other", name))
        await eventually(lambda: "only by its own subject" in caplog.text)
        await mq.publish(name, b"the session continues")
        tokens.append(provider.token(name))

        async def has_no_rights():
            return not (await mq.whoami()).permissions

        await eventually(has_no_rights)


async def test_lockout_ends_a_session_and_refuses_the_next(cluster, provider, admin, name):
    token = provider.token(name, name)
    async with corgi.connect(cluster.native, token=token) as mq:
        await admin.users.lock_out(f"oidc:corp:user:{name}")
        await eventually(lambda: mq.closed)
    with pytest.raises(CorgiError, match="locked out"):
        await corgi.connect(cluster.native, token=token)
    await admin.users.unlock(f"oidc:corp:user:{name}")
    async with corgi.connect(cluster.native, token=token) as mq:
        await mq.publish(name, b"x")
    assert await outcome_of(admin.users.lock_out("admin")) == "invalid-argument"


async def test_lockout_with_a_misspelled_provider_is_refused(admin):
    with pytest.raises(CorgiError, match=r"'oidc:crop:user:ada' belongs to no identity provider") as refused:
        await admin.users.lock_out("oidc:crop:user:ada")
    assert "oidc:corp:user:" in refused.value.message


async def test_client_replaces_an_accepted_token_that_is_later_refused(cluster, provider, admin, name, monkeypatch):
    """A token also ends before the client expects it when its key is withdrawn, or the client's machine has slept."""
    monkeypatch.setattr(token_cache, "RETRY_S", 0.05)
    subjects = [f"{name}-first"]
    async with corgi.connect(cluster.native, token=lambda: provider.token(subjects[-1], name)) as mq:
        subjects.append(f"{name}-second")
        await admin.users.lock_out(f"oidc:corp:user:{name}-first")

        async def has_logged_in_again():
            return (await mq.whoami()).user.endswith("-second")

        await eventually(has_logged_in_again)


async def test_lockout_outlasts_the_removal_of_the_subjects_user(cluster, provider, admin, name):
    subject = f"oidc:corp:user:{name}"
    await admin.users.add(subject)
    await admin.users.lock_out(subject)
    await admin.users.remove(subject)
    with pytest.raises(CorgiError, match="locked out"):
        await corgi.connect(cluster.native, token=provider.token(name, name))


async def test_revoked_role_of_a_group_ends_at_once(cluster, provider, admin, name):
    async with corgi.connect(cluster.native, token=provider.token(name, name)) as mq:
        await mq.publish(name, b"x")
        await admin.users.revoke(f"oidc:corp:group:{name}", publish=name)
        assert await outcome_of(mq.publish(name, b"x")) == "permission-denied"


async def test_schedule_belongs_to_the_entry_that_permits_it(cluster, provider, admin, name):
    async with corgi.connect(cluster.native, token=provider.token(name, name)) as mq:
        await mq.schedules.put("daily", name, b"x", cron="0 0 * * *")
    [schedule] = await admin.schedules.list(name)
    assert schedule.owner == f"oidc:corp:group:{name}"


async def test_lockout_suspends_only_the_subjects_schedules(cluster, provider, admin, name):
    for subject in (name, f"{name}-colleague"):
        async with corgi.connect(cluster.native, token=provider.token(subject, name)) as mq:
            await mq.schedules.put(subject, name, b"x", cron="0 0 * * *")

    async def suspended():
        return {one.name: one.suspended for one in await admin.schedules.list(name) if one.suspended}

    await admin.users.lock_out(f"oidc:corp:user:{name}")
    assert await suspended() == {name: f"'oidc:corp:user:{name}', who has put it, is locked out"}
    await admin.users.unlock(f"oidc:corp:user:{name}")
    assert await suspended() == {}


async def test_deny_rule_for_a_subject_suspends_its_schedules_unless_it_is_an_administrator(
    cluster, provider, admin, name
):
    await admin.users.add(f"oidc:corp:group:{name}-admins", admin=True)
    denial = record_of(Rule(f"oidc:corp:user:{name}", False, Operation.WRITE, Kind.TOPIC, name))
    async with corgi.connect(cluster.native, token=provider.token(name, name)) as mq:
        await mq.schedules.put("member", name, b"x", cron="0 0 * * *")
    await _change(admin._shell, Edit("grant", rules=(denial,)))
    async with corgi.connect(cluster.native, token=provider.token(name, name, f"{name}-admins")) as mq:
        await mq.schedules.put("administrator", name, b"x", cron="0 0 * * *")
    assert [one.name for one in await admin.schedules.list(name) if one.suspended] == ["member"]


async def test_schedule_is_suspended_with_its_group_whatever_its_subject_may(cluster, provider, admin, name):
    async with corgi.connect(cluster.native, token=provider.token(name, name)) as mq:
        await mq.schedules.put("daily", name, b"x", cron="0 0 * * *")
    await admin.users.add(f"oidc:corp:user:{name}", publish=name)
    await admin.users.revoke(f"oidc:corp:group:{name}", publish=name)
    [schedule] = await admin.schedules.list(name)
    assert schedule.suspended


async def test_errors_of_a_locked_out_client_name_the_cause(cluster, provider, admin, name, caplog):
    """Each client has only one short timeout. After a stall, either of two could end a publish."""
    connect = partial(corgi.connect, cluster.native, token=lambda: provider.token(name, name))
    async with (
        connect(request_timeout=1) as reader,
        connect(request_timeout=PATIENCE_S, publish_timeout=1) as mq,
    ):

        async def has_published():
            return await outcome_of(mq.publish(name, b"x")) == "ok"

        await eventually(has_published)
        await admin.users.lock_out(f"oidc:corp:user:{name}")
        await eventually(lambda: caplog.text.count("is locked out") >= 2)
        outcomes = await asyncio.gather(
            reader.whoami(), mq.publish(name, b"x"), mq.publish("unseen", b"x"), return_exceptions=True
        )
    assert all("is locked out" in str(outcome) for outcome in outcomes), outcomes
    assert outcomes[2].code == "timeout", "as in release 0.6.0"


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("kind", ["plain", "retry-topic", "queues"])
async def test_consumer_group_with_a_long_name_stores_and_reads_dead_letters(
    cluster, provider, admin, name, kind, exists
):
    """The name of its dead-letter topic has only the first 48 characters, which end within the subject."""
    subject = f"f81d4fae-7dec-11d0-a765-00a0c91e6bf6-{name}"
    group = f"oidc:corp:user:{subject}.mail"
    options = {"retry": "topic", "order": "none"} if kind == "retry-topic" else {}
    if kind == "queues":
        name = (await admin.topics.create(f"{name}-jobs", queues=True)).name
    if exists:
        await admin.topics.create(dead_topic(name, group))
    for user in (subject, f"{subject}-other"):
        await admin.users.add(f"oidc:corp:user:{user}", consume=name)
    await admin.publish(name, b"bad", key="key")
    await admin.publish(name, b"good", key="key")
    stop = asyncio.Event()

    async def handle(message):
        if message.value == b"bad":
            message.reject("malformed")
        else:
            stop.set()

    async with corgi.connect(cluster.native, token=provider.token(subject)) as mq, asyncio.timeout(PATIENCE_S):
        await mq.run(handle, name, group=group, start="earliest", stop=stop, **options)

        async def letters_if_labelled():
            is_labelled = (await admin.topics.describe(dead_topic(name, group))).config.get(GROUP_LABEL) == group
            return is_labelled and [letter.value async for letter in mq.replay(dead_topic(name, group))]

        assert await eventually(letters_if_labelled) == [b"bad"]
    async with corgi.connect(cluster.native, token=provider.token(f"{subject}-other")) as mq:
        assert await outcome_of(mq.topics.describe(dead_topic(name, group))) == "permission-denied"


async def test_dead_letters_of_a_long_group_are_listed_by_a_node_without_its_cursors(cluster, provider, admin, name):
    subject = f"f81d4fae-7dec-11d0-a765-00a0c91e6bf6-{name}"
    group = f"oidc:corp:user:{subject}.mail"
    await admin.users.add(f"oidc:corp:user:{subject}", consume=name)
    await admin.topics.create(dead_topic(name, group))
    async with corgi.connect(cluster.native, token=provider.token(subject)) as mq:
        assert not (await mq.dead_letters(name, group=group).page()).items
        assert await outcome_of(mq.dead_letters(name, group=f"{group}.new").page()) == "unknown-group"
        foreign = mq.dead_letters(name, group=f"oidc:corp:user:{subject}-other.mail")
        assert await outcome_of(foreign.page()) == "permission-denied"


def test_unknown_provider_is_reported_and_is_no_last_administrator(provider, tmp_path, caplog):
    with node_for(provider, tmp_path) as own:
        with corgi.connect_sync(own.native, user="admin", password=PASSWORD) as admin:
            admin.users.add("oidc:crop:group:ops", admin=True)
            assert "nobody can log in as 'oidc:crop:group:ops'" in caplog.text
            with pytest.raises(CorgiError, match="last-administrator"):
                admin.users.remove("admin")
            admin.users.add("oidc:corp:user:ada", admin=True)
            assert "oidc:corp:user:ada" not in caplog.text
        with corgi.connect_sync(own.native, token=provider.token("ada")) as ada:
            ada.users.remove("admin")
            ada.users.lock_out("oidc:corp:user:bob")
            assert "last administrator" not in caplog.text
            ada.users.lock_out("oidc:corp:user:ada")  # release 0.6.0 allowed it
            assert "'oidc:corp:user:ada' is the last administrator" in caplog.text
        with pytest.raises(CorgiError, match="locked out"):
            corgi.connect_sync(own.native, token=provider.token("ada"))


async def test_restarted_node_accepts_tokens_and_local_users_while_the_provider_is_down(cluster, provider, name):
    token = provider.token(name, name)
    await (await corgi.connect(cluster.native, token=token)).close()
    await eventually((cluster.nodes[0].folder / "provider-keys" / "corp.json").exists)
    provider.is_down = True
    try:
        await asyncio.to_thread(cluster.kill_at_once, 1)
        await asyncio.to_thread(cluster.start_nodes, cluster.nodes)
        for login in ({"token": token}, {"user": "admin", "password": PASSWORD}):
            async with corgi.connect(cluster.native, **login) as mq:
                await mq.publish(name, b"x")
        async with corgi.connect(cluster.native, user="admin", password=PASSWORD) as admin:

            async def warns():
                return "provider-keys-unavailable" in str(await admin.health())

            await eventually(warns)
    finally:
        provider.is_down = False


async def test_gateway_passes_a_bearer_token_on(cluster, provider, name):
    async with gateway_for(cluster.native) as (_, http):

        async def status_with(token):
            response = await http.get(f"/v1/topics/{name}", headers={"Authorization": f"Bearer {token}"})
            return response.status_code

        assert await status_with(provider.token(name, name, padding="x" * 8_000)) == 200
        assert await status_with(provider.token(name, name, exp=1)) == 401


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


async def test_stream_is_renewed_only_by_its_subject_and_loses_its_groups_rights(cluster, provider, name):
    path = f"/v1/topics/{name}/stream?renewable=true"
    async with gateway_for(cluster.native) as (_, http):
        assert (await http.get(path, auth=("admin", PASSWORD))).status_code == 400
        async with events_of(http, path, headers=bearer(provider.token(name, name))) as events:
            renewal = f"/v1/streams/{(await anext(events)).data['stream']}/renew"

            async def status_of(token, path=renewal):
                return (await http.post(path, headers=bearer(token))).status_code

            assert await status_of(provider.token("other", name)) == 403
            assert await status_of(provider.token(name, name, exp=1)) == 401
            assert await status_of(provider.token(name, name), "/v1/streams/unknown/renew") == 404
            assert await status_of(provider.token(name)) == 204
            assert [event.data["code"] async for event in events] == ["permission-denied"]


async def test_quota_of_a_group_applies_to_each_of_its_subjects(cluster, provider, admin, name):
    await admin.users.add(f"oidc:corp:group:{name}-limited", connections=1)

    def connect(subject):
        return corgi.connect(cluster.native, token=provider.token(f"{name}-{subject}", name, f"{name}-limited"))

    async with connect("ada"), connect("bob"):
        second = asyncio.ensure_future(connect("ada"))

        async def is_refused():
            return (await admin.status())[0].counters.get("connections_over_quota")

        await eventually(is_refused)
        assert not second.done()
    await (await second).close()


async def test_metrics_take_an_access_token(metrics_address, provider, admin, name):
    await admin.users.add(f"oidc:corp:user:{name}", monitor=True)
    async with httpx.AsyncClient(trust_env=False) as http:

        async def status_with(token):
            response = await http.get(f"http://{metrics_address}/metrics", headers={"Authorization": f"Bearer {token}"})
            return response.status_code

        assert await status_with(provider.token(name, padding="x" * 10_000)) == 200
        assert await status_with(provider.token(f"{name}-other", name)) == 403
        assert await status_with(provider.token(name, exp=1)) == 401
        assert await status_with(provider.token(name, aud="other")) == 401
        await admin.users.lock_out(f"oidc:corp:user:{name}")
        assert await status_with(provider.token(name)) == 401


async def test_librdkafka_logs_in_with_its_oidc_settings(cluster, provider, admin, name):
    producer = librdkafka_producer(cluster.kafka, provider.token_url, name, SECRET)
    producer.produce(name, b"x")
    assert await asyncio.to_thread(producer.flush, PATIENCE_S) == 0
    assert [message.value async for message in admin.replay(name)] == [b"x"]


def test_command_checks_a_token_against_the_configuration(cluster, provider):
    def check(token):
        words = ["user", "check-token", "--config", str(cluster.nodes[0].config), "--output", "json"]
        command = [sys.executable, "-m", "corgi", *words]
        return subprocess.run(command, input=token, capture_output=True, text=True, check=False, timeout=PATIENCE_S)

    assert json.loads(check(provider.token("ada", "ops")).stdout)["groups"] == ["oidc:corp:group:ops"]
    refused = check(provider.token("ada", exp=1))
    assert refused.returncode != 0
    assert "has expired" in refused.stdout + refused.stderr


@pytest.mark.campaign
async def test_jobs_continue_through_expiries_a_rotation_and_an_outage(cluster, provider, admin, name, monkeypatch):
    """It depends on real time: for five minutes, tokens last 30 s."""
    monkeypatch.setattr(provider, "lifetime_s", 30)
    monkeypatch.setattr(provider, "key", rsa_key(0))
    topic = f"{name}-jobs"
    await admin.topics.create(topic, partitions=1, queues=True)
    await admin.users.grant(f"oidc:corp:group:{name}", publish=topic, consume=topic)
    handled = []

    async def handle(job):
        handled.append(int(job.value))

    producer = librdkafka_producer(cluster.kafka, provider.token_url, name, SECRET)
    async with corgi.connect(cluster.native, token=corgi.ClientCredentials(provider.token_url, name, SECRET)) as mq:
        worker = asyncio.create_task(mq.run(handle, topic, group=name, start="earliest"))
        for tick in range(3_000):
            provider.key = rsa_key(tick >= 1_000)
            provider.is_down = 2_000 <= tick < 2_100
            producer.produce(topic, b"%d" % tick, key=b"%d" % (tick % 7))
            producer.poll(0)
            if tick == 50:
                before = await logins(admin)
            if tick == 1_999:
                assert await logins(admin) == before
            await asyncio.sleep(0.1)
        assert await asyncio.to_thread(producer.flush, PATIENCE_S) == 0
        await eventually(lambda: len(handled) >= 3_000)
        worker.cancel()
    assert sorted(handled) == list(range(3_000))
