"""Consumer groups' filters on topics with queues, which the nodes apply."""

import asyncio
from collections.abc import Iterable

import pytest

import corgi
from corgi.base.topics.filters import FILTER_LABEL, FILTERS_MAX
from corgi.broker.queues.filtering import examiner
from corgi.broker.queues.filtering.matching import Matcher
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.client.transport.requests import ask_for
from corgi.wire.filter_messages import SetFilter, SetFilterReply
from corgi.wire.messages import AlterTopic, TopicReply
from queue_transaction_support import OpenTransaction, aborted
from waiting import eventually

pytestmark = pytest.mark.long

PAID = {"type": "paid"}
ROUND_S = 0.2  # in virtual time; shorter than the periodic check, so that a missing wake-up shows


@pytest.fixture
def mq(virtual_cluster) -> corgi.Corgi:
    async def connect() -> corgi.Corgi:
        client = await corgi.connect(virtual_cluster.servers)
        await client.topics.create("orders", queues=True)
        return client

    return virtual_cluster.run(connect())


async def publish(mq: corgi.Corgi, kinds: Iterable[str], topic: str = "orders", **options) -> None:
    """Publish a message of each kind. Its value is the kind and its position."""
    options.setdefault("key", b"k")
    for number, kind in enumerate(kinds):
        await mq.publish(topic, f"{kind}{number}".encode(), headers={"type": kind.encode()}, **options)


async def consume(mq: corgi.Corgi, topic: str = "orders", group: str = "mail", **options) -> list[str]:
    """Return what a worker handles in two seconds."""
    values: list[str] = []

    async def handle(message: corgi.Message[bytes]) -> None:
        values.append(message.value.decode())

    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(2, stop.set)
    await mq.run(handle, topic, group=group, stop=stop, **options)
    return values


async def ready(mq: corgi.Corgi, topic: str = "orders", group: str = "mail") -> int:
    await asyncio.sleep(ROUND_S)
    return (await mq.queues.stats(topic, group=group)).ready


async def kinds_in_trace(mq: corgi.Corgi, offset: int, group: str = "mail") -> list[str]:
    [trace] = await mq.trace("orders", at=(0, offset))
    return [event.kind for event in trace.events if event.group == group]


async def test_filters_can_be_read_and_removed(mq):
    assert await mq.groups.get_filter("mail", "orders") is None
    await mq.groups.set_filter("mail", "orders", {"type": "paid", "price": [{"exact": "5*"}, {"prefix": "6"}]})
    stored = {"type": ["paid"], "price": [{"exact": "5*"}, "6*"]}
    assert await mq.groups.get_filter("mail", "orders") == stored
    assert await mq.groups.filters("mail") == {"orders": stored}
    for _ in range(2):
        await mq.groups.remove_filter("mail", "orders")
    assert await mq.groups.filters("mail") == {}
    for call in (mq.groups.get_filter("mail", "absent"), mq.groups.set_filter("mail", "absent", PAID)):
        with pytest.raises(corgi.CorgiError) as refused:
            await call
        assert refused.value.code == "unknown-topic"


async def test_counts_and_lag_ignore_filtered_messages_before_the_first_worker(mq):
    await publish(mq, ["paid", "new", "new"])
    await mq.groups.set_filter("mail", "orders", PAID)
    assert await ready(mq) == 1
    await publish(mq, ["new", "paid"])
    assert await ready(mq) == 2
    assert (await mq.groups.describe("mail")).lag == 2


async def test_the_first_worker_still_decides_where_the_group_starts(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["paid", "new"])
    assert await ready(mq) == 1
    assert await consume(mq, start="latest") == []
    await publish(mq, ["new", "paid"])
    assert await consume(mq, start="latest") == ["paid1"]


async def test_a_waiting_reader_and_receiver_get_only_matches(mq):
    for group in ("reader", "receiver"):
        await mq.groups.set_filter(group, "orders", PAID)
    async with mq.queue("orders", "k", group="reader") as reader, mq.receiver("orders", group="receiver") as receiver:
        waiting = asyncio.gather(anext(aiter(reader)), anext(aiter(receiver)))
        await asyncio.sleep(ROUND_S)
        await publish(mq, ["new", "new", "paid"])
        messages = await asyncio.wait_for(waiting, ROUND_S)
        assert [message.value for message in messages] == [b"paid2", b"paid2"]


async def test_a_receive_without_a_wait_gets_a_message_that_was_just_published(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["new", "paid"])
    leased = await mq.leases.receive("orders", group="mail", wait=0)
    assert [one.message.value for one in leased] == [b"paid1"]


async def test_a_change_applies_to_later_messages_and_a_reset_to_all(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["paid", "new"])
    assert await ready(mq) == 1
    await mq.groups.set_filter("mail", "orders", {"type": "new"})
    await publish(mq, ["old", "paid", "new"])
    assert await consume(mq) == ["paid0", "new2"]
    await mq.groups.reset("mail", "orders", "earliest")
    assert await ready(mq) == 2
    assert await consume(mq) == ["new1", "new2"]
    assert await kinds_in_trace(mq, 1) == ["filtered", "reopened", "done"]


async def test_setting_and_removing_a_filter_while_a_worker_runs(mq):
    await publish(mq, ["new", "new", "paid"])
    async with mq.receiver("orders", group="mail", prefetch=1) as receiver:
        running = await anext(aiter(receiver))
        await mq.groups.set_filter("mail", "orders", PAID)
        await asyncio.sleep(ROUND_S)
        running.ack()
        matching = await anext(aiter(receiver))
        matching.ack()
        await mq.groups.remove_filter("mail", "orders")
        await publish(mq, ["old"])
        later = await anext(aiter(receiver))
    assert [running.value, matching.value, later.value] == [b"new0", b"paid2", b"old0"]
    assert await kinds_in_trace(mq, 0) == ["done"]
    assert await kinds_in_trace(mq, 1) == ["filtered"]


@pytest.mark.parametrize("key", [None, b"k"])
@pytest.mark.parametrize(
    "steps", ["filter reset", "reset filter", "reset expiry filter", "reset filter outage", "reset outage filter"]
)
async def test_first_filter_leaves_out_the_revoked_job_of_a_stalled_worker(mq, virtual_cluster, steps, key):
    async def operate():
        async with corgi.connect(virtual_cluster.servers) as other:
            for step in steps.split():
                if step == "filter":
                    await other.groups.set_filter("mail", "jobs", PAID)
                elif step == "reset":
                    await other.groups.reset("mail", "jobs", "earliest")
                elif step == "outage":
                    virtual_cluster.outage()
                await asyncio.sleep(13 if step == "expiry" else 0.7)

    await mq.topics.create("jobs", queues=True, keyless=True, partitions=1)
    await mq.publish("jobs", b"new", key=key, headers={"type": b"new"})
    async with mq.receiver("jobs", group="mail") as receiver:
        await anext(receiver)
        operating = virtual_cluster.spawn(operate())
        virtual_cluster.stall(16 if "expiry" in steps else 4)
        await operating
        await mq.publish("jobs", b"paid", key=key, headers={"type": b"paid"})
        assert (await anext(receiver)).value == b"paid"


async def test_expiry_of_a_worker_does_not_cross_a_reset(mq, virtual_cluster, monkeypatch):
    write, delayed = LedPartitions.write_settlement, []

    def delay_the_expiry(led, part, group, settlement, then=None):
        if settlement.tries and not delayed:
            delayed.append(lambda: write(led, part, group, settlement, then))
        else:
            write(led, part, group, settlement, then)

    async def operate():
        async with corgi.connect(virtual_cluster.servers) as other:
            await eventually(lambda: delayed)
            await other.groups.reset("mail", "jobs", "earliest")
            delayed[0]()
            await asyncio.sleep(0.7)
            await other.groups.set_filter("mail", "jobs", PAID)

    monkeypatch.setattr(LedPartitions, "write_settlement", delay_the_expiry)
    await mq.topics.create("jobs", queues=True, keyless=True, partitions=1)
    await mq.publish("jobs", b"new", headers={"type": b"new"})
    async with mq.receiver("jobs", group="mail") as receiver:
        await anext(receiver)
        operating = virtual_cluster.spawn(operate())
        virtual_cluster.stall(18)
        await operating
        await mq.publish("jobs", b"paid", headers={"type": b"paid"})
        assert (await anext(receiver)).value == b"paid"


async def test_first_filter_leaves_out_a_revoked_timed_lease(mq):
    await publish(mq, ["new"])
    assert await mq.leases.receive("orders", group="mail", wait=ROUND_S)
    await mq.groups.reset("mail", "orders", "earliest")
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["paid"])
    assert await consume(mq) == ["paid0"]


async def test_new_leader_spares_a_running_job_from_a_first_filter(mq, virtual_cluster):
    async def set_filter():
        async with corgi.connect(virtual_cluster.servers) as other:
            await other.groups.set_filter("mail", "orders", PAID)

    await publish(mq, ["new", "old", "paid"])
    async with mq.receiver("orders", group="mail", prefetch=1) as receiver:
        running = await anext(receiver)
        virtual_cluster.outage()
        setting = virtual_cluster.spawn(set_filter())
        virtual_cluster.stall(4)
        await setting
        await asyncio.sleep(2)
        running.retry()
        again = await anext(receiver)
    assert (again.value, again.attempt) == (b"new0", 2)


async def test_a_message_that_waits_for_a_retry_outlasts_a_new_filter(mq):
    await publish(mq, ["new", "new"])
    async with mq.receiver("orders", group="mail", prefetch=1) as receiver:
        (await anext(aiter(receiver))).retry(after="1s")
    await mq.groups.set_filter("mail", "orders", PAID)
    assert await consume(mq) == ["new0"]


async def test_a_retried_dead_letter_is_delivered_whatever_the_filter_is_now(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["paid", "new"])
    async with mq.receiver("orders", group="mail") as receiver:
        (await anext(aiter(receiver))).reject("no address")
    await mq.groups.set_filter("mail", "orders", {"type": "other"})
    letters = mq.dead_letters("orders", group="mail")
    assert [letter.value async for letter in letters.unresolved()] == [b"paid0"]
    await letters.retry()
    assert await consume(mq) == ["paid0"]


async def test_jobs_of_a_transaction_are_filtered(mq):
    await mq.topics.create("other", queues=True, partitions=2)
    await mq.groups.set_filter("mail", "orders", PAID)
    async with mq.atomic() as tx:
        for kind in (b"new", b"paid"):
            tx.publish("orders", kind, key=b"k", headers={"type": kind})
        for key in "abcd":
            tx.publish("other", b"", key=key)
    assert await ready(mq) == 1
    assert await consume(mq) == ["paid"]


async def test_a_topic_that_begins_with_an_aborted_transaction_is_examined(mq):
    await aborted(mq, "orders", b"k")
    await publish(mq, ["new", "paid"])
    await mq.groups.set_filter("mail", "orders", PAID)
    assert await ready(mq) == 1


async def test_starting_at_the_end_keeps_the_jobs_of_an_open_transaction(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["paid"])
    assert await ready(mq) == 1
    transaction = OpenTransaction(mq)
    await transaction.publish("orders", b"k", value=b"later", headers=[("type", b"paid")])
    assert await consume(mq, start="latest") == []
    await transaction.commit()
    assert await consume(mq) == ["later"]


async def test_cleanup_deletes_filtered_messages_without_a_worker_or_a_notice(mq):
    await mq.topics.create("ended")
    await mq.topics.create("jobs", queues=True, cleanup="settled", cleanup_groups=["mail"], ended_topic="ended")
    await mq.groups.set_filter("mail", "jobs", PAID)
    await publish(mq, ["new", "new", "paid"], "jobs")
    await asyncio.sleep(30)
    assert await mq.topics.offsets("jobs", "earliest") == {0: 2}
    assert await mq.topics.offsets("ended", "latest") == {0: 0}


async def test_only_matching_messages_count_towards_a_queues_limit(mq):
    await mq.topics.create("jobs", queues=True, queue_messages_max=2, queue_dead_letters=True)
    await mq.groups.set_filter("mail", "jobs", PAID)
    await publish(mq, ["paid", "new", "new", "new", "paid"], "jobs")
    await asyncio.sleep(3)
    assert await consume(mq, "jobs") == ["paid0", "paid4"]
    assert [letter async for letter in mq.dead_letters("jobs", group="mail").unresolved()] == []


@pytest.mark.virtual_cluster(nodes=3)
async def test_a_new_leader_continues_without_examining_again(mq, virtual_cluster):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["paid", "new"])
    assert await ready(mq) == 1
    await mq.groups.set_filter("mail", "orders", {"type": "new"})
    virtual_cluster.nodes.kill((await mq.topics.describe("orders")).partitions[0].leader)
    await publish(mq, ["old", "paid", "new"])
    assert await ready(mq) == 2
    assert await consume(mq) == ["paid0", "new2"]


async def test_a_backlog_is_examined_once_and_in_bounded_steps(mq, monkeypatch):
    monkeypatch.setattr(examiner, "EXAMINED_MAX", 700)
    steps: list[int] = []
    mark = Matcher.mark
    monkeypatch.setattr(Matcher, "mark", lambda *arguments: (steps.append(len(arguments[2])), mark(*arguments)))
    for number in range(3_000):
        mq.publish_nowait("orders", b"", key=b"k", headers={"type": b"new" if number % 100 else b"paid"})
    await mq.flush()
    labels = {FILTER_LABEL + group: '{"type": "paid"}' for group in ("mail", "sms")}
    await ask_for(mq._shell, AlterTopic("orders", 0, labels), TopicReply)
    assert [await ready(mq), await ready(mq, group="sms")] == [30, 30]
    assert sum(steps) == 3_000
    assert max(steps) == examiner.STEP_RECORDS


async def test_deleting_the_group_removes_its_filters(mq):
    await mq.topics.create("log")
    for topic in ("orders", "log"):
        await mq.groups.set_filter("mail", topic, PAID)
    await publish(mq, ["new", "paid"])
    async with mq.receiver("orders", group="mail") as receiver:
        await anext(aiter(receiver))
        with pytest.raises(corgi.CorgiError, match="group-not-empty"):
            await mq.groups.delete("mail")
    assert len(await mq.groups.filters("mail")) == 2
    await mq.groups.delete("mail")
    await asyncio.sleep(2)
    assert await mq.groups.filters("mail") == {}
    assert await mq.groups.list() == []
    assert await consume(mq) == ["new0", "paid1"]


async def test_a_new_topic_with_the_same_name_has_no_filter(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["new"])
    await mq.topics.delete("orders")
    await mq.topics.create("orders", queues=True)
    await publish(mq, ["new"])
    assert await consume(mq) == ["new0"]


async def test_a_group_that_reads_partitions_keeps_no_backlog_of_jobs(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["new", "paid"])
    async with mq.subscribe("orders", group="mail", start="earliest") as messages:
        message = await anext(aiter(messages))
        message.ack()
    await asyncio.sleep(2)
    assert message.value == b"paid1"
    assert (await mq.groups.describe("mail")).lag == 0


async def test_nodes_refuse_malformed_filters_and_too_many(mq):
    with pytest.raises(corgi.CorgiError, match="must be a JSON object"):
        await ask_for(mq._shell, SetFilter("mail", "orders", "{"), SetFilterReply)
    with pytest.raises(corgi.CorgiError, match="must map header names"):
        await ask_for(mq._shell, AlterTopic("orders", 0, {FILTER_LABEL + "mail": "[]"}), TopicReply)
    for number in range(FILTERS_MAX):
        await mq.groups.set_filter(f"group{number}", "orders", PAID)
    await mq.groups.set_filter("group0", "orders", {"type": "new"})
    with pytest.raises(corgi.CorgiError, match=f"at most {FILTERS_MAX} consumer groups"):
        await mq.groups.set_filter("mail", "orders", PAID)
    assert await mq.groups.get_filter("mail", "orders") is None


async def test_a_purge_gives_no_notice_for_what_the_filter_has_yet_to_leave_out(mq, monkeypatch):
    monkeypatch.setattr(examiner, "EXAMINED_MAX", 1)
    await mq.topics.create("ended")
    await mq.topics.create("jobs", queues=True, cleanup="settled", cleanup_groups=["mail"], ended_topic="ended")
    await publish(mq, ["new"] * 40 + ["paid"], "jobs")
    await mq.groups.set_filter("mail", "jobs", PAID)
    assert await mq.queues.purge_all("jobs", group="mail") == 1
    assert await mq.topics.offsets("ended", "latest") == {0: 1}


@pytest.mark.parametrize("obstacle", ["paused restore", "committed offsets"])
async def test_a_purge_has_the_filter_applied_where_nothing_else_would(mq, virtual_cluster, obstacle):
    await mq.topics.create("ended")
    await mq.topics.create("jobs", queues=True, cleanup="settled", cleanup_groups=["mail"], ended_topic="ended")
    await publish(mq, ["new", "paid"], "jobs")
    if obstacle == "paused restore":
        for group in virtual_cluster.nodes.process_of(1).node.groups:
            group.machine.backups = group.machine.backups._replace(paused=True)
    else:
        async with mq.subscribe("jobs", group="mail", start="earliest") as messages:
            (await anext(aiter(messages))).ack()
    await mq.groups.set_filter("mail", "jobs", PAID)
    await asyncio.sleep(2)
    assert await mq.queues.purge_all("jobs", group="mail") == 1
    assert await mq.topics.offsets("ended", "latest") == {0: 1}


async def test_an_empty_receive_starts_the_group(mq):
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["new"])
    assert await ready(mq) == 0
    assert await mq.leases.receive("orders", group="mail", wait=0) == []
    await publish(mq, ["paid"])
    assert await consume(mq, start="latest") == ["paid0"]


async def test_a_group_with_committed_offsets_can_still_take_leases(mq):
    async with mq.subscribe("orders", group="mail", start="earliest") as messages:
        await publish(mq, ["new"])
        (await anext(aiter(messages))).ack()
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["new", "paid"])
    await mq.groups.create("mail", "orders")
    leased = await mq.leases.receive("orders", group="mail", wait="5s")
    assert [one.message.value for one in leased] == [b"paid1"]


@pytest.mark.virtual_cluster(chunking_bytes=8_192)
async def test_a_backlog_in_chunks_is_examined_after_a_restart(mq, virtual_cluster):
    await publish(mq, ["new", "new", "paid"] * 100)
    await asyncio.sleep(10)
    [log] = [
        log
        for group in virtual_cluster.nodes.process_of(1).node.groups
        for log in group.machine.partitions.values()
        if log.settings.queues
    ]
    assert log.entry(0).chunk
    virtual_cluster.nodes.kill(1)
    virtual_cluster.nodes.start(1)
    await mq.groups.set_filter("mail", "orders", PAID)
    assert await consume(mq) == [f"paid{number}" for number in range(2, 300, 3)]


@pytest.mark.parametrize("subscribes", [True, False])
async def test_reset_before_the_first_consumer_applies_to_either_sort(mq, subscribes) -> None:
    await mq.groups.set_filter("mail", "orders", PAID)
    await publish(mq, ["paid", "placed", "paid", "paid"])
    await asyncio.sleep(ROUND_S)
    if not subscribes:
        await mq.groups.create("mail", "orders")
    await mq.groups.reset("mail", "orders", 1)
    if subscribes:
        async with asyncio.timeout(10), mq.subscribe("orders", group="mail") as messages:
            assert (await anext(messages)).value == b"paid2"
    else:
        assert await consume(mq) == ["paid2", "paid3"]


@pytest.mark.parametrize("outcome", ["acknowledged", "retried"])
async def test_a_reset_that_overtakes_an_examination_delivers_only_matches(mq, monkeypatch, outcome):
    await mq.publish("orders", b"paid", key=b"a", headers={"type": b"paid"})
    await mq.publish("orders", b"new", key=b"b", headers={"type": b"new"})
    async with mq.queue("orders", "b", group="mail") as reader:
        message = await anext(aiter(reader))
        message.ack() if outcome == "acknowledged" else message.retry(after="1h")
    held = []
    with monkeypatch.context() as patch:
        write = examiner.Examiner._write
        patch.setattr(examiner.Examiner, "_write", lambda *arguments: held.append(arguments))
        await mq.groups.set_filter("mail", "orders", PAID)
        await asyncio.sleep(ROUND_S)
        overtaken = held[-1]
        await mq.groups.reset("mail", "orders", "earliest")
        write(*overtaken)
    assert await consume(mq) == ["paid"]


async def test_filter_is_applied_at_once_after_a_dispatcher_was_rebuilt(mq, virtual_cluster):
    await mq.groups.set_filter("mail", "orders", PAID)
    for _ in range(2):  # a periodic check can follow only one of them
        virtual_cluster.nodes.process_of(1).node.services.led_partitions.discard()
        await publish(mq, ["paid"])
        [lease] = await mq.leases.receive("orders", group="mail", wait=ROUND_S)
        assert await mq.leases.settle("orders", [corgi.Verdict(lease.receipt, "ack")]) == [None]
