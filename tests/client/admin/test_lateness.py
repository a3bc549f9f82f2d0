"""Consumer group lateness, as reported to users."""

import asyncio
import re
import time

import pytest

import corgi
from corgi.cli.main import main
from waiting import PATIENCE_S


async def test_group_lateness_is_reported(servers: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create(name, partitions=2)
        stop = asyncio.Event()

        async def work(message: corgi.Delivered[bytes]) -> None:
            if message.value == b"stop":
                stop.set()

        await mq.publish(name, b"stop", partition=0)
        async with asyncio.timeout(PATIENCE_S):
            await mq.run(work, name, group=name, start="earliest", stop=stop)
        assert await mq.lateness(name) == corgi.Lateness(0.0, 0.0)
        long_ago = (await mq.publish(name, b"now", partition=0)).timestamp - 3_600_000
        await mq.publish(name, b"old", partition=1, timestamp=long_ago)
        await mq.publish(name, b"now", partition=1)
        late = await mq.lateness(name)
        assert 3600 <= late.behind_s <= time.time() - long_ago / 1000
        assert late.ready_in_s is None
    assert await asyncio.to_thread(main, ["group", "describe", name, "--cluster", servers]) == 0
    assert re.search(r"lag 3, 6\d min behind, not catching up", capsys.readouterr().out)


async def test_oldest_skips_aborted_messages_and_reuses_known_ones(virtual_cluster, name: str) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name, partitions=3)
        await mq.publish(name, b"", partition=2)
        async with mq.subscribe(name, group=name, start="earliest") as messages:
            (await anext(aiter(messages))).ack()
        await mq.groups.reset(name, name, "latest")
        for _ in range(6):
            await (await mq.prepare(name, b"", producer=name, partition=0, timestamp=1)).rollback()
        late = await mq.publish(name, b"", key="k", partition=0, timestamp=2_000)
        await mq.publish_many(name, [corgi.Message(key=bytes(2_000), partition=1, timestamp=1_000)] * 20)
        oldest = await mq.groups.oldest(name)
        assert oldest == [(name, 1, 0, 1_000, None), (name, 0, late.offset, 2_000, b"k")]
        known = [oldest[0]._replace(key=b"cached")]
        assert await mq.groups.oldest(name, limit=1, known=known) == known


@pytest.mark.parametrize(("lag", "growth", "ready_in_s"), [(0, 5.0, 0.0), (30, -2.0, 15.0), (30, 0.0, None)])
def test_estimate_divides_the_lag_by_its_decline(lag: int, growth: float, ready_in_s: float | None) -> None:
    oldest = [corgi.OldestMessage("t", 0, 0, 4_000, None)]
    assert corgi.Lateness.estimate(oldest, lag, growth, 10.0) == corgi.Lateness(6.0, ready_in_s)
