"""Logins and permissions through the SDK and Kafka's clients, on a real node that requires authentication."""

import asyncio
import json
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer, TopicCollection
from confluent_kafka import admin as kafka

import corgi
from corgi.base.auth.directory import Edit, RuleRecord, TokenRecord
from corgi.base.auth.tokens import RECOVERY_FILE, RECOVERY_PREFIX, digest_of, token_text
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, DELAY, TRANSACTIONS, Offset
from corgi.base.jobs.dead_letters import UNVERIFIED, Origin, letter
from corgi.base.jobs.job_results import SOURCE_LABEL
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.broker.users import events
from corgi.broker.users.changes import TOKEN_EDITS_MAX, Changes
from corgi.broker.users.copy import DirectoryCopy
from corgi.cli.access.node_files import _recover
from corgi.client.admin.users import _change
from corgi.client.core.links import Address
from corgi.client.corgi import connect_with_memory
from corgi.client.transport import known_nodes
from corgi.client.transport.requests import ask_for, route_of
from corgi.server.runtime import listening, net
from corgi.testing.embedded import Broker
from corgi.wire import messages as m
from corgi.wire import queue_messages as q
from corgi.wire.frame import FRAME, encode_frame
from corgi.wire.trace_messages import (
    FindMessages,
    ReadEvents,
    ReadEventsReply,
    RecordTrace,
    RecordTraceReply,
    TraceMessages,
)
from retry_topic_support import create_apart, run_until_retried
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

CANARY = "canary"
Login = Callable[..., Awaitable[Any]]


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with Broker(tmp_path / "data", groups=2, kafka=True, admin_password="secret") as running:
        yield running


@pytest.fixture
async def admin(broker: Broker) -> AsyncIterator[corgi.Corgi]:
    async with corgi.connect(broker.servers, user="admin", password="secret") as mq:
        yield mq


@pytest.fixture
async def login(broker: Broker, admin: corgi.Corgi) -> AsyncIterator[Login]:
    """Add a user with these roles, and connect as that user."""
    async with AsyncExitStack() as stack:

        async def add(name: str, **roles: Any) -> corgi.Corgi:
            await admin.users.add(name, password="pw", **roles)
            return await stack.enter_async_context(corgi.connect(broker.servers, user=name, password="pw"))

        yield add


async def refusal(call: Awaitable[Any]) -> CorgiError:
    with pytest.raises(CorgiError) as raised:
        await call
    return raised.value


def kafka_admin(broker: Broker, user: str, password: str) -> kafka.AdminClient:
    return kafka.AdminClient(kafka_settings(broker, user, password))


def kafka_settings(broker: Broker, user: str, password: str) -> dict[str, Any]:
    login = {"sasl.mechanism": "SCRAM-SHA-512", "sasl.username": user, "sasl.password": password}
    return {"bootstrap.servers": broker.kafka_servers, "security.protocol": "sasl_plaintext", **login}


async def test_only_valid_credentials_log_in(broker: Broker, admin: corgi.Corgi) -> None:
    me = await admin.whoami()
    assert (me.user, me.method, me.admin, me.enforced) == ("admin", "password", True, True)
    attempts: list[dict[str, Any]] = [
        {"user": "admin", "password": "wrong"}, {"user": "nobody", "password": "wrong"}, {"token": "corgi_x"}, {},
    ]  # fmt: skip
    errors = [await refusal(corgi.connect(broker.servers, **one)) for one in attempts]
    assert {error.code for error in errors} == {"authentication-failed"}
    assert errors[0].message == errors[1].message
    assert {one.user for one in await admin.users.denials()} == {"admin", ""}


async def test_minimal_roles_cover_retries_dead_letters_and_transactions(admin: corgi.Corgi, login: Login) -> None:
    mq = await login("billing", publish=["orders.*", "invoices"], consume="orders.*")
    await mq.topics.create("orders.eu", partitions=2)
    await mq.topics.create("invoices", partitions=2)
    async with mq.atomic() as tx:
        for partition in (0, 1):
            tx.publish("invoices", b"i", partition=partition)
    await admin.topics.create("plain", partitions=1)
    await admin.publish("plain", b"poison")
    reader = await login("reader", consume="plain")
    await reader.topics.create("plain", partitions=1, exist_ok=True)

    async def fail(_: object) -> None:
        raise ValueError("no")

    running = asyncio.ensure_future(
        reader.run(fail, "plain", group="reader", start="earliest", attempts=2, backoff="1ms")
    )
    async with aclosing(reader.events(kinds=("dead",), start="earliest")) as dead:
        first = asyncio.ensure_future(anext(dead))
        await asyncio.wait((running, first), timeout=PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
        first.cancel()
        await asyncio.wait((first,))
    assert await admin.users.denials() == []
    assert not running.done(), running.exception()
    place, event = first.result()
    assert (place.topic, event.group) == ("plain", "reader")
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert [one.value async for one in reader.replay("plain.dead.reader")] == [b"poison"]
    assert await admin.users.denials() == []


async def test_a_consumer_cannot_invent_a_message_through_a_replay(admin: corgi.Corgi, login: Login) -> None:
    async def write(value: bytes, offset: int, *extra: tuple[str, bytes]) -> None:
        _, _, headers, _ = letter((None, value, extra, 1), Origin("news", 0, offset), 1, "failed")
        await reader.publish("news.dead.reader", value, headers=headers, timestamp=1)

    async def published() -> list[tuple[bytes | None, Any]]:
        return [(one.value, tuple(one.headers)) async for one in admin.replay("news", 2)]

    await admin.topics.create("news", partitions=1)
    for value in (b"expired", b"real"):
        await admin.publish("news", value, headers={"to": b"ann"}, timestamp=1)
    await admin.topics.trim("news", {0: 1})
    reader = await login("reader", consume="news")
    await reader.topics.create("news.dead.reader", partitions=1, colocate_with="news")
    await write(b"real", 1, ("to", b"eve"))
    for offset in (1, 0, 10**17):
        await write(b"invented", offset)
    letters = admin.dead_letters("news", group="reader")
    assert [one.unverified async for one in letters.unresolved()] == [True] * 4
    assert await letters.replay() == (1, 3)
    assert await published() == [(b"real", (("to", b"ann"),))]
    assert await letters.replay(lambda one: one.offset == 2, unverified=True) == (1, 0)
    assert (await published())[1:] == [(b"invented", ())]


@pytest.mark.long
@pytest.mark.parametrize("group", ["reader", "reader.eu/1"])
async def test_a_retried_letter_that_fails_again_can_be_replayed(admin: corgi.Corgi, login: Login, group: str) -> None:
    async def reject(message: corgi.Delivered[bytes]) -> None:
        attempts.append(message.value)
        message.reject("declined")

    attempts: list[bytes | None] = []
    await admin.topics.create("news", partitions=1)
    await admin.publish("news", b"real", timestamp=1)
    reader, letters = await login("reader", consume="news"), admin.dead_letters("news", group=group)
    await reader.run(reject, "news", group=group, until_idle=True)
    assert await letters.retry() == (1, 0)
    await reader.run(reject, "news", group=group, until_idle=True)
    assert attempts == [b"real"] * 2
    assert [one.unverified async for one in letters.unresolved()] == [True]
    assert await letters.replay() == (1, 0)


async def test_a_new_namespace_takes_no_group_unless_it_is_named(admin: corgi.Corgi, login: Login) -> None:
    await admin.topics.create("carts", partitions=1)
    shop = await login("shop", consume="carts")
    await admin.publish("carts", b"x")
    async with shop.subscribe("carts", group="shop.eu.web", start="earliest") as messages:
        (await anext(messages)).ack()
    assert (await refusal(admin.users.add("shop.eu", consume="payroll"))).code == "namespace-in-use"
    await admin.users.add("shop.eu", publish="payroll")
    assert (await refusal(admin.users.grant("shop.eu", consume="payroll"))).code == "namespace-in-use"
    assert [one.name for one in await shop.groups.list()] == ["shop.eu.web"]
    await admin.users.grant("shop.eu", consume="payroll", groups="shop.eu.*")
    assert await shop.groups.list() == []
    assert "namespace of another user" in (await refusal(shop.groups.describe("shop.eu.web"))).message


async def test_a_password_change_ends_all_other_sessions(broker: Broker, admin: corgi.Corgi) -> None:
    await admin.topics.create("news", partitions=1)
    token = await admin.tokens.create()
    async with (
        corgi.connect(broker.servers, user="admin", password="secret") as old,
        corgi.connect(broker.servers, token=token.secret) as by_token,
    ):
        await admin.users.set_password("admin", "second", keep_old=True)
        assert (await old.whoami()).admin
        error = await refusal(by_token.users.set_password("admin", "third"))
        assert error.code == "invalid-argument"
        await admin.users.set_password("admin", "third")
        assert {(await refusal(one.whoami())).code for one in (old, by_token)} == {"authentication-failed"}
    assert await admin.tokens.list() == []


async def test_consumer_needs_no_further_rights_for_a_distant_retry_topic(admin: corgi.Corgi, login: Login) -> None:
    group = await create_apart(admin)
    reader = await login(group, consume="orders")
    await run_until_retried(reader, group)
    assert await admin.topics.offsets(f"orders.retry.{group}") == {0: 2}  # the record and a transaction's marker
    assert await admin.users.denials() == []


async def test_kafka_records_only_real_denials_and_marks_letters(
    broker: Broker, admin: corgi.Corgi, login: Login
) -> None:
    await login("app", publish="out", consume="in")
    for name in ("out", "in", "in.dead.app"):
        await admin.topics.create(name, partitions=1)
    producer = Producer(kafka_settings(broker, "app", "pw") | {"enable.idempotence": True})
    for name in ("out", "in.dead.app"):
        producer.produce(name, b"x")
    assert await asyncio.to_thread(producer.flush, PATIENCE_S) == 0
    assert [[one.headers async for one in admin.replay(name)] for name in ("out", "in.dead.app")] == [
        [()], [((UNVERIFIED, b""),)],
    ]  # fmt: skip
    assert await admin.users.denials() == []
    await _change(admin._shell, Edit("grant", rules=(RuleRecord("app", True, 5, 4, "kafka-cluster"),)))  # Create
    client = kafka_admin(broker, "app", "pw")
    await asyncio.wrap_future(client.create_topics([kafka.NewTopic("made", 1)])["made"])
    assert await admin.users.denials() == []
    assert ("app", "create-topic", "made") in [(one.user, one.action, one.subject) for one in await admin.users.audit()]


async def test_a_user_without_permission_learns_no_canary(broker: Broker, admin: corgi.Corgi, login: Login) -> None:
    await admin.topics.create(CANARY, partitions=1)
    await admin.topics.create("own", partitions=1)
    await admin.publish(CANARY, CANARY.encode(), key=CANARY)
    await admin.publish(CANARY, CANARY.encode(), delay="1h")
    await admin.prepare(CANARY, CANARY.encode(), producer=CANARY)
    await admin.publish("own", b"mine")
    for name in (CANARY, "own"):
        failure = FailedAttempt(0, 1, CANARY)
        note = RecordTrace(name, CANARY, CANARY, (await admin.topics.describe(name)).id, 0, (failure,))
        await ask_for(admin._shell, note, RecordTraceReply)
    mq, hidden = await login("eve", consume="own"), (await admin.topics.describe(CANARY)).id
    seen: list[object] = [
        await mq.topics.list(), await mq.groups.list(), await mq.timers.list(), await mq.transactions(),
        await mq.trace("own"), await mq.tokens.list(), await mq.whoami(),
        [one async for one in mq.events(start="earliest", follow=False)],
    ]  # fmt: skip
    for topic in (hidden, CHECKPOINTS, DELAY, TRANSACTIONS):
        error = await refusal(ask_for(mq._shell, m.Fetch(0, 1, 999, ((topic, 0, Offset(0), 999),)), m.FetchReply))
        assert error.code == "permission-denied"
        seen.append(error)
    calls = (mq.users.list(), mq.users.denials(), mq.users.audit(), mq.nodes.list(), mq.tokens.list("admin"))
    seen += [await refusal(call) for call in calls]
    real, absent = await refusal(mq.topics.describe(CANARY)), await refusal(mq.topics.describe("absent"))
    assert str(real).replace(CANARY, "absent") == str(absent)
    client = kafka_admin(broker, "eve", "pw")
    seen.append((await asyncio.to_thread(client.list_topics, timeout=PATIENCE_S)).topics)
    assert "own" in repr(seen[-1])
    assert CANARY not in repr(seen)
    assert CANARY in repr(await admin.trace("own"))


async def test_events_do_not_count_the_commits_of_other_users(
    admin: corgi.Corgi, login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(topic: str, *offsets: int) -> None:
        notes = [RecordTrace(f"{topic}{n}", "eve", "", ids[topic], 0, (FailedAttempt(n, 1, "no"),)) for n in offsets]
        for note in notes:
            await ask_for(admin._shell, note, RecordTraceReply)

    async def read(**fields: Any) -> ReadEventsReply:
        return await ask_for(mq._shell, ReadEvents(group, **fields), ReadEventsReply)

    monkeypatch.setattr(events, "STEP_BYTES", 1)
    monkeypatch.setattr(events, "REQUEST_S", PATIENCE_S)
    ids = {"own": (await admin.topics.create("own", partitions=1)).id}
    ids["other"] = (await admin.topics.create("other", partitions=1, colocate_with="own")).id
    mq, [group] = await login("eve", consume="own"), (await route_of(admin._shell, "own")).groups
    for offset in range(3):
        await fail("other", *range(10 * offset, 10 * offset + 10))
        await fail("own", offset)
    whole = await read()
    assert (len(whole.records), whole.cursor) == (3, b"")
    assert (await refusal(mq.topics.offsets("__checkpoints"))).code == "permission-denied"

    end, same = (await read(since_ms=-1, follow=True)).cursor, (await read(since_ms=-1, follow=True)).cursor
    assert sum(left == right for left, right in zip(end, same, strict=True)) < len(end) / 3
    waiting = asyncio.ensure_future(read(cursor=end))
    await fail("other", 50, 51)
    await fail("own", 3)
    assert len((await waiting).records) == 1
    assert len((await read(cursor=end[:-1] + bytes([end[-1] ^ 1]))).records) == 4  # ignored, so from the start

    monkeypatch.setattr(events, "REPLY_BYTES", 1)
    offsets = []
    async for place, _ in mq.events(start="earliest", follow=False):
        offsets.append(place.offset)
        await fail("own", 100 + place.offset)  # after the end that the first request saw
    assert offsets == [0, 1, 2, 3]


async def test_a_denied_batch_does_not_fail_its_neighbours_and_acks_none_disconnects(
    admin: corgi.Corgi, login: Login
) -> None:
    for name in ("mine", "theirs"):
        await admin.topics.create(name, partitions=1, colocate_with="mine" if name == "theirs" else "")
    mq = await login("app", publish="mine", consume="theirs")
    await mq.topics.list()
    results = await asyncio.gather(*[mq.publish(name, b"x") for name in ("theirs", "mine")], return_exceptions=True)
    assert (results[0].code, results[1].offset) == ("permission-denied", 0)
    [link] = mq._shell.core.routing.links.values()
    await mq.publish("theirs", b"x", acks="none")
    lost: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    link.request(m.Ping(), (), lambda answer, _: lost.set_result(answer))
    mq._shell.wake()
    assert (await lost).code == "outcome-unknown"
    assert await admin.topics.offsets("theirs") == {0: 0}


@pytest.mark.parametrize("how", ["revoke", "remove", "token", "expiry"])
async def test_losing_a_right_ends_an_open_subscription(
    broker: Broker, admin: corgi.Corgi, how: str, monkeypatch
) -> None:
    await admin.topics.create("news", partitions=1)
    await admin.users.add("app", consume="news")
    token = await admin.tokens.create("app", expires="1h")
    async with corgi.connect(broker.servers, token=token.secret) as mq, mq.subscribe("news") as messages:
        if how == "revoke":
            await admin.users.revoke("app", consume="news")
        elif how == "expiry":
            await messages.ready()
            monkeypatch.setattr(broker._driver.node.timekeeper, "bounds_ms", lambda: (token.expires_ms,) * 2)
        else:
            await (admin.users.remove("app") if how == "remove" else admin.tokens.revoke(token.id))
        if how != "expiry":
            await admin.publish("news", b"too late")
        error = await refusal(anext(aiter(messages)))
    assert error.code == ("permission-denied" if how == "revoke" else "authentication-failed")


@pytest.mark.parametrize("how", ["revoke", "remove"])
@pytest.mark.parametrize("queues", [False, True])
async def test_losing_a_right_ends_an_idle_worker(admin: corgi.Corgi, login: Login, queues: bool, how: str) -> None:
    await admin.topics.create("jobs", partitions=1, queues=queues)
    await admin.publish("jobs", b"first", key="k")
    mq, handled = await login("app", consume="jobs"), asyncio.Event()

    async def handle(_: object) -> None:
        handled.set()

    worker = asyncio.ensure_future(refusal(mq.run(handle, "jobs", group="app", start="earliest")))
    await handled.wait()
    await (admin.users.revoke("app", consume="jobs") if how == "revoke" else admin.users.remove("app"))
    assert (await worker).code == ("permission-denied" if how == "revoke" else "authentication-failed")


async def test_a_denied_watch_is_logged(login: Login, caplog: pytest.LogCaptureFixture) -> None:
    async def decide(_: object) -> None: ...

    mq = await login("app", publish="orders")
    async with mq.answer("shop", decide):
        await eventually(lambda: "gets no checks" in caplog.text)
    assert "the transactional name 'shop'" in caplog.text


async def test_a_queue_token_reads_and_settles_only_its_queue(broker: Broker, admin: corgi.Corgi) -> None:
    inbox = await admin.topics.create("inbox", partitions=1, queues=True)
    for key in ("bob", "ann"):
        await admin.publish("inbox", key.encode(), key=key)
    token = await admin.tokens.create(topic="inbox", key="ann", group="web")
    async with corgi.connect(broker.servers, token=token.secret) as mq:
        async with mq.queue("inbox", "ann", group="web") as queue:
            message = await anext(aiter(queue))
            assert message.value == b"ann"
            message.ack()
        await ask_for(mq._shell, q.SettleMessages(inbox.id, 0, "web", (Offset(0),)), q.SettleMessagesReply)
        for request in (
            q.Work(9, inbox.id, 0, "web", "w", 1, b"bob"),
            q.Work(9, inbox.id, 0, "web", "w", 1),
            q.Work(9, inbox.id, 0, "other", "w", 1, b"ann"),
        ):
            assert (await refusal(ask_for(mq._shell, request, q.WorkReply))).code == "permission-denied"
        for call in (mq.publish("inbox", b"", key="ann"), mq.get("inbox", "bob"), mq.tokens.create()):
            assert (await refusal(call)).code == "permission-denied"
    assert [one.key for one in (await admin.queues.list("inbox", group="web")).longest] == [b"bob"]


async def test_a_queue_token_needs_a_consumer_group(broker: Broker, admin: corgi.Corgi, monkeypatch) -> None:
    secret = token_text(secrets.token_bytes(32))
    edit = Edit("create-token", token=TokenRecord(digest_of(secret.encode()), "", 3_600_000, "inbox", b"ann"))
    for call in (admin.tokens.create(topic="inbox", key="ann"), _change(admin._shell, edit)):
        assert (await refusal(call)).code == "invalid-argument"
    monkeypatch.setattr(Changes, "validate", lambda *_: None)  # as an earlier release has issued it
    await _change(admin._shell, edit)
    with pytest.raises(CorgiError, match="no consumer group") as raised:
        async with corgi.connect(broker.servers, token=secret) as mq:
            await mq.whoami()
    assert raised.value.code == "authentication-failed"


async def test_a_pattern_grants_no_writes_to_the_parts_of_a_queue(admin: corgi.Corgi, login: Login) -> None:
    await admin.topics.create("shop.jobs", partitions=1, queues=True, results="1d")
    await admin.topics.create("shop.jobs.steps", partitions=1, **{SOURCE_LABEL: "shop.jobs"})
    await admin.topics.create("shop.news", partitions=1)
    letters = ["shop.jobs.dead.workers", "shop.jobs.retry.workers"]
    ordinary = ["shop.news.results", "shop.news.retry.1"]
    for name in (*letters, *ordinary):
        await admin.topics.create(name, partitions=1)
    for user, pattern in (("prefix", "shop.*"), ("any", "*")):
        mq = await login(user, publish=pattern)
        for name in ("shop.jobs.results", "shop.jobs.steps", *letters):
            assert (await refusal(mq.publish(name, b"forged", key="k"))).code == "permission-denied"
        for name in ("shop.jobs", *ordinary):
            await mq.publish(name, b"x", key="k")
    worker = await login("workers", publish="shop.*", consume="shop.*")
    named = await login("named", publish=letters[0])
    for mq in (worker, named):
        await mq.publish(letters[0], b"letter", key="k")


async def test_a_timer_is_cancelled_only_through_its_own_topic(admin: corgi.Corgi, login: Login) -> None:
    for name in ("mine", "theirs"):
        await admin.topics.create(name, partitions=1, colocate_with="mine" if name == "theirs" else "")
        await admin.publish(name, b"x", delay="1h")
    mq = await login("app", publish="mine", consume=["mine", "theirs"])
    mine, theirs = sorted(one.id for one in (await mq.timers.list()).next)
    assert (await refusal(mq.timers.cancel(theirs))).code == "permission-denied"
    assert (await refusal(mq.timers.cancel(theirs.replace("theirs", "mine")))).code == "timer-over"
    for _ in range(2):
        await mq.timers.cancel(mine)
    assert [one.id for one in (await admin.timers.list()).next] == [theirs]


async def test_a_change_has_only_a_few_token_edits(login: Login) -> None:
    mq = await login("app")
    tokens = [TokenRecord(secrets.token_bytes(32), "", 60_000) for _ in range(TOKEN_EDITS_MAX + 1)]
    edits = [Edit("create-token", token=token) for token in tokens]
    assert (await refusal(_change(mq._shell, *edits))).code == "invalid-argument"
    await _change(mq._shell, *edits[1:])
    assert len(await mq.tokens.list()) == TOKEN_EDITS_MAX


@pytest.mark.parametrize("is_replaced", [True, False])
async def test_client_reads_its_token_file_again_when_its_token_ends(broker, admin, tmp_path, is_replaced):
    old, new = await admin.tokens.create(), await admin.tokens.create()
    (path := tmp_path / "token").write_text(old.secret)
    async with corgi.connect(broker.servers, token=corgi.TokenFile(path)) as mq:
        [link] = mq._shell.core.routing.links.values()
        path.write_text(new.secret if is_replaced else old.secret)
        await admin.tokens.revoke(old.id)
        await eventually(lambda: link not in mq._shell.core.routing.links.values())
        if is_replaced:
            await mq.topics.create("t")
        else:
            assert (await refusal(mq.topics.create("t"))).code == "authentication-failed"


async def test_client_warns_once_of_a_single_node_that_refuses_it(admin, caplog):
    shell, address = admin._shell, Address("127.0.0.1", 0)
    shell.core.routing.addresses[9] = address
    shell.core._peers.follow()
    for _ in range(2):
        shell.core.dial_failed(address, CorgiError("authentication-failed"))
        shell._watch()
    assert caplog.text.count("a node refuses this client") == 1
    assert [error.code for error in shell.core.refusals()] == ["authentication-failed"]
    del shell.core.routing.addresses[9]
    assert shell.core.refusals() == []
    shell.core._peers.follow()


async def test_connection_to_discovered_nodes_reports_a_refused_login(broker, admin):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        gone = corgi.connect(f"127.0.0.1:{unused.getsockname()[1]}", user="admin", password="wrong")
        gone._options = replace(gone._options, patient=False)  # or the closed port would take the whole timeout
        known_nodes.record(gone._endpoint.addresses, admin._shell.core.routing)
        assert (await refusal(connect_with_memory(gone))).code == "authentication-failed"


async def test_a_token_made_with_a_token_does_not_outlive_it(broker: Broker, admin: corgi.Corgi) -> None:
    await admin.users.add("app")
    parent = await admin.tokens.create("app", expires="1h")
    async with corgi.connect(broker.servers, token=parent.secret) as mq:
        assert (await mq.tokens.create(expires="30d")).expires_ms == parent.expires_ms
        assert (await refusal(mq.tokens.create("admin"))).code == "permission-denied"
    await admin.tokens.revoke(parent.id)
    assert await admin.tokens.list() == []


async def test_the_last_administrator_stays_and_can_be_recovered(
    broker: Broker, admin: corgi.Corgi, tmp_path: Path
) -> None:
    for call in (admin.users.remove("admin"), admin.users.revoke("admin", admin=True)):
        assert (await refusal(call)).code == "last-administrator"
    token = token_text(secrets.token_bytes(32), RECOVERY_PREFIX)
    assert (await refusal(_recover(broker.servers, token, "admin", "new"))).code == "authentication-failed"
    (tmp_path / "data" / RECOVERY_FILE).write_text(digest_of(token.encode()).hex())
    await _recover(broker.servers, token, "admin", "new")
    async with corgi.connect(broker.servers, user="admin", password="new") as mq:
        assert (await mq.whoami()).admin


async def test_the_audit_log_names_changes_and_no_secret(admin: corgi.Corgi) -> None:
    await admin.topics.create("orders", partitions=1)
    await admin.users.add("app", password=CANARY, consume="orders")
    token = await admin.tokens.create("app")
    entries = await admin.users.audit()
    assert [(one.action, one.subject) for one in entries[:4]] == [
        ("create-token", token.id), ("grant", "app"), ("add-user", "app"), ("create-topic", "orders"),
    ]  # fmt: skip
    stored = json.dumps([one.value.decode() async for one in admin.replay("__audit")])
    assert not any(secret in stored for secret in (CANARY, token.secret, "$"))


async def test_kafka_tools_manage_the_same_users(broker: Broker, admin: corgi.Corgi) -> None:
    client = kafka_admin(broker, "admin", "secret")
    info = kafka.ScramCredentialInfo(kafka.ScramMechanism.SCRAM_SHA_512, 4096)
    rule = ("TOPIC", "orders.", "PREFIXED", "User:carol", "*", "READ", "ALLOW")

    async def result(futures: dict[Any, Any]) -> Any:
        return await asyncio.wrap_future(next(iter(futures.values())))

    await result(client.alter_user_scram_credentials([kafka.UserScramCredentialUpsertion("carol", info, b"pw")]))
    await result(client.create_acls([kafka.AclBinding(*rule)]))
    async with corgi.connect(broker.servers, user="carol", password="pw") as mq:
        assert (await mq.whoami()).roles == ("consume orders.*",)
    assert len(await asyncio.wrap_future(client.describe_acls(kafka.AclBindingFilter(*rule)))) == 1
    assert len(await result(client.delete_acls([kafka.AclBindingFilter(*rule)]))) == 1
    assert (await admin.users.describe("carol")).roles == ()
    await result(client.alter_user_scram_credentials([kafka.UserScramCredentialDeletion("carol", info.mechanism)]))
    assert [one.name for one in await admin.users.list()] == ["admin"]


async def test_native_and_kafka_give_the_same_verdicts(broker: Broker, admin: corgi.Corgi, login: Login) -> None:
    names = ["out", "in", "hidden", "in.dead.app", "in.dead.other"]
    for name in names:
        await admin.topics.create(name, partitions=1)
    mq = await login("app", publish="out", consume="in")
    client = kafka_admin(broker, "app", "pw")
    futures = client.describe_topics(TopicCollection(names), include_authorized_operations=True)
    described = await asyncio.gather(*map(asyncio.wrap_future, futures.values()), return_exceptions=True)
    operations = (kafka.AclOperation.READ, kafka.AclOperation.WRITE)
    by_kafka = [[one in getattr(topic, "authorized_operations", ()) for one in operations] for topic in described]

    async def verdicts(name: str) -> list[bool]:
        read = ask_for(mq._shell, m.Fetch(0, 0, 1, (((await admin.topics.describe(name)).id, 0, 0, 1),)), m.FetchReply)
        results = await asyncio.gather(read, mq.publish(name, b"x"), return_exceptions=True)
        return [not isinstance(one, CorgiError) for one in results]

    expected = [[False, True], [True, False], [False, False], [True, True], [False, False]]
    assert [await verdicts(name) for name in names] == by_kafka == expected


async def test_a_monitor_describes_but_reads_nothing(admin: corgi.Corgi, login: Login) -> None:
    await admin.topics.create("orders", partitions=1)
    await admin.publish("orders", b"x")
    mq = await login("watcher", monitor=True)
    assert [(one.name, await mq.topics.offsets(one.name)) for one in await mq.topics.list()] == [("orders", {0: 1})]
    assert len(await mq.status()) == 1
    for call in (anext(mq.replay("orders")), mq.trace("orders"), anext(mq.events()), mq.users.add("x")):
        assert (await refusal(call)).code == "permission-denied"


async def test_quotas_limit_connections_and_bytes(broker: Broker, admin: corgi.Corgi, login: Login) -> None:
    mq = await login("app", publish="t", connections=1, bytes_per_s=100_000)
    second = corgi.connect(broker.servers, user="app", password="pw")._make_shell()
    second.core.start()
    await eventually(lambda: "1 connections per node" in second.core.unreachable().message)
    await second.close()
    await mq.topics.create("t", partitions=1)
    began = asyncio.get_running_loop().time()
    for _ in range(2):
        await mq.publish("t", bytes(140_000))
    assert asyncio.get_running_loop().time() - began >= 0.35  # the first was 40,000 bytes over the burst


async def test_bulk_publish_outlasts_its_timeout_under_a_quota(broker: Broker, admin: corgi.Corgi) -> None:
    await admin.topics.create("t", partitions=2)
    await admin.users.add("app", password="pw", publish="t", bytes_per_s=100_000)

    def publish() -> int:
        options: dict[str, Any] = {"publish_timeout": "3s", "buffer_bytes": 450_000}
        with corgi.connect_sync(broker.servers, user="app", password="pw", **options) as mq:
            return len(mq.publish_many("t", [bytes(460_000), *[bytes(1_000)] * 50]))  # the first uses 3.6 s of quota

    assert await asyncio.to_thread(publish) == 51


@pytest.mark.parametrize("then", [b"", FRAME.pack(1_000_000, 2, 0, 44, 0, 0)], ids=["silent", "oversized"])
async def test_limits_last_until_the_login(monkeypatch: pytest.MonkeyPatch, then: bytes) -> None:
    monkeypatch.setattr(listening, "SWEEP_S", 0.01)
    monkeypatch.setattr(net, "HELLO_S", 3600.0)
    async with asyncio.timeout(PATIENCE_S), Broker(groups=1, admin_password="secret") as broker:
        host, _, port = broker.servers.partition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(encode_frame(1, m.Hello(1, m.NATIVE_VERSION), 1, 0) + then)
        await reader.readexactly(1)  # the node has received the Hello
        if not then:
            monkeypatch.setattr(net, "HELLO_S", 0.0)
        assert (b"the limit is 4096" if then else b"did not log in") in await reader.read()
        writer.close()
        await writer.wait_closed()


async def test_without_authentication_only_unpublished_messages_need_a_login() -> None:
    async with corgi.embedded() as mq:
        await mq.topics.create("inbox", partitions=1, queues=True)
        await mq.users.add("first", password="pw", admin=True)
        await mq.publish("inbox", b"later", key="ann", delay="1h")
        await mq.prepare("inbox", b"unsettled", key="ann", producer="app")
        for name, topic in (("__delay", DELAY), ("__transactions", TRANSACTIONS)):
            for request in (
                m.Fetch(0, 1, 999, ((topic, 0, Offset(0), 999),)),
                m.Subscribe(1, topic, 0, Offset(0), 999),
                FindMessages(topic, 0, 1),
                TraceMessages(topic, 0, (Offset(0),)),
            ):
                assert (await refusal(ask_for(mq._shell, request, m.WireMessage))).code == "permission-denied"
            async with corgi.connect(mq.servers, user="first", password="pw") as admin:
                assert [one async for one in admin.replay(name)]
        assert (await mq.timers.list()).total == 1
        token = await mq.tokens.create(topic="inbox", key="ann", group="web")
        async with corgi.connect(mq.servers, token=token.secret) as browser:
            assert (await refusal(browser.publish("inbox", b"", key="ann"))).code == "permission-denied"


@pytest.mark.parametrize("knows_topic", [False, True])
async def test_publish_waits_for_a_permission_that_the_node_may_not_know_yet(
    admin: corgi.Corgi, login: Login, knows_topic: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await admin.topics.create("orders", partitions=1)
    mq = await login("shop", monitor=knows_topic)
    asked: list[DirectoryCopy] = []
    monkeypatch.setattr(DirectoryCopy, "is_confirmed", lambda copy, _: bool(asked.append(copy)))
    receipt = mq.publish_nowait("orders", b"order")
    await eventually(lambda: len(asked) > 1)
    await admin.users.grant("shop", publish=["orders"])
    assert (await receipt).offset == 0
