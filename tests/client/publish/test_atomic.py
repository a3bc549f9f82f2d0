"""``mq.atomic()`` in virtual time: all or nothing, in one command or in two phases."""

import asyncio
from typing import Any

import pytest

import corgi
from corgi import CorgiError
from corgi.base.errors import BY_CODE
from corgi.client.publish import transactions
from corgi.client.publish.transactions import Identity, Part, Stored, TwoPhases
from corgi.wire.messages import WireMessage
from corgi.wire.transaction_messages import TransactReply

pytestmark = pytest.mark.long


async def read(mq: corgi.Corgi, topic: str, count: int) -> list[tuple[int, bytes]]:
    """Return (partition, value) of the first messages, in order of arrival."""
    found = []
    async for message in mq.subscribe(topic, start="earliest"):
        found.append((message.partition, message.value))
        if len(found) == count:
            break
    return found


async def test_single_group_transaction_is_one_command(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    async with mq.atomic() as tx:
        tx.publish(name, b"a", partition=1)
        tx.publish(name, b"b")
        tx.publish(name, "c", headers={"h": b"1"})
    assert not tx.receipt.two_phase
    assert [(r.topic, r.partition, r.offset) for r in tx.receipt.messages] == [(name, 1, 0), (name, 1, 1), (name, 1, 2)]
    assert await read(mq, name, 3) == [(1, b"a"), (1, b"b"), (1, b"c")]


async def test_several_groups_take_two_phases(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    for number in range(3):
        async with mq.atomic() as tx:
            for partition in range(3):
                tx.publish(name, b"%d" % number, partition=partition)
        assert tx.receipt.two_phase
        assert [r.offset for r in tx.receipt.messages] == [2 * number] * 3  # control batches take an offset
    assert sorted(await read(mq, name, 9)) == sorted((p, b"%d" % n) for p in range(3) for n in range(3))


async def test_failed_block_stores_nothing(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=2)

    async def act(tx: corgi.Atomic) -> None:
        async with tx:
            tx.publish(name, b"no", partition=0)
            tx.publish(name, b"no", partition=1)
            raise ZeroDivisionError

    tx = mq.atomic()
    with pytest.raises(ZeroDivisionError):
        await act(tx)
    with pytest.raises(CorgiError, match="receipt") as no_receipt:
        _ = tx.receipt
    assert no_receipt.value.code == "invalid-argument"
    await mq.publish(name, b"yes", partition=0)
    assert await read(mq, name, 1) == [(0, b"yes")]


async def test_a_transaction_that_meets_an_error_is_aborted(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=2, max_batch_bytes=1000)

    async def act() -> None:
        async with mq.atomic("orders") as tx:
            tx.publish(name, b"small", partition=0)
            tx.publish(name, bytes(2000), partition=1)

    with pytest.raises(CorgiError) as refused:
        await act()
    assert refused.value.code == "record-too-large"
    async with mq.atomic("orders") as tx:
        tx.publish(name, b"yes", partition=0)
        tx.publish(name, b"yes", partition=1)
    assert sorted(await read(mq, name, 2)) == [(0, b"yes"), (1, b"yes")]


async def test_ended_block_refuses_publishes(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    async with mq.atomic() as tx:
        tx.publish(name, b"x")
    for act in (lambda: tx.publish(name, b"y"), lambda: tx.checkpoint("g", name, 0, 1)):
        with pytest.raises(CorgiError) as ended:
            act()
        assert ended.value.code == "transaction-ended"
    with pytest.raises(CorgiError) as again:
        async with tx:
            pass
    assert again.value.code == "transaction-ended"


async def test_newest_client_of_a_name_wins(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=2)

    async def act(client: corgi.Corgi, value: bytes, *partitions: int) -> None:
        async with client.atomic(name) as tx:
            for partition in partitions:
                tx.publish(name, value, partition=partition)

    await act(mq, b"first", 0, 1)
    async with corgi.connect(mq.servers) as other:
        await act(other, b"second", 0, 1)
        for partitions in ((0, 1), (0,)):
            with pytest.raises(CorgiError) as fenced:
                await act(mq, b"zombie", *partitions)
            assert fenced.value.code == "transaction-fenced"
        await act(other, b"third", 0)
    assert [v for p, v in await read(mq, name, 5) if p == 0] == [b"first", b"second", b"third"]


@pytest.mark.usefixtures("step_by_step")
async def test_timed_out_transaction_is_reported_and_the_next_succeeds(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster aborted the transaction under a new epoch, but no other producer took over the name."""
    await mq.topics.create(name, partitions=3)
    append = TwoPhases._append

    async def late(*arguments: Any) -> list[Stored]:
        await asyncio.sleep(1.5)
        return await append(*arguments)

    monkeypatch.setattr(TwoPhases, "_append", late)
    with pytest.raises(CorgiError) as found:
        await both(mq.atomic(name=name, timeout="300ms"), name)
    assert found.value.code == "transaction-aborted"
    assert "too long" in found.value.message
    monkeypatch.undo()
    await both(mq.atomic(name=name), name)
    assert len(await read(mq, name, 2)) == 2


@pytest.mark.usefixtures("step_by_step")
async def test_failed_diagnosis_of_a_refusal_locks_nobody_out(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broken link that delayed the transaction also hides the cause.

    Before the next transaction, the client checks whether another producer has taken over the name.
    """
    await mq.topics.create(name, partitions=3)

    async def fenced(*_: object) -> list[Stored]:
        raise CorgiError("transaction-fenced")

    async def unanswered(*_: object) -> CorgiError:
        return CorgiError("timeout")

    await both(mq.atomic(name=name), name)
    monkeypatch.setattr(TwoPhases, "_append", fenced)
    with monkeypatch.context() as cut_off:
        cut_off.setattr(TwoPhases, "_abort", unanswered)
        for code in ("transaction-aborted", "timeout", "timeout"):
            with pytest.raises(CorgiError) as found:
                await both(mq.atomic(name=name), name)
            assert found.value.code == code
    monkeypatch.undo()
    await both(mq.atomic(name=name), name)
    assert len(await read(mq, name, 4)) == 4


@pytest.mark.usefixtures("step_by_step")
async def test_internal_error_takes_precedence_over_a_refusal(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mq.topics.create(name, partitions=3)

    async def write_to_two_topics() -> None:
        async with mq.atomic() as tx:
            tx.publish(name, b"a", partition=0)
            tx.publish(f"{name}-other", b"b", partition=1)
            tx.publish(name, b"c", partition=1)

    def spoilt(_: Identity, part: Part, **__: bool) -> bytes:
        raise CorgiError("record-too-large") if part.partition == 0 else ZeroDivisionError("a bug")

    await mq.topics.create(f"{name}-other", partitions=3)
    monkeypatch.setattr(Identity, "stamp", spoilt)
    with pytest.raises(ZeroDivisionError):
        await write_to_two_topics()


@pytest.mark.parametrize("code", ["transaction-aborted", "transaction-in-progress"])
async def test_refused_staged_commit_falls_back_to_two_phases(
    mq: corgi.Corgi, name: str, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, one of its Paxos groups briefly had no leader, or another transaction held a checkpoint."""
    await mq.topics.create(name, partitions=3)
    asked = []

    async def refused(_: object, message: WireMessage, **__: object) -> tuple[TransactReply, None]:
        asked.append(message)
        return TransactReply(BY_CODE[code].number, aborted=True), None

    monkeypatch.setattr(transactions, "ask", refused)
    await both(mq.atomic(), name)
    assert len(asked) == 1
    assert sorted(await read(mq, name, 2)) == [(0, b"a"), (1, b"b")]


async def both(tx: corgi.Atomic, topic: str) -> None:
    """Run a transaction that spans several Paxos groups."""
    async with tx:
        tx.publish(topic, b"a", partition=0)
        tx.publish(topic, b"b", partition=1)


async def test_blocks_run_at_the_same_time(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=4)

    async def act(number: int) -> None:
        async with mq.atomic() as tx:
            for partition in range(1 + number % 2 * 3):
                tx.publish(name, b"%d" % number, partition=partition)

    await asyncio.gather(*[act(number) for number in range(40)])
    found = await read(mq, name, 20 + 20 * 4)
    assert len(set(found)) == len(found) == 100


async def test_a_checkpoint_moves_with_the_results(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=2)
    await mq.publish(name, b"in", partition=0)
    async with mq.atomic() as tx:
        tx.publish(name, b"out", partition=1)
        tx.checkpoint("copier", name, 0, 1)
    assert tx.receipt.two_phase
    units = (await mq.groups.describe("copier")).units
    assert [unit.checkpoint for unit in units if unit.partition == 0] == [1]

    async def act() -> None:
        async with mq.atomic() as tx:
            tx.publish(name, b"again", partition=1)
            tx.checkpoint("copier", name, 0, 1, version=0)

    with pytest.raises(CorgiError) as back:
        await act()
    assert back.value.code == "checkpoint-moved"
    await mq.publish(name, b"last", partition=1)
    found = await read(mq, name, 3)
    assert [value for partition, value in found if partition == 1] == [b"out", b"last"]


async def test_empty_transaction_succeeds_and_unknown_topic_fails(mq: corgi.Corgi) -> None:
    async with mq.atomic() as tx:
        pass
    assert tx.receipt.messages == ()
    with pytest.raises(CorgiError) as unknown:
        async with mq.atomic() as tx:
            tx.publish("nowhere", b"x")
    assert unknown.value.code == "unknown-topic"
