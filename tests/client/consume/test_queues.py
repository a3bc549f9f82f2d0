"""Topics with queues through the SDK: reading one queue in order, handlers for all queues, retries and dead letters."""

import asyncio
import gc
import json
import sys
import weakref
from collections import Counter
from pathlib import Path

import msgspec
import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.client.admin.health import survey
from corgi.client.admin.queues import fetch_each

pytestmark = pytest.mark.long


async def inbox(mq: corgi.Corgi, name: str, queues: int = 3, messages: int = 4) -> str:
    """A topic with two partitions and messages for each of several users."""
    await mq.topics.create(name, partitions=2, queues=True)
    await mq.publish_many(name, [(f"user-{i % queues}", b"%d" % (i // queues)) for i in range(queues * messages)])
    return name


async def values(reader: corgi.QueueReader[bytes], count: int) -> list[bytes | None]:
    found = []
    async with asyncio.timeout(5):  # less than a session
        async for message in reader:
            async with message:
                found.append(message.value)
            if len(found) == count:
                break
    return found


async def test_a_queue_is_read_in_order_and_then_live(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    async with mq.queue(name, "user-1", group="app") as reader:
        assert await values(reader, 4) == [b"0", b"1", b"2", b"3"]
        await mq.publish(name, b"live", key="user-1")
        assert await values(reader, 1) == [b"live"]
    async with mq.queue(name, "user-1", group="app") as again, mq.queue(name, "user-1", group="other") as other:
        await mq.publish(name, b"new", key="user-1")
        assert await values(again, 1) == [b"new"]
        assert await values(other, 6) == [b"0", b"1", b"2", b"3", b"live", b"new"]


async def test_reader_closed_between_attachments_releases_its_queue(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    async with mq.queue(name, "user-1", group="app", session_timeout="60s") as reader:
        reader._shell.core.queue_workers.renew((await anext(reader)).held.work)
    async with mq.queue(name, "user-1", group="app") as again:
        assert await values(again, 1) == [b"0"]


async def test_reader_cancelled_while_closing_releases_its_queue(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    reader = mq.queue(name, "user-1", group="app")
    message = await anext(reader)
    message.ack()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await reader.close()
    assert message.held.work.ended


async def test_a_reader_that_is_closed_is_freed_with_its_messages(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    async with mq.queue(name, "user-1", group="app") as reader:
        assert await values(reader, 1) == [b"0"]
    left = weakref.ref(reader)
    del reader
    await mq.topics.offsets(name)
    gc.collect()
    assert left() is None


async def test_failing_message_is_retried_then_dead_lettered(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name, queues=1, messages=2)
    attempts = []
    async with mq.queue(name, "user-0", group="app", attempts=3, backoff="20ms") as reader:
        async for message in reader:
            async with message:
                if message.value == b"1":
                    break
                attempts.append(message.attempt)
                raise ValueError("no stamp")
    assert attempts == [1, 2, 3]
    [dead] = [message async for message in mq.replay(f"{name}.dead.app")]
    assert (dead.key, dead.value, dead.header("corgi-error")) == (b"user-0", b"0", b"ValueError: no stamp")


@pytest.mark.virtual_cluster(memory_groups=1)
async def test_memory_topics_dead_letter_too(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, queues=True, durability="memory")
    await mq.publish(name, b"0", key="user-0")
    async with mq.queue(name, "user-0", group="app", attempts=1) as reader:
        async for message in reader:
            async with message:
                if message.value == b"last":
                    break
                await mq.publish(name, b"last", key="user-0")
                raise ValueError("no stamp")
    assert [message.value async for message in mq.replay(f"{name}.dead.app")] == [b"0"]


async def test_retried_dead_letters_are_handled_in_place(real_mq: corgi.Corgi, name: str, servers: str) -> None:
    await inbox(real_mq, name, queues=2, messages=3)
    mended, seen, stop = False, list[tuple[bytes | None, bytes | None]](), asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        if message.value == b"1" and not mended:
            raise ValueError("not yet")
        seen.append((message.key, message.value))
        if len(seen) == (2 if mended else 4):
            stop.set()

    async def retry() -> dict[str, int]:
        command = (sys.executable, "-m", "corgi", "dlq", "retry", name, "app", "-o", "json", "--cluster", servers)
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        told, _ = await process.communicate()
        return json.loads(told)

    await real_mq.run(handle, name, group="app", attempts=1, stop=stop)
    assert await retry() == {"retried": 2}
    assert await retry() == {"retried": 0}
    mended, stop = True, asyncio.Event()
    seen.clear()
    await real_mq.run(handle, name, group="app", attempts=1, stop=stop)
    assert sorted(seen) == [(b"user-0", b"1"), (b"user-1", b"1")]
    _, traced, *_ = await real_mq.trace(name, key="user-1")
    assert [event.kind for event in traced.events] == ["published", "dead", "reopened", "done"]
    assert (await real_mq.queues.list(name, group="app")).total == 0


CONSUMER = """
import asyncio, os, sys
import corgi

async def main(servers: str, topic: str) -> None:
    async with corgi.connect(servers) as mq:
        stop = asyncio.Event()

        async def handle(message: corgi.Delivered[bytes]) -> None:
            if message.value == b"kill":
                os._exit(9)
            await mq.topics.list()  # takes a moment

        async def watch() -> None:
            while (await mq.queues.list(topic, group="app")).total:
                await asyncio.sleep(0.02)
            stop.set()

        async with asyncio.TaskGroup() as both:
            both.create_task(watch())
            await mq.run(handle, topic, group="app", attempts=2, stop=stop)

asyncio.run(main(*sys.argv[1:]))
"""


async def test_only_the_message_that_kills_its_consumers_is_dead_lettered(
    real_mq: corgi.Corgi, name: str, servers: str, monkeypatch
) -> None:
    monkeypatch.setattr("corgi.broker.queues.sessions.CLOSED_GRACE_S", 0.5)
    await real_mq.topics.create(name, partitions=4, queues=True)
    await real_mq.publish_many(name, [("bad", b"kill"), *[(f"user-{number}", b"fine") for number in range(20)]])
    codes = []
    while 0 not in codes and len(codes) < 7:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", CONSUMER, servers, name)
        codes.append(await process.wait())
    assert codes in ([9] * 4 + [0], [9] * 5 + [0]), "the first crash may come before the start is reported"
    assert [message.value async for message in real_mq.replay(f"{name}.dead.app")] == [b"kill"]


async def test_the_next_message_waits_until_the_last_is_settled(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    async with mq.queue(name, "user-0", group="app") as reader:
        first = await anext(reader)
        with pytest.raises(CorgiError, match="is settled"):
            await anext(reader)
        first.ack()
        second = await anext(reader)
        second.retry("10ms")
        with pytest.raises(CorgiError) as refused:
            second.ack()
        assert refused.value.code == "not-delivered"
        assert (await anext(reader)).value == b"1"


async def test_a_newer_reader_takes_the_queue_over(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    old = mq.queue(name, "user-0", group="app")
    assert (await anext(old)).value == b"0"
    async with corgi.connect(mq.servers) as other, other.queue(name, "user-0", group="app") as new:
        await new.ready()
        assert (await anext(new)).value == b"0"  # the old consumer has released it
        with pytest.raises(CorgiError) as taken:
            (await anext(old)).ack()
        assert taken.value.code in ("consumer-fenced", "invalid-argument")
    await old.close()


async def test_a_handler_that_always_fails_holds_back_its_queue_only(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name, queues=5, messages=6)
    seen: Counter[bytes | None] = Counter()
    stop = asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        if message.key == b"user-0":
            raise ValueError("never")
        seen[message.key] += 1
        if seen.total() == 24:
            stop.set()

    await mq.run(handle, name, group="app", concurrency=4, stop=stop, backoff="10s")
    [left] = (await mq.queues.list(name, group="app")).longest
    assert (left.key, left.length, left.attempts, left.not_before_ms > 0) == (b"user-0", 6, 1, True)


async def test_at_most_once_never_redelivers(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name, queues=2, messages=3)
    seen: list[bytes | None] = []
    stop = asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        seen.append(message.value)
        if len(seen) == 6:
            stop.set()
        raise ValueError("whatever")

    await mq.run(handle, name, group="app", semantics="at_most_once", stop=stop)
    assert len(seen) == 6
    assert (await mq.queues.list(name, group="app")).total == 0


async def test_a_message_that_kills_its_consumers_goes_to_the_dead_letters(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name, queues=1, messages=2)
    for _ in range(5):  # the first death comes before the start is reported, and the next two before its isolation
        dying = await corgi.connect(mq.servers)
        reader = dying.queue(name, "user-0", group="app")
        reader._shell.core.queue_workers.report_starts = lambda _: None
        assert (await anext(reader)).value == b"0"
        await dying._shell.close()  # close without notifying the cluster
    async with mq.queue(name, "user-0", group="app", attempts=2) as reader:
        assert await values(reader, 1) == [b"1"]
    [dead] = [message async for message in mq.replay(f"{name}.dead.app")]
    assert dead.value == b"0"


async def test_typed_values_are_decoded(mq: corgi.Corgi, name: str) -> None:
    class Notice(msgspec.Struct):
        text: str

    await mq.topics.create(name, queues=True)
    topic = mq.topic(name, Notice)
    await mq.publish(name, b"no json", key="anna")
    await topic.publish(Notice("Anna liked your photo"), key="anna")
    async with topic.queue("anna", group="app") as reader:
        message = await anext(reader)
        assert message.value == Notice("Anna liked your photo")
        message.ack()
    assert len([message async for message in mq.replay(f"{name}.dead.app")]) == 1


async def test_queue_topic_refuses_incompatible_changes(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    for refused in (
        mq.topics.alter(name, partitions=3),
        mq.topics.alter(name, queues=False),
        mq.topics.alter(name, cleanup="compact"),
        mq.topics.create(f"{name}-2", queues=True, cleanup="compact"),
    ):
        with pytest.raises(CorgiError) as error:
            await refused
        assert error.value.code == "invalid-argument"
    with pytest.raises(CorgiError, match="has no priorities"):
        await mq.publish(name, b"urgent", priority=1)
    with pytest.raises(CorgiError, match="in partition"):
        await asyncio.gather(*[mq.publish(name, b"", key="user-1", partition=partition) for partition in (0, 1)])
    await mq.topics.create(f"{name}-plain")
    with pytest.raises(CorgiError, match="no queues"):
        await anext(mq.queue(f"{name}-plain", "user-1", group="app"))


async def test_a_group_that_worked_on_queues_is_listed_and_deleted(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    async with mq.queue(name, "user-1", group=name) as reader:
        await values(reader, 4)
        with pytest.raises(CorgiError) as refused:
            await mq.groups.delete(name)
        assert refused.value.code == "group-not-empty"
    assert name in {group.name for group in await mq.groups.list()}
    await mq.groups.delete(name)
    assert name not in {group.name for group in await mq.groups.list()}
    assert (await mq.queues.describe(name, "user-1", group=name)).length == 4


def test_queues_can_be_listed_and_purged(servers: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    def told(*words: str) -> object:
        assert main(["queue", *words, "--group", "app", "--cluster", servers, "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    assert main(["topic", "create", name, "--partitions", "2", "--queues", "--cluster", servers]) == 0
    with corgi.connect_sync(servers) as mq:
        for number in range(3):
            mq.publish(name, b"%d" % number, key="anna")
        mq.groups.create("app", name)
        mq.publish(name, b"x", key="bert")
        listed = told("list", name)
        assert isinstance(listed, dict)
        assert [(one["key"], one["length"]) for one in listed["queues"]] == [("anna", 3), ("bert", 1)]
        peeked = told("peek", name, "anna", "--limit", "2")
        assert isinstance(peeked, list)
        assert [message["value"] for message in peeked] == ["0", "1"]
        assert told("purge", name, "anna") == {"purged": 3}
        shown = told("show", name, "anna")
        assert isinstance(shown, dict)
        assert shown["length"] == 0
        with mq.queue(name, "bert", group="app") as reader:
            for message in reader:
                with message:
                    assert message.value == b"x"
                break
        assert mq.queues.list(name, group="app").total == 0


async def test_a_group_that_works_on_queues_is_described(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=1, queues=True)
    for value in (b"1", b"2", b"3"):
        await mq.publish(name, value, key="a")
    async with mq.queue(name, "a", group=f"{name}-app") as reader:
        (await anext(reader)).ack()
        await anext(reader)
        await asyncio.sleep(0.1)
        group = await mq.groups.describe(f"{name}-app")
        assert group.lag == 2
        assert (group.kind, group.state) == ("queues", "stable")
        [listed] = [one for one in await mq.groups.list() if one.name == f"{name}-app"]
        assert (listed.kind, listed.members, listed.topics) == ("queues", 1, (name,))
        [unit] = group.units
        assert (unit.topic, unit.checkpoint, unit.end, unit.lag) == (name, 1, 3, 2)
        assert unit.member


@pytest.mark.parametrize("call", ["peek", "describe", "list", "page"])
async def test_a_queue_does_not_appear_empty_when_its_head_is_deleted_during_the_lookup(
    mq: corgi.Corgi, name: str, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mq.topics.create(name, partitions=1, queues=True)
    await mq.publish_many(name, [("user", b"")] * 5)

    async def trim_and_fetch(*arguments, **options):
        await mq.topics.trim(name, {0: 2})
        return await fetch_each(*arguments, **options)

    monkeypatch.setattr("corgi.client.admin.queues.fetch_each", trim_and_fetch)
    if call == "peek":
        assert [one.offset for one in await mq.queues.peek(name, "user", group="app", limit=2)] == [2, 3]
    elif call == "list":
        assert [one.length for one in (await mq.queues.list(name, group="app")).longest] == [3]
    elif call == "page":
        assert [one.length for one in (await mq.queues.page(name, group="app")).items] == [3]
    else:
        assert (await mq.queues.describe(name, "user", group="app")).length == 3


async def test_peek_passes_over_removed_messages_that_the_index_still_lists(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mq.topics.create(name, partitions=1, queues=True)
    await mq.publish_many(name, [("user", b"")] * 105)

    async def fetch_from_100(*arguments, **options):
        found = await fetch_each(*arguments, **options)
        return {place: message if place[1] >= 100 else None for place, message in found.items()}

    monkeypatch.setattr("corgi.client.admin.queues.fetch_each", fetch_from_100)
    assert [one.offset for one in await mq.queues.peek(name, "user", group="app", limit=2)] == [100, 101]
    assert (await mq.queues.describe(name, "user", group="app")).length == 5


async def test_a_reset_replays_or_skips_every_partition(mq: corgi.Corgi, name: str) -> None:
    await inbox(mq, name)
    async with mq.queue(name, "user-1", group="app") as reader:
        await values(reader, 4)
    await mq.groups.reset("app", name, "latest")
    assert (await mq.queues.list(name, group="app")).total == 0
    await mq.groups.reset("app", name, "earliest")
    assert [one.length for one in (await mq.queues.list(name, group="app")).longest] == [4, 4, 4]
    assert (await mq.groups.describe("app")).kind == "queues"


async def test_reopening_reports_the_messages_that_are_not_stored_and_reopens_the_others(
    mq: corgi.Corgi, name: str
) -> None:
    await mq.topics.create(name, partitions=1, queues=True)
    await mq.publish(name, b"job", key="anna")
    await mq.groups.create("app", name)
    assert await mq.queues.purge(name, "anna", group="app") == 1
    with pytest.raises(CorgiError, match="1 of 2 messages are not stored"):
        await mq.queues.reopen(name, 0, [0, 5], group="app")
    assert (await mq.queues.describe(name, "anna", group="app")).length == 1


async def test_the_status_warns_of_unhandled_messages_that_were_deleted(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=1, queues=True)
    await mq.publish_many(name, [("anna", b"job"), ("ben", b"job")])
    await mq.groups.create("app", name)
    await mq.queues.purge(name, "anna", group="app")
    await mq.topics.trim(name, {0: 2})
    await mq.queues.list(name, group="app")
    replies = await mq.status()
    replies[0].counters["queue_retry_tables_full"] = 1
    report = survey(mq.cluster, await mq.topics.nodes(), replies)
    assert any("unhandled message" in warning for warning in report["warnings"])
    assert any("1 full retry table" in problem for problem in report["problems"])


async def test_jobs_are_paused_counted_traced_and_run_by_priority(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, queues=True, priorities=3)
    for invalid in ({"rate": "fast"}, {"key_rate": "0/s"}, {"concurrency": 0}, {"speed": 1}):
        with pytest.raises(CorgiError, match=next(iter(invalid))):
            await mq.queues.configure(name, group="app", **invalid)  # type: ignore[arg-type]
    with pytest.raises(CorgiError, match="0 to 2"):
        await mq.publish(name, b"", priority=3)
    await mq.queues.configure(name, group="app", key_concurrency=2)
    await mq.queues.pause(name, group="app")
    await mq.publish(name, b"stale", priority=2, expires=0.001)
    await mq.publish_many(name, [("tenant", b"low")] * 2)
    await mq.publish(name, b"high", priority=1)
    assert await mq.queues.stats(name, group="app") == corgi.QueueStats(4, 0, 0, 0, 0, True)
    (trace,) = await mq.trace(name, at=(0, 3))
    assert [(event.kind, event.text) for event in trace.events] == [
        ("published", "priority 1"),
        ("paused", "its consumer group is paused"),
    ]
    await mq.queues.resume(name, group="app")
    assert (await mq.trace(name, at=(0, 1)))[0].events[-1].kind == "no_worker"
    started, together = [], asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        started.append((message.priority, message.value))
        if message.key is None:
            message.reject("no tenant")
        elif len(started) == 3:
            together.set()
        else:
            await together.wait()

    await mq.run(handle, name, group="app", concurrency=4, stop=together)
    assert started == [(1, b"high"), (0, b"low"), (0, b"low")]
    assert await mq.queues.stats(name, group="app") == corgi.QueueStats(0, 0, 0, 0, 1, False)
    assert (await mq.trace(name, at=(0, 0)))[0].events[-1].kind == "expired"


def test_the_commands_control_jobs(servers: str, name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def queue(*words: str) -> object:
        capsys.readouterr()
        assert main(["queue", *words, "--group", "app", "--cluster", servers, "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    assert main(["topic", "create", name, "--queues", "--config", "priorities=2", "--cluster", servers]) == 0
    (tmp_path / "jobs").write_text("one\ntwo\n")
    publish = ["pub", name, str(tmp_path / "jobs"), "--expires", "1h", "--cluster", servers, "--priority"]
    assert main([*publish, "2"]) != 0
    assert main([*publish, "1"]) == 0
    assert main(["group", "create", "app", name, "--cluster", servers]) == 0
    queue("pause", name, "tenant")
    limits = {"key_concurrency": 1, "key_rate": None, "concurrency": 3, "rate": "5/m"}
    configured = queue("configure", name, "--rate", "5/m", "--concurrency", "3", "--key-rate", "none")
    assert configured == limits | {"paused": False, "paused_keys": ["tenant"], "key_limits": []}
    queue("resume", name, "tenant")
    assert queue("stats", name) == {
        "ready": 2,
        "running": 0,
        "retrying": 0,
        "delayed": 0,
        "dead": 0,
        "paused": False,
        "waiting": 0,
    }
    assert main(["queue", "purge", name, "--group", "app", "--cluster", servers]) != 0
    assert queue("purge", name, "--all") == {"purged": 2}
