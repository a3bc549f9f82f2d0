"""Everything that a client sends in one event loop iteration is flushed together at its end."""

import asyncio

import pytest

import corgi
from corgi import CorgiError
from corgi.client.consume import result_batches
from corgi.client.consume.partitions.committer import Committer
from corgi.client.transport.shell import Shell


def shell_of(mq: corgi.Corgi) -> Shell:
    return mq._shell


async def test_requests_of_one_iteration_are_flushed_together(virtual_cluster) -> None:
    """This also holds if the flush was already scheduled by something else."""
    async with corgi.connect(virtual_cluster.servers) as mq:
        shell = shell_of(mq)
        told: list[str] = []
        flush = shell.core.flush

        def flushed() -> None:
            told.append("flush")
            flush()

        def second() -> None:
            told.append("second")
            shell.before_end(lambda: told.append("third"))

        shell.core.flush = flushed  # type: ignore[method-assign]
        await asyncio.sleep(0.05)
        told.clear()
        shell.wake()
        shell.before_end(lambda: told.append("first"))
        shell.before_end(second)
        await asyncio.sleep(0)
        assert told == ["first", "second", "flush"]
        await asyncio.sleep(0)
        assert told == ["first", "second", "flush", "third", "flush"], "an iteration always ends"


async def test_error_during_a_flush_fails_the_client(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:

        def broken() -> None:
            raise ZeroDivisionError("a bug")

        shell_of(mq).before_end(broken)
        await asyncio.sleep(0.01)
        with pytest.raises(CorgiError, match="ZeroDivisionError: a bug") as caught:
            await mq.publish("t", b"v")
        assert caught.value.code == "internal-error"


async def test_result_is_sent_in_the_iteration_that_ends_its_handler(
    virtual_cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each extra event loop iteration adds latency to all exactly-once processing."""
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name, partitions=1)
        out = f"{name}-out"
        await mq.topics.create(out, partitions=1, colocate_with=name)
        turns: list[int] = []
        turn = 0
        finish, send = Shell._finish_turn, Committer._send

        def finished(shell: Shell) -> None:
            nonlocal turn
            finish(shell)
            turn += 1

        def sent(committer: Committer, *arguments: object) -> None:
            turns.append(turn)
            send(committer, *arguments)  # type: ignore[arg-type]

        async def handler(message: corgi.Message[bytes]) -> corgi.Message[bytes]:
            turns.append(turn)
            return corgi.Message(topic=out, value=message.value)

        stop = asyncio.Event()
        working = asyncio.create_task(
            mq.run(handler, name, group=name, semantics="exactly_once", start="earliest", stop=stop)
        )
        await mq.publish(name, b"to be there")
        await results(mq, out, 1)
        monkeypatch.setattr(Shell, "_finish_turn", finished)
        monkeypatch.setattr(Committer, "_send", sent)
        turns.clear()
        await mq.publish(name, b"timed")
        await results(mq, out, 2)
        stop.set()
        await working
        handled, left = turns[:2]
        assert handled == left


async def test_oversized_result_ends_only_its_consumer(
    virtual_cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name, partitions=1)

        def refused(*_: object) -> bytes:
            raise CorgiError("invalid-argument", "it does not fit")

        async def handler(message: corgi.Message[bytes]) -> corgi.Message[bytes]:
            return corgi.Message(topic=name, value=message.value)

        monkeypatch.setattr(result_batches, "encode_batch", refused)
        await mq.publish(name, b"v")
        with pytest.raises(CorgiError, match="it does not fit"):
            await mq.run(handler, name, group=name, semantics="exactly_once", start="earliest")
        await mq.publish(name, b"others go on")


async def results(mq: corgi.Corgi, topic: str, count: int) -> None:
    found = 0
    async for _ in mq.subscribe(topic, start="earliest"):
        found += 1
        if found == count:
            return
