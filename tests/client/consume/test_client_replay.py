"""``mq.replay`` and ``read="uncommitted"``: reading between two positions, and reading from open transactions."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import corgi
from corgi import CorgiError
from corgi.client.consume import range_reader
from corgi.client.core.subscriber import Subscription
from corgi.client.publish.transactions import Identity, TwoPhases

pytestmark = pytest.mark.long


@pytest.fixture(params=["asked for", "streamed", "streamed to a late end"], autouse=True)
def ways(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Select the read path.

    Short ranges are fetched and long ones are streamed. The streamed variants fetch only the first batch.
    """
    if request.param != "asked for":
        monkeypatch.setattr(range_reader, "FIRST_BYTES", 1)
    if request.param == "streamed to a late end":
        monkeypatch.setattr(range_reader, "FEW", 0)


async def values(replay: AsyncIterator[corgi.Message[bytes]]) -> list[bytes | None]:
    return [message.value async for message in replay]


def at(second: int) -> datetime:
    return datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=second)


async def test_replay_ends_after_its_range(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=2)
    for number in range(10):
        await mq.publish(name, b"%d" % number, partition=number % 2, timestamp=at(number))
    assert await values(mq.replay(name)) == [b"0", b"2", b"4", b"6", b"8", b"1", b"3", b"5", b"7", b"9"]
    assert await values(mq.replay(name, 1, 3)) == [b"2", b"4", b"3", b"5"]
    assert await values(mq.replay(name, {1: 4}, partitions=[1])) == [b"9"]
    assert await values(mq.replay(name, end={0: 1})) == [b"0"]
    assert await values(mq.replay(name, at(3), at(7))) == [b"4", b"6", b"3", b"5"]
    assert await values(mq.replay(name, 3, "latest", partitions=[1])) == [b"7", b"9"]
    assert await values(mq.replay(name, "latest")) == []
    assert await values(mq.replay(name, "earliest", "earliest")) == []


@pytest.mark.parametrize("start", ["earliest", at(0)])
async def test_replay_follows_the_log_start_until_it_has_a_message(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch, start: Any
) -> None:
    await mq.topics.create(name, partitions=2)
    for number in range(10):
        await mq.publish(name, b"%d" % number, partition=number % 2, timestamp=at(number))
    fetch, starts = range_reader.fetch, {0: [2, 3], 1: [5]}

    async def overtaken(shell: Any, place: Any, *rest: Any, **named: Any) -> Any:
        if starts[place.partition]:
            await mq.topics.trim(name, {place.partition: starts[place.partition].pop(0)})
        return await fetch(shell, place, *rest, **named)

    monkeypatch.setattr(range_reader, "fetch", overtaken)
    assert await values(mq.replay(name, start)) == [b"6", b"8"]
    with pytest.raises(CorgiError, match="offset 0"):
        await values(mq.replay(name, 0))


async def test_replay_falls_back_to_fetch(mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await mq.topics.create(name)
    for number in range(10):
        await mq.publish(name, b"%d" % number)
    refused = CorgiError("too-many-subscriptions")
    monkeypatch.setattr(Subscription, "take", lambda _: None)
    assert await values(mq.replay(name)) == [b"%d" % number for number in range(10)]
    monkeypatch.setattr(Subscription, "error", property(lambda _: refused, lambda *_: None), raising=False)
    assert await values(mq.replay(name)) == [b"%d" % number for number in range(10)]


async def test_abandoned_replay_is_closed(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    for number in range(9):
        await mq.publish(name, b"x", partition=number % 3)
    pieces = mq.replay(name)
    assert (await anext(pieces)).offset == 0
    await pieces.aclose()  # type: ignore[attr-defined] # a generator
    assert not mq._shell.core.consumer._subscriptions


async def test_time_bounds_apply_per_message(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    messages = [corgi.Message(value=b"%d" % second, timestamp=1_000 * second) for second in (5, 1, 7, 3)]
    await mq.publish_many(name, messages)
    moment = [datetime.fromtimestamp(second, UTC) for second in range(9)]
    assert await values(mq.replay(name, moment[3], moment[7])) == [b"5", b"3"]


@pytest.mark.usefixtures("step_by_step")
async def test_replay_ends_before_trailing_markers_and_open_transactions(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mq.topics.create(name, partitions=2)
    async with mq.atomic() as tx:
        tx.publish(name, b"a", partition=0)
        tx.publish(name, b"b", partition=1)
    assert tx.receipt.two_phase  # each partition ends with a control batch

    async def undecided(self: TwoPhases, identity: Identity, *, timeout_s: float) -> None:
        await self._abort(self._next(identity))
        raise CorgiError("timeout")

    monkeypatch.setattr(TwoPhases, "commit", undecided)
    aborted = mq.atomic()
    aborted.publish(name, b"never", partition=0)
    aborted.publish(name, b"never", partition=1)
    with pytest.raises(CorgiError, match="time"):
        await aborted.__aexit__(None, None, None)
    assert await values(mq.replay(name)) == [b"a", b"b"]
    assert await values(mq.replay(name, read="uncommitted")) == [b"a", b"never", b"b", b"never"]


@pytest.mark.usefixtures("step_by_step")
async def test_readers_of_uncommitted_data_do_not_wait(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mq.topics.create(name, partitions=2)
    inside, go_on = asyncio.Event(), asyncio.Event()
    commit = TwoPhases.commit

    async def slow(self: TwoPhases, identity: Identity, *, timeout_s: float) -> None:
        inside.set()
        await go_on.wait()
        await commit(self, identity, timeout_s=timeout_s)

    monkeypatch.setattr(TwoPhases, "commit", slow)

    async def act() -> None:
        async with mq.atomic() as tx:
            tx.publish(name, b"x", partition=0)
            tx.publish(name, b"x", partition=1)

    acting = asyncio.ensure_future(act())
    await inside.wait()
    committed = mq.subscribe(name, start="earliest")
    waiting = asyncio.ensure_future(anext(committed))
    uncommitted = mq.subscribe(name, start="earliest", read="uncommitted")
    assert (await anext(uncommitted)).value == b"x"
    seen = asyncio.Event()

    async def handler(m: Any) -> None:
        seen.set()

    run = asyncio.ensure_future(mq.run(handler, name, group=name, start="earliest", read="uncommitted", stop=seen))
    await run
    async with mq.subscribe(name, group=f"{name}-2", start="earliest", read="uncommitted") as messages:
        assert (await anext(messages)).value == b"x"
    assert not waiting.done()
    go_on.set()
    await acting
    assert (await waiting).value == b"x"


async def test_replay_does_not_wait_for_an_end_beyond_the_log(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"a")
    for end in (5, {0: 5}):
        assert await values(mq.replay(name, "earliest", end)) == [b"a"]


async def test_invalid_arguments_are_refused(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    wrong: Any
    for wrong in ({"start": "soon"}, {"end": -1}, {"partitions": []}, {"start": {0: -1}}, {"start": 1.5}):
        with pytest.raises(CorgiError) as refused:
            await values(mq.replay(name, **wrong))
        assert refused.value.code == "invalid-argument"
    for wrong in ({"partitions": [1]}, {"start": {7: 0}, "end": {7: 1}}, {"start": {7: 0}}, {"end": {7: 1}}):
        with pytest.raises(CorgiError) as nowhere:
            await values(mq.replay(name, **wrong))
        assert nowhere.value.code == "unknown-partition"
    with pytest.raises(CorgiError) as unknown:
        await values(mq.replay("nowhere"))
    assert unknown.value.code == "unknown-topic"
    wrong = "dirty"
    for refuse in (
        lambda: mq.replay(name, read=wrong),
        lambda: mq.subscribe(name, read=wrong),
        lambda: mq.subscribe(name, group="g", read=wrong),
    ):
        with pytest.raises(CorgiError) as read:
            refuse()
        assert read.value.code == "invalid-argument"
