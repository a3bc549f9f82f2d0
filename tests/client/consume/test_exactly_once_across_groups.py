"""Exactly-once processing with input and output in different Paxos groups.

One transaction contains both the results and the checkpoint.
"""

import asyncio
from collections import Counter
from typing import Any

import pytest

import corgi
from corgi import CorgiError, Message
from corgi.client.publish.transactions import Identity, Stored, TwoPhases
from waiting import eventually

pytestmark = pytest.mark.long

COUNT = 300
PARTITIONS = 2


@pytest.fixture
def out(virtual_cluster, mq: corgi.Corgi, name: str) -> str:
    """Fill the input topic, and return the name of the output topic.

    Output partition p + 1 is in a different Paxos group than input partition p.
    """
    virtual_cluster.run(mq.topics.create(name, partitions=PARTITIONS))
    virtual_cluster.run(mq.topics.create(f"{name}-out", partitions=PARTITIONS + 1, max_batch_bytes=2_000))
    virtual_cluster.run(mq.publish_many(name, [(b"k%d" % (n % 10), b"%d" % n) for n in range(COUNT)]))
    return f"{name}-out"


async def away(mq: corgi.Corgi, name: str, out: str) -> list[int]:
    """Map each input partition to a partition of ``out`` in a different Paxos group."""
    homes = [told.group for told in (await mq.topics.describe(name)).partitions]
    theirs = (await mq.topics.describe(out)).partitions
    return [next(told.partition for told in theirs if told.group != home) for home in homes]


async def all_values(mq: corgi.Corgi, topic: str) -> Counter[bytes | None]:
    """Count all committed values, reading up to an end marker that is published to each partition."""
    found: Counter[bytes | None] = Counter()
    partitions = len((await mq.topics.describe(topic)).partitions)
    for partition in range(partitions):
        await mq.publish(topic, b"end", partition=partition)
    async for message in mq.subscribe(topic, start="earliest"):
        found[message.value] += 1
        if found[b"end"] == partitions:
            break
    del found[b"end"]
    return found


async def run_to_the_end(mq: corgi.Corgi, name: str, handler: Any) -> corgi.RunStatistics:
    """Run the handler until the group's checkpoints reach the end of the input."""
    stop = asyncio.Event()
    run = asyncio.ensure_future(
        mq.run(handler, name, group=name, semantics="exactly_once", start="earliest", stop=stop)
    )

    async def is_finished() -> bool:
        units = (await mq.groups.describe(name)).units if await known(mq, name) else ()
        return run.done() or sum(max(unit.checkpoint, 0) for unit in units) == COUNT

    await eventually(is_finished)
    stop.set()
    return await run


async def known(mq: corgi.Corgi, group: str) -> bool:
    return any(told.name == group for told in await mq.groups.list())


async def test_results_in_other_groups_are_stored_with_the_checkpoint(mq: corgi.Corgi, name: str, out: str) -> None:
    where = await away(mq, name, out)

    async def handler(m: Message[bytes]) -> Message[bytes]:
        return Message(topic=out, partition=where[m.partition], key=m.key, value=m.value)

    statistics = await run_to_the_end(mq, name, handler)
    assert statistics.two_phase >= PARTITIONS
    assert await all_values(mq, out) == Counter(b"%d" % n for n in range(COUNT))


async def test_results_are_partitioned_by_key_or_stay_in_the_paxos_group(mq: corgi.Corgi, name: str, out: str) -> None:
    async def keyed(m: Message[bytes], tx: Any) -> None:
        tx.publish(out, m.value, key=b"all")

    statistics = await run_to_the_end(mq, name, keyed)
    assert statistics.two_phase > 0
    found = await all_values(mq, out)
    assert found == Counter(b"%d" % n for n in range(COUNT))
    receipt = await mq.publish(out, b"last", key=b"all")
    ends = await mq.topics.offsets(out)
    assert {number for number, end in ends.items() if end > COUNT} == {receipt.partition}


async def test_colocated_results_need_one_round(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=PARTITIONS)
    await mq.topics.create(f"{name}-out", partitions=64)  # every Paxos group hosts one of its partitions
    await mq.publish_many(name, [b"%d" % n for n in range(COUNT)])

    async def handler(m: Message[bytes]) -> tuple[str, bytes | None]:
        return f"{name}-out", m.value

    statistics = await run_to_the_end(mq, name, handler)
    assert (statistics.two_phase, statistics.handled) == (0, COUNT)
    assert await all_values(mq, f"{name}-out") == Counter(b"%d" % n for n in range(COUNT))


async def test_repeated_cancellation_stores_each_result_once(mq: corgi.Corgi, name: str, out: str) -> None:
    where = await away(mq, name, out)
    crash = asyncio.Event()
    handled = 0

    async def handler(m: Message[bytes], tx: Any) -> None:
        nonlocal handled
        if crash.is_set() and not finishing:  # leave messages for the other runs
            await asyncio.Event().wait()
        handled += 1
        if handled % 60 == 0:
            crash.set()
        await asyncio.sleep(0)
        tx.publish(out, m.value, partition=where[m.partition])

    finishing = False
    for _ in range(4):
        crash.clear()
        run = asyncio.ensure_future(mq.run(handler, name, group=name, semantics="exactly_once", start="earliest"))
        await crash.wait()
        run.cancel()
        await asyncio.wait([run])
    finishing = True
    await run_to_the_end(mq, name, handler)
    assert await all_values(mq, out) == Counter(b"%d" % n for n in range(COUNT))


@pytest.mark.usefixtures("step_by_step")
@pytest.mark.parametrize("happens", [True, False], ids=["it had happened", "it had not"])
@pytest.mark.parametrize("code", ["timeout", "outcome-unknown"])
async def test_lost_decision_reply_is_resolved_by_cursor_version(
    mq: corgi.Corgi, name: str, out: str, happens: bool, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    where = await away(mq, name, out)
    commit = TwoPhases.commit
    asked = 0

    async def lossy(self: TwoPhases, identity: Identity, *, timeout_s: float) -> None:
        nonlocal asked
        asked += 1
        if asked % 2 == 0 or happens:
            await commit(self, identity, timeout_s=timeout_s)
        if asked % 2:
            raise CorgiError(code)

    monkeypatch.setattr(TwoPhases, "commit", lossy)

    async def handler(m: Message[bytes]) -> Message[bytes]:
        return Message(topic=out, partition=where[m.partition], key=m.key, value=m.value)

    statistics = await run_to_the_end(mq, name, handler)
    assert asked >= 2
    assert statistics.handled == COUNT  # the outcome was resolved, so nothing was handled again
    assert await all_values(mq, out) == Counter(b"%d" % n for n in range(COUNT))


@pytest.mark.parametrize("happens", [True, False], ids=["it had happened", "it had not"])
async def test_lost_staged_transaction_reply_is_resolved(
    mq: corgi.Corgi, name: str, out: str, happens: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mq.topics.alter(out, max_batch_bytes=None)  # one batch per partition
    where = await away(mq, name, out)
    at_once = TwoPhases._in_one_request
    asked = 0

    async def lossy(self: TwoPhases, *what: Any) -> list[Stored] | None:
        nonlocal asked
        asked += 1
        lost = asked % 2 == 1
        stored = await at_once(self, *what) if happens or not lost else None
        if lost:
            raise CorgiError("timeout")
        assert stored is not None
        return stored

    monkeypatch.setattr(TwoPhases, "_in_one_request", lossy)

    async def handler(m: Message[bytes]) -> Message[bytes]:
        return Message(topic=out, partition=where[m.partition], key=m.key, value=m.value)

    statistics = await run_to_the_end(mq, name, handler)
    assert asked >= 2
    assert statistics.handled == COUNT
    assert await all_values(mq, out) == Counter(b"%d" % n for n in range(COUNT))


async def test_result_for_an_unknown_topic_or_partition_ends_the_run(mq: corgi.Corgi, name: str, out: str) -> None:
    for topic, partition, code in (("nowhere", None, "unknown-topic"), (out, 99, "unknown-partition")):

        async def handler(m: Message[bytes], tx: Any, topic: str = topic, partition: Any = partition) -> None:
            tx.publish(topic, m.value, partition=partition)

        with pytest.raises(CorgiError) as refused:
            await mq.run(handler, name, group=name, semantics="exactly_once", start="earliest")
        assert refused.value.code == code
    assert await all_values(mq, out) == Counter()
