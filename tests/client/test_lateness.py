"""Consumer group lateness, as reported to users."""

from __future__ import annotations

import asyncio
import re

import pytest

import corgi
from corgi.cli.main import main


async def test_how_late_a_group_is(servers: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create(name, partitions=2)
        stop = asyncio.Event()

        async def work(message: corgi.Delivered[bytes]) -> None:
            if message.value == b"stop":
                stop.set()

        await mq.publish(name, b"stop", partition=0)
        async with asyncio.timeout(20):
            await mq.run(work, name, group=name, start="earliest", stop=stop)
        assert await mq.lateness(name) == corgi.Lateness(0.0, 0.0)
        long_ago = (await mq.publish(name, b"now", partition=0)).timestamp - 3_600_000
        await mq.publish(name, b"old", partition=1, timestamp=long_ago)
        await mq.publish(name, b"now", partition=1)
        late = await mq.lateness(name)
        assert 3600 <= late.behind_s < 3700
        assert late.ready_in_s is None
    assert await asyncio.to_thread(main, ["group", "describe", name, "--cluster", servers]) == 0
    assert re.search(r"lag 3, 60 min behind, not catching up", capsys.readouterr().out)
