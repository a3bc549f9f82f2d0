"""Delayed messages through the SDK."""

import asyncio
import json
from datetime import UTC, datetime
from typing import Any

import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.client.publish.gathering import Gatherer

pytestmark = pytest.mark.long


@pytest.fixture
def mq(virtual_cluster, mq: corgi.Corgi, name: str) -> corgi.Corgi:
    virtual_cluster.run(mq.topics.create(name, partitions=2))
    return mq


async def read(mq: corgi.Corgi, topic: str, count: int) -> list[tuple[bytes | None, float]]:
    """Return the values of the first messages, and the arrival time of each."""
    found: list[tuple[bytes | None, float]] = []
    async for message in mq.subscribe(topic, start="earliest"):
        found.append((message.value, mq._shell.wall()))
        if len(found) == count:
            break
    return found


async def test_messages_come_when_they_are_due_and_not_before(virtual_cluster, mq: corgi.Corgi, name: str) -> None:
    due = datetime.fromtimestamp(virtual_cluster.wall() + 60, UTC)
    reading = asyncio.create_task(read(mq, name, 4))
    later = await mq.publish(name, b"later", key="k", deliver_at=due)
    soon = await mq.publish(name, b"soon", delay="300ms", headers={"from": b"me"})
    await mq.publish(name, b"past", deliver_at=datetime(2020, 1, 1, tzinfo=UTC))
    await mq.publish(name, b"now")
    assert later.time == due.replace(microsecond=due.microsecond // 1000 * 1000)
    came = dict(await reading)
    assert set(came) == {b"later", b"soon", b"past", b"now"}
    assert 0 <= came[b"later"] - later.due / 1000 < 0.05
    assert 0 <= came[b"soon"] - soon.due / 1000 < 0.05
    assert (await mq.timers.list(name)).total == 0
    found = [message async for message in mq.replay(name)]
    assert {message.timestamp for message in found if message.value == b"later"} == {later.due}
    assert [message.headers for message in found if message.value == b"soon"] == [(("from", b"me"),)]


@pytest.mark.parametrize("how", ["delay", "deliver_at"])
async def test_concurrent_messages_of_a_key_keep_their_order_when_requests_are_reordered(
    virtual_cluster, mq: corgi.Corgi, name: str, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, late = Gatherer.send, set[bytes]()

    async def sometimes_late(gatherer: Gatherer, item: Any, timeout_s: float) -> Any:
        if item.request.id[0] % 3 == 0:
            late.add(item.request.id)
            await mq.topics.offsets(name)  # a round trip, in which later requests overtake this one
        return await send(gatherer, item, timeout_s)

    monkeypatch.setattr(Gatherer, "send", sometimes_late)
    when: dict[str, Any] = (
        {"delay": "50ms"} if how == "delay" else {"deliver_at": int(virtual_cluster.wall() * 1000) + 200}
    )
    values = [b"%d" % number for number in range(60)]
    await asyncio.gather(*[mq.publish(name, value, key="k", **when) for value in values])
    assert late
    assert [value for value, _ in await read(mq, name, len(values))] == values


async def test_limit_has_the_alias_most(real_mq: corgi.Corgi, name: str, servers: str, capsys: Any) -> None:
    await real_mq.topics.create(name, partitions=2)
    for hours in (3, 1, 2):
        await real_mq.publish(name, b"x", delay=f"{hours}h")
    first = [one.id for one in (await real_mq.timers.list(name)).next[:2]]
    assert [one.id for one in (await real_mq.timers.list(name, limit=2)).next] == first
    command = ["timer", "list", name, "--limit", "2", "--cluster", servers, "-o", "json"]
    assert await asyncio.to_thread(main, command) == 0
    assert [one["id"] for one in json.loads(capsys.readouterr().out)["timers"]] == first


async def test_a_message_can_be_cancelled_until_it_is_published(mq: corgi.Corgi, name: str) -> None:
    timer = await mq.publish(name, b"pay, or lose it", key="order-17", delay="1h")
    other = await mq.publish(name, b"first", delay=1800)
    assert [one.id for one in (await mq.timers.list(name)).next] == [other.id, timer.id]
    assert (await mq.timers.list(limit=1)).total == 2
    await mq.timers.cancel(timer.id)
    await timer.cancel()
    assert [one.id for one in (await mq.timers.list(name)).next] == [other.id]
    await other.cancel()
    gone = await mq.publish(name, b"gone", delay=0)
    assert [value for value, _ in await read(mq, name, 1)] == [b"gone"]
    with pytest.raises(CorgiError, match="timer-over"):
        await gone.cancel()


async def test_deleting_a_topic_cancels_its_timers(mq: corgi.Corgi, name: str) -> None:
    timer = await mq.publish(name, b"never", delay="300ms")
    await mq.topics.delete(name)
    await mq.topics.create(name, partitions=2)
    await asyncio.sleep(1)
    with pytest.raises(CorgiError, match="timer-over"):
        await timer.cancel()
    assert [message async for message in mq.replay(name)] == []


async def test_queue_topics_support_delays(mq: corgi.Corgi, name: str) -> None:
    inbox = f"{name}.inbox"
    await mq.topics.create(inbox, partitions=4, queues=True)
    await mq.publish(inbox, b"How was your trip?", key="user-17", delay="200ms")
    async with mq.queue(inbox, "user-17", group="app") as queue:
        async for message in queue:
            async with message:
                assert message.value == b"How was your trip?"
            break
    with pytest.raises(CorgiError, match="needs a key"):
        await mq.publish(inbox, b"for nobody", delay=1)
    await mq.topics.alter(inbox, keyless=True)
    await mq.publish(inbox, b"without a key", delay="1h")
    assert (await mq.queues.stats(inbox, group="app")).delayed == 1
    assert await mq.queues.purge_all(inbox, group="app") == 1


async def test_typed_topics_and_the_synchronous_client_support_delays(
    real_mq: corgi.Corgi, name: str, servers: str
) -> None:
    await real_mq.topics.create(name, partitions=2)
    numbers = real_mq.topic(name, list[int])
    await (await numbers.publish([1], key="k", delay="1h")).cancel()

    def work() -> None:
        with corgi.connect_sync(servers) as client:
            timer = client.publish(name, "hello", delay="1h")
            assert client.timers.list(name).next[0].id == timer.id
            timer.cancel()
            client.timers.cancel(timer.id)
            typed = client.topic(name, list[int]).publish([2], deliver_at=timer.time)
            assert typed.due == timer.due
            typed.cancel()

    await asyncio.to_thread(work)


@pytest.mark.parametrize(
    "options",
    [
        {"delay": -1},
        {"delay": "soon"},
        {"delay": 1, "deliver_at": 5},
        {"deliver_at": datetime(2030, 1, 1)},  # noqa: DTZ001 - deliberately naive
        {"delay": 1, "acks": "leader"},
        {"delay": 1, "partition": 7},
    ],
)
async def test_invalid_delays_are_refused(mq: corgi.Corgi, name: str, options: dict[str, object]) -> None:
    with pytest.raises(CorgiError) as refused:
        await mq.publish(name, b"x", **options)  # type: ignore[call-overload]
    assert refused.value.code in ("invalid-argument", "unknown-partition")


@pytest.mark.parametrize("id_", ["", "orders", "orders/x/00", "orders/0/zz", "a/b/c/d", 7])
async def test_invalid_timer_id_is_refused(mq: corgi.Corgi, id_: str) -> None:
    with pytest.raises(CorgiError, match="invalid-argument"):
        await mq.timers.cancel(id_)


def test_commands_list_and_cancel_timers(servers: str, name: str, capsys: pytest.CaptureFixture[str], tmp_path) -> None:
    def corgi_(*arguments: str) -> str:
        assert main([*arguments, "--cluster", servers]) == 0
        return capsys.readouterr().out

    corgi_("topic", "create", name)
    lines = tmp_path / "lines"
    lines.write_text("one\ntwo\n")
    assert json.loads(corgi_("pub", name, str(lines), "--delay", "1h", "-o", "json"))["published"] == 2
    found = json.loads(corgi_("timer", "list", name, "-o", "json"))
    assert (found["total"], {one["topic"] for one in found["timers"]}) == (2, {name})
    timer = found["timers"][0]["id"]
    assert timer in corgi_("timer", "list", name)
    assert json.loads(corgi_("timer", "cancel", timer, "-o", "json")) == {"cancelled": timer}
    assert json.loads(corgi_("timer", "list", name, "-o", "json"))["total"] == 1
