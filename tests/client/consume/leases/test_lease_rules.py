"""The rules of the lease layer. Only the tests of the lease keeper's thread run in real time."""

import asyncio
import copy
import pickle
import threading

import pytest
import uvloop

import corgi
from corgi.client.consume import loop_watcher
from corgi.client.consume.leases import keeper, queue_partition
from corgi.client.core import queue_workers
from corgi.wire.queue_messages import ALONE_FROM_CRASHES
from suites.known_issues import expect
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


async def fill(mq, topic, count, partitions=1):
    await mq.topics.create(topic, queues=True, partitions=partitions)
    await mq.publish_many(topic, [(f"k{n}", b"%d" % n) for n in range(count)])


async def take(receiver, count):
    messages = []
    while len(messages) < count:
        messages += await receiver.receive(count - len(messages))
    return sorted(messages, key=lambda message: message.value)


async def crash(client):
    """Disconnect without stopping the workers, after the leaders have heard of all starts."""
    workers = client._shell.core.queue_workers
    for work in workers.attachments():
        workers.report_starts(work)
    await client.topics.list()
    await client._shell.close()


@pytest.mark.parametrize(("crashes", "used"), [(1, 0), (2, 0), (3, 1), (4, 2)])
async def test_only_a_crash_in_isolation_uses_an_attempt(mq, name, crashes, used):
    await fill(mq, name, 3)
    for _ in range(crashes):
        dying = await corgi.connect(mq.servers)
        [first] = await dying.receiver(name, group="g", reserve=True).receive()
        await first.start()
        await crash(dying)
    seen = []
    async with mq.receiver(name, group="g") as receiver:
        for _ in range(3):
            [message] = await receiver.receive()
            seen.append((message.attempt, message.suspect))
            await message.ack()
    assert seen == [(1 + used, True), (1, True), (1, True)]
    traces = [await mq.trace(name, at=(0, offset)) for offset in range(3)]
    assert [[event.kind for event in trace.events].count("failed") for [trace] in traces] == [used, 0, 0]


async def test_suspects_in_the_inbox_survive_the_crashes_of_a_poison_message(mq, name):
    await fill(mq, name, 4)
    for _ in range(ALONE_FROM_CRASHES + 2):
        dying = await corgi.connect(mq.servers)
        [poison] = await dying.receiver(name, group="g", attempts=2).receive()
        assert poison.value == b"0"
        await crash(dying)
    async with mq.receiver(name, group="g", attempts=2) as receiver:
        assert [(one.value, one.attempt) for one in await take(receiver, 3)] == [(b"1", 1), (b"2", 1), (b"3", 1)]
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"0"]


@pytest.mark.virtual_cluster(nodes=3)
async def test_crash_during_a_change_of_leader_costs_a_poison_message_no_attempt(mq, name, virtual_cluster):
    await fill(mq, name, 1)
    attempts = []
    for leader_changes in (True, False, False, False, False):
        dying = await corgi.connect(mq.servers)
        [poison] = await dying.receiver(name, group="g", attempts=2).receive()
        attempts.append(poison.attempt)
        await asyncio.sleep(1)  # the leader hears of the start
        if leader_changes:
            virtual_cluster.outage()
        dying._shell.kill()
    assert attempts == [1, 1, 1, 1, 2]
    await asyncio.sleep(10)
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"0"]


async def test_poison_backlog_leaves_the_attempts_of_a_healthy_job(mq, name):
    """The job 0 is healthy but slow. Each of the others crashes its worker, until the handler is repaired."""
    finished, dead = [], []

    async def handle(message):
        if message.value != b"0":
            poisoned.set()
        await asyncio.sleep(10)
        finished.append(message.value)

    await mq.topics.create(name, queues=True, keyless=True, partitions=1)
    await mq.publish_many(name, [b"%d" % n for n in range(100)])
    letters = mq.dead_letters(name, group="g")
    while b"0" not in dead + finished:
        dying, poisoned = await corgi.connect(mq.servers), asyncio.Event()
        run = asyncio.create_task(dying.run(handle, name, group="g", attempts=3, concurrency=2))
        await poisoned.wait()
        await crash(dying)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        await asyncio.sleep(60)
        dead = [letter.value async for letter in letters.unresolved()]
    assert b"0" not in dead
    await mq.run(lambda message: finished.append(message.value), name, group="g", attempts=3, until_idle=True)
    dead = [letter.value async for letter in letters.unresolved()]
    assert sorted(map(int, finished + dead)) == list(range(100))


@pytest.mark.parametrize(("deliver_exhausted", "dead"), [(False, 1), (True, 0)])
async def test_a_crash_in_the_last_attempt_needs_no_other_consumer(mq, name, deliver_exhausted, dead):
    await fill(mq, name, 3)
    for _ in range(ALONE_FROM_CRASHES + 2):
        dying = await corgi.connect(mq.servers)
        await dying.receiver(name, group="g", attempts=2, deliver_exhausted=deliver_exhausted).receive()
        await crash(dying)
    await asyncio.sleep(5)
    stats = await mq.queues.stats(name, group="g")
    assert (stats.dead, stats.ready + stats.retrying) == (dead, 3 - dead)


async def test_drain_revokes_reserved_messages_and_keeps_started_ones(mq, name):
    await fill(mq, name, 6)
    revoked = []
    async with mq.receiver(name, group="g", reserve=True, on_revoked=revoked.extend) as stopping:
        started, *reserved = await take(stopping, 3)
        await started.start()
        stopping.drain()
        assert (revoked, [message.leased for message in (started, *reserved)]) == (reserved, [True, False, False])
        with pytest.raises(corgi.CorgiError, match="taken from this consumer"):
            await reserved[0].start()
        async with mq.receiver(name, group="g") as other:
            assert [(one.value, one.attempt) for one in await take(other, 5)] == [(b"%d" % n, 1) for n in range(1, 6)]
        assert await stopping.receive(timeout=0) == []
        await started.ack()
        stopping.set_prefetch(5)
        assert len(await take(stopping, 5)) == 5


async def test_a_stopping_run_returns_its_prefetched_messages_before_its_handler_ends(mq, name):
    await fill(mq, name, 10, partitions=4)
    stop, finish, handled = asyncio.Event(), asyncio.Event(), []

    async def handle(message):
        handled.append(message.value)
        stop.set()
        await finish.wait()

    run = asyncio.create_task(mq.run(handle, name, group="g", concurrency=1, attempts=1, stop=stop))
    await stop.wait()
    async with mq.receiver(name, group="g") as other:
        assert {message.attempt for message in await take(other, 9)} == {1}
        finish.set()
        await run
    assert len(handled) == 1


@pytest.mark.parametrize("loop", [asyncio, uvloop])
@pytest.mark.parametrize("session_s", [3600, pytest.param(10, marks=pytest.mark.campaign)])
def test_a_blocked_loop_keeps_started_messages_and_returns_reserved_ones(name, servers, loop, session_s, monkeypatch):
    """The block outlasts the short session. With the long one, the keeper starts early, and its renewals are seen."""

    async def block(mq):
        await fill(mq, name, 3)
        revoked = []
        options = {"reserve": True, "on_revoked": revoked.extend, "session_timeout": session_s}
        async with mq.receiver(name, group="g", **options) as receiver:
            started, *reserved = await take(receiver, 3)
            await started.start()
            with corgi.connect_sync(servers) as other, other.receiver(name, group="g") as competitor:  # blocks the loop
                if session_s > PATIENCE_S:
                    monkeypatch.setattr(keeper, "_is_overdue", lambda work, _: work.spec.session_ms == session_s * 1000)
                    monkeypatch.setattr(queue_workers, "HEARTBEATS_PER_SESSION", 10 * session_s)
                moved = [competitor.receive(timeout=PATIENCE_S)[0] for _ in reserved]
                if session_s > PATIENCE_S:
                    wait_for_renewal(mq)
                    wait_for_renewal(mq)
                    assert competitor.receive(timeout=0) == []
                else:
                    assert competitor.receive(timeout=session_s) == [], "the session would have expired by now"
                monkeypatch.undo()
                for message in moved:
                    message.ack().result()
            assert sorted([(message.value, message.attempt) for message in moved]) == [(b"1", 1), (b"2", 1)]
            with pytest.raises(corgi.CorgiError):
                await reserved[0].start()
            await started.ack()
            await mq.publish(name, b"3", key="k0")
            assert [message.value for message in await receiver.receive()] == [b"3"]
            assert reserved[1] in revoked

    async def connect_and_block():
        async with corgi.connect(servers) as mq:
            await block(mq)

    loop.run(connect_and_block())


def wait_for_renewal(mq):
    """Block until the node confirms a new heartbeat of the keeper."""
    shell = mq._shell
    [twin] = loop_watcher._watchers[shell.loop]._keepers[shell, keeper._Keeper]._twins.values()
    since = shell.precise_time()
    eventually_sync(lambda: twin.work.confirmed_at > since)


async def test_a_blocked_loop_gets_no_stand_in_for_a_worker_that_holds_nothing(mq, name):
    await fill(mq, name, 1)
    async with mq.receiver(name, group="g", session_timeout="20s") as receiver:
        [message] = await take(receiver, 1)
        [work] = mq._shell.core.queue_workers.attachments()
        assert keeper._is_overdue(work, work.confirmed_at + 15)
        await message.ack()
        assert not keeper._is_overdue(work, work.confirmed_at + 15)


async def test_the_clients_of_a_loop_share_a_watcher_that_ends_with_them(servers, name):
    before = set(threading.enumerate())
    for topic in (name, f"{name}-later"):
        async with corgi.connect(servers) as one, corgi.connect(servers) as other:
            await fill(one, topic, 1)
            async with one.receiver(topic, group="g"), one.receiver(topic, group="h"), other.receiver(topic, group="g"):
                [watcher] = [thread for thread in set(threading.enumerate()) - before if thread.name == "corgi-leases"]
        await asyncio.to_thread(watcher.join)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda message: pickle.loads(pickle.dumps(message))])  # noqa: S301
async def test_a_copy_of_a_message_has_its_data_and_no_lease(mq, name, duplicate):
    await fill(mq, name, 1)
    async with mq.receiver(name, group="g") as receiver, mq.queue(name, "k0", group="h") as reader:
        for message in (await anext(receiver), await anext(reader)):
            twin = duplicate(message)
            assert (type(twin) in type(message).__mro__, twin.key, twin.value, twin.attempt) == (True, b"k0", b"0", 1)
            with pytest.raises(corgi.CorgiError, match="already settled"):
                twin.ack()
            message.ack()


async def test_a_timed_lease_outlasts_its_client(mq, name):
    await fill(mq, name, 3, partitions=2)
    async with corgi.connect(mq.servers) as other:
        leased = []
        while len(leased) < 3:
            leased += await other.leases.receive(name, group="g", limit=3, lease="1h", attempts=2)
    assert await mq.leases.receive(name, group="g", wait=0) == []
    done, bad, slow = leased
    verdicts = [
        corgi.Verdict(done.receipt, "ack"),
        corgi.Verdict(bad.receipt, "reject", reason=KeyError()),
        slow.receipt,
    ]
    assert [error and error.code for error in await mq.leases.settle(name, verdicts)] == [
        None,
        None,
        "invalid-argument",
    ]
    await mq.leases.extend(name, slow.receipt, 0)
    [again] = await mq.leases.receive(name, group="g", lease="1h", attempts=2)
    assert (again.message, again.attempt) == (slow.message, 2)
    with pytest.raises(corgi.CorgiError, match="lease has ended"):
        await mq.leases.extend(name, slow.receipt, "1h")
    await mq.leases.settle(name, [corgi.Verdict(again.receipt, "retry")])
    letters = {letter.value async for letter in mq.replay(f"{name}.dead.g")}
    assert letters == {bad.message.value, slow.message.value}
    [trace] = await mq.trace(name, at=(slow.message.partition, slow.message.offset))
    assert [event.kind for event in trace.events] == ["published", "failed", "dead"]


@pytest.mark.parametrize("settler", ["receiver", "another client"])
async def test_extending_a_received_message_frees_its_prefetch_slot(mq, name, settler):
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [("a", b"0"), ("b", b"1"), ("a", b"2")])
    async with mq.receiver(name, group="g", prefetch=1) as receiver, corgi.connect(mq.servers) as other:
        first = await anext(receiver)
        await other.leases.extend(name, first.receipt, "1h")
        second = await anext(receiver)
        await second.ack()
        if settler == "receiver":
            await first.ack()
        else:
            assert await other.leases.settle(name, [corgi.Verdict(first.receipt, "ack")]) == [None]
        assert [message.value for message in (first, second, await anext(receiver))] == [b"0", b"1", b"2"]


async def test_a_poll_dead_letters_a_message_without_attempts(mq, name):
    await fill(mq, name, 1)
    async with mq.receiver(name, group="g") as receiver:
        await (await anext(receiver)).retry("1ms")
        receiver.drain()
    assert await mq.leases.receive(name, group="g", attempts=1, wait="500ms") == []
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"0"]


async def test_a_crash_makes_suspects_of_the_messages_behind_the_first(mq, name):
    """The worker may have finished the first and started the second, without having sent either report."""
    await mq.topics.create(name, queues=True, partitions=1)
    await mq.publish_many(name, [("k", b"0"), ("k", b"1")])
    dying = await corgi.connect(mq.servers)
    [first] = await dying.receiver(name, group="g", prefetch=10, reserve=True).receive()
    assert len(first._lease.message.line) == 2
    await crash(dying)
    async with mq.receiver(name, group="g") as receiver:
        for value in (b"0", b"1"):
            [message] = await receiver.receive()
            assert (message.value, message.attempt, message.suspect) == (value, 1, True)
            await message.ack()


async def test_the_leader_writes_the_dead_letters_of_a_receiver(mq, name, monkeypatch):
    monkeypatch.delattr("corgi.client.consume.dead_letters.DeadLetterWriter.place")
    await fill(mq, name, 300)
    await mq.publish(name, b"next", key="k0")
    async with mq.receiver(name, group="g", prefetch=400) as receiver:
        await asyncio.gather(*[one.reject(f"bad {one.value.decode()}") for one in await take(receiver, 300)])
        assert [(one.value, one.attempt) for one in await receiver.receive()] == [(b"next", 1)]
    letters = [(one.value, one.header("corgi-error")) async for one in mq.replay(f"{name}.dead.g")]
    assert sorted(letters) == sorted((b"%d" % n, b"bad %d" % n) for n in range(300))


async def test_a_worker_writes_the_dead_letter_if_the_leader_has_no_copy(mq, name, monkeypatch):
    monkeypatch.setattr("corgi.broker.queues.settlement.dead_letters._entry_of", lambda *_: None)
    await fill(mq, name, 1)
    async with mq.receiver(name, group="g") as receiver:
        await (await receiver.receive())[0].reject("bad")
    assert [one.value async for one in mq.replay(f"{name}.dead.g")] == [b"0"]


async def test_a_timed_lease_expires_on_time(virtual_cluster, mq, name):
    await fill(mq, name, 1)
    [first] = await mq.leases.receive(name, group="g", lease="30s")
    await asyncio.sleep(29)
    await mq.leases.extend(name, first.receipt, "15s")
    extended_at = virtual_cluster.now
    [again] = await mq.leases.receive(name, group="g", wait="20s")
    assert again.attempt == 2
    assert virtual_cluster.now - extended_at == pytest.approx(15, abs=0.1)


@pytest.mark.parametrize("queues", [False, True])
async def test_a_suspended_consumer_loses_its_message_after_its_session(virtual_cluster, mq, name, queues):
    await mq.topics.create(name, queues=queues)
    await mq.publish(name, b"", key="k")

    def consume(client):
        options = {"group": "g", "session_timeout": "30s"}
        return client.receiver(name, **options) if queues else client.subscribe(name, start="earliest", **options)

    async def take_over():
        async with corgi.connect(mq.servers) as other, consume(other) as messages:
            (await anext(messages)).ack()
            return virtual_cluster.now

    async with consume(mq) as messages:
        await anext(messages)
        suspended_at = virtual_cluster.now
        takeover = virtual_cluster.spawn(take_over())
        virtual_cluster.stall(60)
        assert 29.9 < await takeover - suspended_at < 31


async def test_gathered_acknowledgements_are_sent_although_the_handlers_stall(mq, name):
    await mq.topics.create(name, queues=True, partitions=1, keyless=True)
    (await mq.publish_many(name, [b"job"] * 400)).raise_first()
    stalled, stop = asyncio.Event(), asyncio.Event()

    async def handle(message):
        if message.offset >= 60:
            stalled.set()
            await stop.wait()

    running = asyncio.create_task(mq.run(handle, name, group="g", concurrency=100, stop=stop))
    await stalled.wait()
    await asyncio.sleep(2 * queue_partition.GATHER_S + 0.1)
    stats = await mq.queues.stats(name, group="g")
    stop.set()
    await running
    assert stats.ready + stats.running == 340


@pytest.mark.known_issue("stopped-worker-is-awaited")
@pytest.mark.virtual_cluster(nodes=3)
async def test_worker_that_stops_during_a_change_of_leader_delays_nothing(virtual_cluster, mq, name):
    await fill(mq, name, 1)
    [partition] = (await mq.topics.describe(name)).partitions
    async with mq.receiver(name, group="g") as receiver:
        [message] = await receiver.receive()
        await message.ack()
        virtual_cluster.nodes.kill(partition.leader)
    await mq.publish(name, b"next", key="k")
    began = virtual_cluster.now
    async with corgi.connect(mq.servers) as other, other.receiver(name, group="g") as receiver:
        await receiver.receive()
        expect(round(virtual_cluster.now - began), 0)
