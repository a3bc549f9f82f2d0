"""Internal errors in the client: pending calls fail instead of hanging, and new calls are rejected."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import corgi
from corgi import CorgiError
from corgi.base.records import BatchBuilder
from corgi.client.transport.shell import Shell

PROMPTLY_S = 2.0  # of virtual time, far below the timeouts of calls


def broken(*_: Any, **__: Any) -> Any:
    raise ZeroDivisionError("a bug")


def shell_of(mq: corgi.Corgi) -> Shell:
    return mq._shell


async def code_of(call: Awaitable[Any]) -> str:
    with pytest.raises(CorgiError) as caught:
        async with asyncio.timeout(PROMPTLY_S):
            await call
    assert "ZeroDivisionError: a bug" in caught.value.message
    assert "report the bug" in caught.value.hint
    return caught.value.code


def spoil_flush(mq: corgi.Corgi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell_of(mq).core.producer.sender, "flush", broken)


def spoil_answers(mq: corgi.Corgi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell_of(mq).core.routing, "learn", broken)
    monkeypatch.setattr(shell_of(mq).core.producer.sender._results, "succeed", broken)


def spoil_time(mq: corgi.Corgi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell_of(mq).core.producer.sender, "flush", lambda now: None)
    monkeypatch.setattr(shell_of(mq).core, "advance", broken)


@pytest.mark.parametrize("spoil", [spoil_flush, spoil_answers, spoil_time])
async def test_internal_error_fails_pending_and_later_calls(
    virtual_cluster,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    spoil: Callable[[corgi.Corgi, pytest.MonkeyPatch], None],
) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name)
        subscription = mq.subscribe(name)
        await subscription.ready()
        spoil(mq, monkeypatch)
        calls: list[Awaitable[Any]] = [
            anext(subscription),
            mq.publish(name, b"1"),
            mq.publish_nowait(name, b"2"),
        ]
        if spoil is spoil_flush:  # with the other faults, these calls may complete before the fault occurs
            calls += [mq.publish("unheard-of", b"3"), mq.publish_many("unheard-of-too", [b"4"]), mq.topics.list()]
        assert await asyncio.gather(*(code_of(call) for call in calls)) == ["internal-error"] * len(calls)
        later: list[Awaitable[Any]] = [
            mq.publish(name, b"5"),
            mq.publish_many(name, [b"6"]),
            mq.publish_many("unheard-of", [b"7"]),
            mq.topics.describe(name),
            mq.topics.create("another"),
            anext(mq.subscribe(name)),
        ]
        for call in later:
            assert await code_of(call) == "internal-error"
        with pytest.raises(CorgiError, match="internal-error"):
            mq.publish_nowait(name, b"8")
        async with asyncio.timeout(PROMPTLY_S):
            await mq.flush()
    told = [record for record in caplog.records if record.name == "corgi.client"]
    assert told[0].levelno == logging.CRITICAL
    assert told[0].exc_info


async def test_batch_that_fails_to_encode_gets_an_outcome(
    virtual_cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name)
        await mq.publish(name, b"1")

        class Unbuildable(BatchBuilder):
            build = broken

        monkeypatch.setattr("corgi.client.core.producer.BatchBuilder", Unbuildable)
        assert await code_of(mq.publish(name, b"2")) == "internal-error"


async def test_internal_error_while_connecting_is_raised_at_once(
    virtual_cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("corgi.client.core.peers.Peers.link_up", broken)

    async def connect() -> None:
        await corgi.connect(virtual_cluster.servers, connect_timeout=60)

    assert await code_of(connect()) == "internal-error"
