"""Replacing named timers, timers in transactions, and firing timers and schedules early."""

import asyncio

import msgspec
import pytest

import corgi
from corgi.broker.delays import early
from corgi.client.core.requests import RequestTracker
from corgi.client.publish import timers as timer_api
from corgi.client.transport.requests import ask_for, route_of
from corgi.wire.steering_messages import FireTimers, FireTimersReply
from corgi.wire.together_messages import PublishTogether, PublishTogetherReply

pytestmark = pytest.mark.long

three_nodes = pytest.mark.virtual_cluster(nodes=3, groups=2)


async def values(mq, topic):
    return [message.value async for message in mq.replay(topic)]


async def pending(mq, topic):
    return (await mq.timers.list(topic)).total


async def family(mq, **settings):
    await mq.topics.create("orders", partitions=4, **settings)
    await mq.topics.create("unpaid", partitions=4, colocate_with="orders", **settings)


async def place(mq, order, delay="1m", **options):
    async with mq.atomic() as tx:
        tx.publish("orders", order, key=order)
        tx.publish("unpaid", order, key=order, delay=delay, **options)
    return tx.receipt


async def code_of(call):
    with pytest.raises(corgi.CorgiError) as raised:
        await call
    return raised.value.code


@pytest.fixture
def requests(monkeypatch):
    """The PublishTogether requests that the client has built, with their payloads."""
    seen = []

    async def recording(shell, request, *arguments, **options):
        seen.append((request, options))
        return await ask_for(shell, request, *arguments, **options)

    monkeypatch.setattr("corgi.client.publish.together.ask_for", recording)
    return seen


@pytest.mark.parametrize("key", [None, "key"])
@pytest.mark.parametrize(("first", "second"), [(10, 30), (30, 10)])
async def test_replacing_moves_a_timer(mq, key, first, second):
    await mq.topics.create("t", partitions=4)
    old = await mq.publish("t", b"old", key=key, delay=first, timer_id="name")
    new = await mq.publish("t", b"new", key=key, delay=second, timer_id="name", replace=True)
    assert (new.id, new.name, new.duplicate) == (old.id, "name", False)
    assert new.due - old.due == pytest.approx((second - first) * 1000, abs=500)
    await asyncio.sleep(second - 1)
    assert await values(mq, "t") == []
    await asyncio.sleep(40)
    (message,) = [message async for message in mq.replay("t")]
    assert (message.value, message.timestamp) == (b"new", pytest.approx(new.due, abs=500))


async def test_replacing_without_a_pending_timer_stores_the_message(mq):
    await mq.topics.create("t")
    for value in (b"1", b"2"):
        await mq.publish("t", value, delay=1, timer_id="name", replace=True)
        await asyncio.sleep(2)
    timer = await mq.publish("t", b"3", delay=1, timer_id="name", replace=True)
    await timer.cancel()
    await asyncio.sleep(2)
    assert await values(mq, "t") == [b"1", b"2"]


async def test_concurrent_replacements_leave_one_timer(mq):
    await mq.topics.create("t")
    await asyncio.gather(*[mq.publish("t", b"%d" % n, delay="1h", timer_id="name", replace=True) for n in range(8)])
    assert await mq.timers.fire_all("t") == 1


@pytest.mark.parametrize("lead_ms", range(-3, 8, 2))
async def test_replacement_that_meets_the_due_time_is_never_lost(mq, lead_ms):
    await mq.topics.create("t")
    await mq.publish("t", b"old", delay=1, timer_id="name")
    await asyncio.sleep(1 - lead_ms / 1000)
    await mq.publish("t", b"new", delay=5, timer_id="name", replace=True)
    await asyncio.sleep(10)
    assert await values(mq, "t") in ([b"new"], [b"old", b"new"])


def replace_before(monkeypatch, mq, is_wanted, times):
    """Replace the timer "name" just before the client sends some of its requests about timers."""

    async def replacing(shell, request, *arguments, **options):
        if is_wanted(request) and next(remaining, None) is not None:
            await asyncio.create_task(mq.publish("t", b"new", delay="1h", timer_id="name", replace=True))
        return await ask_for(shell, request, *arguments, **options)

    remaining = iter(range(times))
    monkeypatch.setattr(timer_api, "ask_for", replacing)


def acts_on_a_timer(request):
    return max(getattr(request, "offset", -1), getattr(request, "before", -1)) >= 0


@pytest.mark.parametrize(("call", "published"), [("cancel", []), ("fire", [b"new"])])
async def test_call_by_name_follows_a_limited_number_of_replacements(mq, monkeypatch, call, published):
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"old", delay="1h", timer_id="name")
    replace_before(monkeypatch, mq, acts_on_a_timer, timer_api.NAME_ATTEMPTS_MAX + 1)
    assert await code_of(getattr(mq.timers, call)("name", topic="t")) == "unsettled"
    await getattr(mq.timers, call)("name", topic="t")
    assert (await pending(mq, "t"), await values(mq, "t")) == (0, published)


async def test_job_that_falls_due_meanwhile_can_be_run_now(mq, monkeypatch):
    async def delaying(shell, request, *arguments, **options):
        await asyncio.sleep(3 * acts_on_a_timer(request))
        return await ask_for(shell, request, *arguments, **options)

    await mq.topics.create("t", kind="jobs", results="1h")
    job = await mq.submit("t", b"x", delay="2s", timer_id="name")
    monkeypatch.setattr(timer_api, "ask_for", delaying)
    await mq.jobs.run_now(job.id, group="workers")
    assert (await job.status()).state == "ready"


@pytest.mark.parametrize("call", ["cancel", "run_now"])
async def test_id_of_a_submitted_job_spares_its_replacement(mq, monkeypatch, call):
    await mq.topics.create("t", kind="jobs", results="1h")
    job = await mq.submit("t", b"old", delay="1h", timer_id="name")
    replace_before(monkeypatch, mq, bool, 1)
    assert await code_of(getattr(mq.jobs, call)(job.id, group="workers")) == "job-over"
    assert await pending(mq, "t") == 1


def lose_reply_to_firing(monkeypatch):
    """Lose the first reply to a request that may have fired a timer."""
    answered, lost = RequestTracker._answered, []

    def lose_reply(tracker, asked, sent_at, answer, payload):
        if isinstance(answer, FireTimersReply) and acts_on_a_timer(asked.message) and not lost:
            lost.append(answer)
            answer = corgi.CorgiError("outcome-unknown")
        answered(tracker, asked, sent_at, answer, payload)

    monkeypatch.setattr(RequestTracker, "_answered", lose_reply)
    return lost


async def test_named_timer_counts_as_fired_after_a_lost_reply(mq, monkeypatch):
    await mq.topics.create("t")
    await mq.publish("t", b"x", delay="1h", timer_id="name")
    lost = lose_reply_to_firing(monkeypatch)
    await mq.timers.fire("name", topic="t")
    assert (len(lost), await values(mq, "t")) == (1, [b"x"])


async def test_forgotten_firing_has_an_unknown_outcome(mq, virtual_cluster, monkeypatch):
    await mq.topics.create("t")
    await mq.publish("t", b"x", delay="1h", timer_id="name")
    monkeypatch.setattr(early, "FIRINGS_MAX", 0)
    for node in virtual_cluster.nodes.up():
        for service in virtual_cluster.nodes.process_of(node).node.services.registered:
            if isinstance(service, early.EarlyRelease):
                service.__init__(service._host, service._router, service._delivering)
    lose_reply_to_firing(monkeypatch)
    assert await code_of(mq.timers.fire("name", topic="t")) == "outcome-unknown"
    assert await values(mq, "t") == [b"x"]


@pytest.mark.parametrize("ending", ["replaced", "cancelled"])
async def test_lost_reply_does_not_report_an_ended_timer_as_fired(mq, monkeypatch, ending):
    async def end_timer(shell, request, *arguments, **options):
        if isinstance(request, FireTimers) and acts_on_a_timer(request):
            if ending == "replaced":
                await mq.publish("t", b"new", delay="1h", timer_id="name", replace=True)
            else:
                await mq.timers.cancel("name", topic="t")
        return await ask_for(shell, request, *arguments, **options)

    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"old", delay="1h", timer_id="name")
    monkeypatch.setattr(timer_api, "ask_for", end_timer)
    lose_reply_to_firing(monkeypatch)
    assert await code_of(mq.timers.fire("name", topic="t")) == "outcome-unknown"
    assert await values(mq, "t") == []


@pytest.mark.parametrize("renewed", [False, True])
async def test_firing_is_not_taken_for_that_of_another_call(mq, monkeypatch, renewed):
    async def fire_in_between(shell, request, *arguments, **options):
        if isinstance(request, FireTimers) and acts_on_a_timer(request) and not overtaken:
            overtaken.append(request)
            await asyncio.create_task(mq.timers.fire("name", topic="t"))
            if renewed:
                await mq.publish("t", b"new", delay="1h", timer_id="name")
        return await ask_for(shell, request, *arguments, **options)

    overtaken = []
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"old", delay="1h", timer_id="name")
    monkeypatch.setattr(timer_api, "ask_for", fire_in_between)
    if renewed:
        await mq.timers.fire("name", topic="t")
    else:
        assert await code_of(mq.timers.fire("name", topic="t")) == "timer-over"
    assert await values(mq, "t") == [b"old", b"new"][: 1 + renewed]


async def test_unknown_outcome_in_one_partition_does_not_spare_the_others(mq, monkeypatch):
    async def lose_first(shell, route, partition, id_):
        if not partition:
            raise corgi.CorgiError("outcome-unknown")
        await fire_timer(shell, route, partition, id_)

    fire_timer = timer_api.fire_timer
    await mq.topics.create("t", partitions=2)
    await mq.publish("t", b"x", delay="1h", timer_id="name", partition=1)
    monkeypatch.setattr(timer_api, "fire_timer", lose_first)
    await mq.timers.fire("name", topic="t")
    assert await values(mq, "t") == [b"x"]


async def test_ended_job_may_have_been_fired_by_a_request_whose_reply_was_lost(mq, monkeypatch):
    await mq.topics.create("t", kind="jobs", results="1h")
    job = await mq.submit("t", b"old", delay="1h", timer_id="name")
    replace_before(monkeypatch, mq, bool, 1)
    lose_reply_to_firing(monkeypatch)
    with pytest.raises(corgi.CorgiError, match=r"its last error was job-over.*\[outcome-unknown\]"):
        await mq.jobs.run_now(job.id, group="workers")


async def test_late_copy_of_a_replacement_changes_nothing(mq, requests):
    await mq.topics.create("t")
    first = await mq.publish("t", b"first", delay="1h", timer_id="name", replace=True)
    await mq.publish("t", b"second", delay="2h", timer_id="name", replace=True)
    await asyncio.sleep(30)
    request, options = requests[0]
    reply = await ask_for(mq._shell, request, PublishTogetherReply, **options)
    assert reply.batches[0].due_ms == first.due
    await mq.timers.fire("name", topic="t")
    assert await values(mq, "t") == [b"second"]


@pytest.mark.parametrize(
    "options",
    [
        {"delay": 1},
        {"timer_id": "name"},
        {"delay": 1, "timer_id": "name", "dedup_id": "id"},
        {"delay": 1, "timer_id": "x" * 55},
        {"delay": 1, "timer_id": "name", "acks": "none"},
    ],
)
async def test_invalid_replacement_is_refused(mq, options):
    await mq.topics.create("t")
    assert await code_of(mq.publish("t", b"", replace=True, **options)) == "invalid-argument"
    assert await pending(mq, "t") == 0


@pytest.mark.parametrize("settings", [{}, {"kind": "events"}, {"kind": "table"}, {"durability": "memory"}])
@pytest.mark.virtual_cluster(nodes=1, groups=2, memory_groups=1)
async def test_event_is_stored_with_its_timer(mq, settings):
    await family(mq, **settings)
    receipts = [await place(mq, f"o-{number}") for number in range(6)]
    assert len(await values(mq, "orders")) == await pending(mq, "unpaid") == 6
    event, timer = receipts[0].messages
    assert (event.topic, event.offset, timer.topic, timer.offset) == ("orders", 0, "unpaid", -1)
    await mq.timers.cancel(*receipts[0].timers)
    await asyncio.sleep(61)
    assert sorted(await values(mq, "unpaid")) == [b"o-%d" % number for number in range(1, 6)]


async def test_messages_of_a_block_keep_their_order(mq):
    await mq.topics.create("t", partitions=3)
    async with mq.atomic() as tx:
        for value, delay in ((b"a", None), (b"later 1", 5), (b"b", None), (b"later 2", 5)):
            tx.publish("t", value, delay=delay)
    assert [receipt.offset for receipt in tx.receipt.messages] == [0, -1, 1, -1]
    assert len(set(tx.receipt.timers)) == 2
    await asyncio.sleep(6)
    assert await values(mq, "t") == [b"a", b"b", b"later 1", b"later 2"]


async def test_pending_name_refuses_the_whole_block(mq):
    await family(mq)
    await place(mq, "o", timer_id="o")
    with pytest.raises(corgi.CorgiError, match="'o' is pending") as raised:
        await place(mq, "o", timer_id="o")
    assert (raised.value.code, "replace=True" in raised.value.hint) == ("duplicate", True)
    assert await values(mq, "orders") == [b"o"]
    await place(mq, "o", timer_id="o", replace=True)
    assert (await values(mq, "orders"), await pending(mq, "unpaid")) == ([b"o", b"o"], 1)


async def test_repeated_block_is_not_refused_by_its_own_timer(mq, requests):
    await family(mq)
    await place(mq, "o", timer_id="o")
    request, options = requests[0]
    assert not (await ask_for(mq._shell, request, PublishTogetherReply, **options)).error
    assert (await values(mq, "orders"), await pending(mq, "unpaid")) == ([b"o"], 1)


async def topic_with_notices(mq):
    await mq.topics.create("ended")
    await mq.topics.create("t", queues=True, cleanup="settled", cleanup_groups=["g"], ended_topic="ended")
    await mq.publish("t", b"old", key="k", delay="1h", timer_id="a")


async def test_repeated_replacement_writes_no_notice_for_its_own_timer(mq, requests):
    await topic_with_notices(mq)
    await mq.publish("t", b"new", key="k", delay="1h", timer_id="a", replace=True)
    request, options = requests[0]
    await ask_for(mq._shell, request, PublishTogetherReply, **options)
    assert await values(mq, "ended") == [b"old"]


async def test_block_that_a_pending_name_refuses_writes_no_notice(mq):
    async def block():
        async with mq.atomic() as tx:
            tx.publish("t", b"new", key="k", delay="1h", timer_id="a", replace=True)
            tx.publish("t", b"new", key="k", delay="1h", timer_id="b")

    await topic_with_notices(mq)
    await mq.publish("t", b"old", key="k", delay="1h", timer_id="b")
    assert await code_of(block()) == "duplicate"
    assert await values(mq, "ended") == []


async def test_block_with_different_partition_counts_is_refused(mq):
    async def block():
        async with mq.atomic() as tx:
            tx.publish("narrow", b"", delay=1)
            tx.publish("wide", b"", partition=7)

    await mq.topics.create("narrow")
    await mq.topics.create("wide", partitions=8)
    assert await code_of(block()) == "invalid-argument"


async def test_refused_message_leaves_the_old_timer_pending(mq):
    await family(mq, max_batch_bytes=200)
    await place(mq, "o", timer_id="o")

    async def too_large():
        async with mq.atomic() as tx:
            tx.publish("unpaid", b"new", key="o", delay="1h", timer_id="o", replace=True)
            tx.publish("orders", bytes(300), key="o")

    assert await code_of(too_large()) == "record-too-large"
    await asyncio.sleep(61)
    assert await values(mq, "unpaid") == [b"o"]


@pytest.mark.virtual_cluster(nodes=1, groups=1)
@pytest.mark.parametrize(
    ("first", "second", "text"),
    [
        ({"topic": "apart", "key": "a"}, {"key": "a"}, "colocated"),
        ({"topic": "orders", "key": "a"}, {"key": "b"}, "same key"),
        ({"topic": "orders", "key": "a"}, {"timer_id": "a"}, "same key"),
        ({"topic": "orders", "delay": 1, "timer_id": "a"}, {"timer_id": "a"}, "same timer_id"),
    ],
)
async def test_block_is_refused_also_where_it_would_work_by_chance(mq, first, second, text):
    await mq.topics.create("orders")
    await mq.topics.create("apart")

    async def block():
        async with mq.atomic() as tx:
            tx.publish(value=b"", **first)
            tx.publish("orders", b"", delay=1, **second)

    with pytest.raises(corgi.CorgiError, match=text):
        await block()
    assert (await values(mq, first["topic"]), await pending(mq, "orders")) == ([], 0)


@pytest.mark.parametrize(("name", "has_checkpoint", "timers"), [("billing", False, 1), ("", True, 1), ("", False, 513)])
async def test_unsupported_block_is_refused(mq, name, has_checkpoint, timers):
    await mq.topics.create("t")

    async def block():
        async with mq.atomic(name) as tx:
            for _ in range(timers):
                tx.publish("t", b"", delay=1)
            if has_checkpoint:
                tx.checkpoint("g", "t", 0, 0)

    assert await code_of(block()) == "invalid-argument"


@pytest.mark.virtual_cluster(nodes=1, groups=2)
async def test_node_refuses_partitions_of_several_paxos_groups(mq, requests):
    await family(mq)
    await place(mq, "o")
    request, options = requests[0]
    groups = (await route_of(mq._shell, "orders")).groups
    event, timer = request.batches
    other = next(partition for partition, group in enumerate(groups) if group != groups[event.partition])
    spread = PublishTogether(bytes(12), (event, msgspec.structs.replace(timer, partition=other)))
    assert await code_of(ask_for(mq._shell, spread, PublishTogetherReply, **options)) == "invalid-argument"


@three_nodes
@pytest.mark.parametrize("kill_ms", [0, 1, 2, 4, 8])
async def test_blocks_are_whole_and_single_through_a_failover(mq, virtual_cluster, kill_ms):
    await family(mq, kind="events")
    orders = [f"o-{number}" for number in range(12)]
    leader = (await mq.topics.describe("orders")).partitions[0].leader
    placing = asyncio.gather(*[place(mq, order, timer_id=order) for order in orders])
    await asyncio.sleep(kill_ms / 1000)
    virtual_cluster.nodes.kill(leader)
    await placing
    await asyncio.sleep(70)
    expected = sorted(order.encode() for order in orders)
    assert sorted(await values(mq, "orders")) == sorted(await values(mq, "unpaid")) == expected


async def test_replaced_timer_survives_a_restart(mq, virtual_cluster):
    await mq.topics.create("t")
    for value in (b"old", b"new"):
        await mq.publish("t", value, delay="1m", timer_id="name", replace=True)
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.kill(node)
        virtual_cluster.nodes.start(node)
    await asyncio.sleep(70)
    assert await values(mq, "t") == [b"new"]


@pytest.mark.parametrize("kind", ["stream", "table", "events"])
async def test_timers_fire_early_on_every_kind_of_topic(mq, kind):
    await mq.topics.create("t", kind=kind, partitions=4)
    by_id = await mq.publish("t", b"by id", key="a", delay="1h")
    named = [await mq.publish("t", b"by name", key=key, delay="1h", timer_id="name") for key in "abcdef"]
    await mq.publish("t", b"rest", key="a", delay="1h")
    await mq.timers.fire(by_id.id)
    assert await values(mq, "t") == [b"by id"]
    await mq.timers.fire("name", topic="t")
    assert (await values(mq, "t")).count(b"by name") == len(named) > len({timer.partition for timer in named}) == 4
    assert await code_of(mq.timers.fire(by_id.id)) == await code_of(mq.timers.fire("name", topic="t")) == "timer-over"
    assert [await mq.timers.fire_all("t") for _ in range(2)] == [1, 0]
    await asyncio.sleep(3700)
    assert len([value for value in await values(mq, "t") if value == b"rest"]) == 1


async def test_fired_schedule_publishes_its_whole_message_and_keeps_its_time(mq):
    await mq.topics.create("t", kind="jobs", partitions=3)
    value = bytes(2000)
    before = await mq.schedules.put("report", "t", value, cron="0 3 29 2 *", key="k", headers={"a": "b"}, priority=4)
    receipt = await mq.schedules.fire("report")
    (message,) = [message async for message in mq.replay("t")]
    assert (message.partition, message.key, message.value) == (receipt.partition, b"k", value)
    assert (message.header("a"), message.header("corgi-schedule"), message.priority) == (b"b", b"report", 4)
    assert (await mq.schedules.get("report")).next == before.next
    assert await code_of(mq.schedules.fire("other")) == "unknown-schedule"
