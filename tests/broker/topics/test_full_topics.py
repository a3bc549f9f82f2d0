"""A topic at its ``max_bytes`` refuses new messages, and nothing else."""

import asyncio

import pytest

import corgi
from corgi import CorgiError
from corgi.base import levels
from corgi.base.records import encode_batch, restamped
from corgi.broker.access.appends import _with_refusals
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.topic_sizes import QUERY_IDLE_S
from corgi.client.transport.requests import ask, route_of
from corgi.contrib.jobs.lifecycle import retry_headers
from corgi.core.state.metadata.settings import check_level
from corgi.server.job_samples import job_samples
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.delay_messages import PublishLater
from corgi.wire.messages import InitProducer, Produce, ProduceReply
from corgi.wire.spool_messages import Spool
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

LIMIT = 10_000
TENTH = bytes(LIMIT // 10)
TIMEOUT_S = 2


async def connect(cluster, **options):
    return await corgi.connect(cluster.servers, publish_timeout=TIMEOUT_S, request_timeout=TIMEOUT_S, **options)


async def limited(cluster, partitions=1, **settings):
    mq = await connect(cluster)
    await mq.topics.create("full", partitions=partitions, max_bytes=LIMIT, **settings)
    return mq


async def fill(mq, count=10, **options):
    for _ in range(count):
        await mq.publish("full", TENTH, **options)
    await asyncio.sleep(0.5)


async def refused(publishing):
    with pytest.raises(CorgiError, match="the topic 'full' is full") as caught:
        await publishing
    assert (caught.value.code, caught.value.retryable) == ("topic-full", True)
    return caught.value


async def values(mq, topic="full"):
    return [message.value async for message in mq.replay(topic) if message.value != TENTH]


async def atomically(mq, *topics, **options):
    async with mq.atomic(timeout=TIMEOUT_S) as transaction:
        for topic in topics:
            transaction.publish(topic, b"atomic", **options)


async def create_apart(mq, name, **settings):
    """Create a topic in another Paxos group than the full one."""
    for number in range(100):
        await mq.topics.create(f"{name}{number}", partitions=1, **settings)
        if (await route_of(mq._shell, f"{name}{number}")).groups[0] != (await route_of(mq._shell, "full")).groups[0]:
            return f"{name}{number}"
    raise AssertionError("all topics share a Paxos group")


async def acknowledge(mq, count, group="workers"):
    while count:
        leased = await mq.leases.receive("full", group=group, limit=count, wait=PATIENCE_S)
        await mq.leases.settle("full", [corgi.Verdict(one.receipt, "ack") for one in leased])
        count -= len(leased)


async def findings(mq):
    report = await mq.health()
    assert report["healthy"]
    return [one["code"] for one in report["findings"] if one["code"].startswith("topic-")]


def test_limit_needs_feature_level_7():
    with pytest.raises(CorgiError, match="feature level 7"):
        check_level({"max_bytes": "1"}, levels.Level(6))


async def test_every_publish_is_refused_and_stores_nothing(virtual_cluster):
    mq = await limited(virtual_cluster)
    apart = await create_apart(mq, "apart")
    await fill(mq)
    assert "it was not stored" in (await refused(mq.publish("full", b"plain"))).message
    await refused(mq.publish("full", b"leader", acks="leader"))
    await refused(mq.publish("full", b"once", dedup_id="once"))
    await refused(mq.publish("full", b"delayed", delay="1s"))
    await refused(mq.publish("full", b"named", delay="1s", timer_id="named"))
    await refused(mq.prepare("full", b"prepared", producer="shop"))
    await refused(atomically(mq, "full"))
    await refused(atomically(mq, apart, "full"))
    await mq.topics.alter("full", max_bytes=None)
    await asyncio.sleep(2)
    await mq.publish("full", b"next")
    await atomically(mq, apart, "full")
    assert (await values(mq), await values(mq, apart)) == ([b"next", b"atomic"], [b"atomic"])
    assert not await mq.transactions()


async def test_what_was_accepted_is_stored_in_a_full_topic(virtual_cluster):
    mq = await limited(virtual_cluster)
    await mq.publish("full", b"delayed", delay="10s")
    await mq.schedules.put("tick", "full", b"scheduled", cron="* * * * *")
    prepared = await mq.prepare("full", b"prepared", producer="shop")
    await mq.publish("full", b"once", dedup_id="once")
    await fill(mq)
    await prepared.commit()
    assert (await mq.publish("full", b"again", dedup_id="once")).duplicate
    await asyncio.sleep(61)
    assert set(await values(mq)) == {b"delayed", b"scheduled", b"prepared", b"once"}


async def test_resent_requests_are_recognised(virtual_cluster):
    mq = await limited(virtual_cluster, availability="available")
    topic = (await route_of(mq._shell, "full")).topic
    producer, _ = await ask(mq._shell, InitProducer())
    plain = encode_batch([(None, b"resent", (), 0)])
    first, second = (restamped(plain, producer.producer_id, 0, sequence) for sequence in (0, 1))
    entries = ((topic, 0, len(plain)),)

    async def errors(batch, token):
        produced, _ = await ask(mq._shell, Produce(2, 1_000, entries), payload=[batch])
        spooled, _ = await ask(mq._shell, Spool(entries), payload=[batch])
        found = [bool(produced.results[0][0]), bool(spooled.results[0][0])]
        later = PublishLater(id=token, topic=topic, partition=0, length=len(plain), delay_ms=3_600_000)
        for request in (later, PublishOnce(token, topic, 0, len(plain), b"", 0)):
            found += await asyncio.gather(ask(mq._shell, request, payload=[plain]), return_exceptions=True)
        return [one is True or isinstance(one, CorgiError) for one in found]

    assert await errors(first, b"a" * 12) == [False] * 4
    await fill(mq)
    assert await errors(first, b"a" * 12) == [False] * 4
    assert await errors(second, b"b" * 12) == [True] * 4


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("availability", ["consistent", "available"])
async def test_waiting_messages_keep_their_order_across_a_failover(virtual_cluster, availability):
    mq = await limited(virtual_cluster, availability=availability)
    await fill(mq)
    patient = await corgi.connect(virtual_cluster.servers, publish_timeout=60)
    sent = [b"%d" % number for number in range(20)]
    receipts = []
    for value in sent:
        receipts.append(patient.publish_nowait("full", value))
        await asyncio.sleep(0.05)
    virtual_cluster.nodes.kill((await mq.topics.describe("full")).partitions[0].leader)
    await asyncio.sleep(5)
    assert await values(mq) == []
    await mq.topics.alter("full", max_bytes=2 * LIMIT)
    await asyncio.gather(*receipts)
    await asyncio.sleep(2)
    assert await values(mq) == sent


@pytest.mark.virtual_cluster(nodes=3)
async def test_spool_is_drained_into_a_full_topic(virtual_cluster):
    mq = await limited(virtual_cluster, availability="available")
    await fill(mq, 9)
    for node in (2, 3):
        virtual_cluster.nodes.kill(node)
    patient = await corgi.connect(virtual_cluster.servers)
    await asyncio.sleep(3)
    for number in range(3):
        await mq.publish("full", b"%d" % number * LIMIT, timeout=20)
    for node in (2, 3):
        virtual_cluster.nodes.start(node)
    await asyncio.sleep(10)
    assert [value[:1] for value in await values(patient)] == [b"0", b"1", b"2"]
    await refused(mq.publish("full", b"late"))


async def test_runaway_publisher_does_not_hold_up_other_topics(virtual_cluster):
    async def run_away():
        while True:
            await mq.ready()
            receipts.append(mq.publish_nowait("full", TENTH))

    await limited(virtual_cluster)
    mq = await corgi.connect(virtual_cluster.servers, buffer_bytes=2**20)
    await mq.topics.create("other", partitions=1, colocate_with="full")
    receipts = []
    runaway = asyncio.create_task(run_away())
    await asyncio.sleep(0.5)
    began = virtual_cluster.now
    await mq.publish("other", b"one")
    await mq.publish_nowait("other", b"two")
    assert not (await mq.publish_many("other", [TENTH, (b"key", TENTH)] * 1_000)).errors
    assert virtual_cluster.now - began < 2
    runaway.cancel()
    await mq.topics.alter("full", max_bytes=None)
    assert [(await receipt).offset for receipt in receipts] == list(range(len(receipts)))


@pytest.mark.parametrize("settings", [{}, {"cleanup": "settled", "cleanup_groups": ["workers"]}])
async def test_acknowledged_jobs_do_not_count_although_an_earlier_one_is_stuck(virtual_cluster, settings):
    mq = await limited(virtual_cluster, queues=True, keyless=True, **settings)
    await mq.publish("full", b"stuck")
    await mq.leases.receive("full", group="workers", lease="1h", wait=PATIENCE_S)
    for _ in range(3):
        await mq.publish_many("full", [(None, TENTH)] * 10)  # one by one, the stuck job could displace the last
        await asyncio.sleep(0.5)
        await refused(mq.publish("full", b"late"))
        await acknowledge(mq, 10)


async def test_job_counts_until_every_consumer_group_has_settled_it(virtual_cluster):
    mq = await limited(virtual_cluster, queues=True, keyless=True)
    await fill(mq)
    await acknowledge(mq, 1, "audit")
    await acknowledge(mq, 10)
    await fill(mq, 1)
    await refused(mq.publish("full", b"late"))
    await mq.queues.purge_all("full", group="audit")
    await mq.publish("full", b"accepted")


async def test_large_batch_counts_by_its_unsettled_share(virtual_cluster):
    mq = await limited(virtual_cluster, queues=True, keyless=True)
    await mq.publish_many("full", [TENTH] * 20)
    await acknowledge(mq, 9)
    await refused(mq.publish("full", b"late"))
    await acknowledge(mq, 2)
    await mq.publish("full", b"accepted")


async def test_full_queue_gets_dead_letters_and_retries(virtual_cluster):
    mq = await limited(virtual_cluster, queues=True, keyless=True)
    await mq.topics.create("full.dead.workers", partitions=1, max_bytes=1)
    await fill(mq)
    attempts = []

    async def fail(message):
        attempts.append(message.attempt)
        raise ValueError

    worker = asyncio.create_task(mq.run(fail, "full", group="workers", attempts=2))
    await asyncio.sleep(30)
    worker.cancel()
    assert sorted(attempts) == [1] * 10 + [2] * 10
    assert (await mq.topics.describe("full.dead.workers")).partitions[0].end == 10
    await mq.publish("full", b"accepted")


async def test_full_queue_accepts_the_retries_of_task_frameworks(virtual_cluster):
    mq = await limited(virtual_cluster, queues=True, keyless=True)
    await fill(mq)
    await mq.publish("full", b"now", headers=retry_headers("full/0@0"))
    await mq.publish("full", b"later", headers=retry_headers("full/0@1"), delay="1s")
    await refused(mq.publish("full", b"new", headers={"other": b""}))
    assert await values(mq) == [b"now", b"later"]


async def test_retry_behind_a_refused_batch_is_not_written(virtual_cluster):
    mq = await limited(virtual_cluster, queues=True, keyless=True)
    await fill(mq)
    group = virtual_cluster.nodes.process_of(1).node.groups[(await route_of(mq._shell, "full")).groups[0]]
    first = group.machine.applied + 1
    late = mq.publish_nowait("full", b"late")
    await asyncio.sleep(1)
    retry = mq.publish_nowait("full", bytes(LIMIT), headers=retry_headers("full/0@0"))
    await refused(late)
    await retry
    assert sum(map(group.slots.length, range(first, group.machine.applied + 1))) < 2 * LIMIT


@pytest.mark.parametrize("queues", [False, True])
@pytest.mark.parametrize("colocated", [False, True])
async def test_results_wait_for_space_and_are_stored_once(virtual_cluster, queues, colocated):
    mq = await limited(virtual_cluster)
    source = "source"
    if colocated:
        await mq.topics.create(source, partitions=1, queues=queues, colocate_with="full")
    else:
        source = await create_apart(mq, source, queues=queues)
    await fill(mq)
    await mq.publish(source, b"input", key="key")

    async def forward(message):
        return corgi.Message(topic="full", value=message.value)

    worker = asyncio.create_task(mq.run(forward, source, group="workers", start="earliest", semantics="exactly_once"))
    await asyncio.sleep(30)
    assert not worker.done()
    assert await values(mq) == []
    await mq.topics.alter("full", max_bytes=None)
    await asyncio.sleep(30)
    worker.cancel()
    assert await values(mq) == [b"input"]


async def test_full_queue_accepts_the_results_of_its_own_jobs(virtual_cluster):
    mq = await limited(virtual_cluster, queues=True)
    await mq.publish("full", bytes(LIMIT), key="key")

    async def continue_once(message):
        return corgi.Message(topic="full", value=b"follow-up", key=b"key") if len(message.value) == LIMIT else None

    worker = asyncio.create_task(mq.run(continue_once, "full", group="workers", semantics="exactly_once"))
    await asyncio.sleep(5)
    worker.cancel()
    assert (await values(mq))[1:] == [b"follow-up"]


def large_results(topic):
    """Return results that need several batches in one partition."""
    return [corgi.Message(topic=topic, value=bytes(400_000), key=b"key")] * 6


@pytest.mark.parametrize("queues", [False, True])
async def test_full_topic_accepts_large_results_of_its_own_messages(virtual_cluster, queues):
    mq = await limited(virtual_cluster, queues=queues)
    other = await create_apart(mq, "other")
    await mq.publish("full", bytes(LIMIT), key="key")

    async def split(message):
        return [*large_results("full"), corgi.Message(topic=other, value=b"")] if len(message.value) == LIMIT else None

    worker = asyncio.create_task(mq.run(split, "full", group="workers", start="earliest", semantics="exactly_once"))
    await asyncio.sleep(5)
    worker.cancel()
    assert len(await values(mq)) == 7


@pytest.mark.parametrize("is_full", [False, True])
async def test_large_results_for_another_topic_are_admitted_or_refused_whole(virtual_cluster, is_full):
    mq = await limited(virtual_cluster, queues=True)
    source = await create_apart(mq, "source", queues=True)
    await fill(mq, 10 * is_full, key="key")
    await mq.publish(source, b"input", key="key")

    async def split(_):
        return large_results("full")

    worker = asyncio.create_task(mq.run(split, source, group="workers", semantics="exactly_once"))
    await asyncio.sleep(5)
    worker.cancel()
    assert len(await values(mq)) == (0 if is_full else 6)


@pytest.mark.parametrize("partition", [0, 1])
@pytest.mark.parametrize("is_full", [False, True])
async def test_tombstone_does_not_admit_its_transaction(virtual_cluster, is_full, partition):
    mq = await limited(virtual_cluster, partitions=2, cleanup="compact")
    source = await create_apart(mq, "source", queues=True)
    await mq.publish("full", bytes(LIMIT * is_full), key="key", partition=1)
    await asyncio.sleep(0.5)
    await mq.publish(source, b"input", key="key")

    async def split(_, results):
        for _ in range(3):  # the first batch has only tombstones
            results.publish("full", None, key=b"old", headers={"padding": bytes(400_000)}, partition=partition)
        for number in range(6):
            results.publish("full", bytes(400_000), key=b"%d" % number, partition=1)

    worker = asyncio.create_task(mq.run(split, source, group="workers", semantics="exactly_once"))
    await asyncio.sleep(5)
    worker.cancel()
    assert (await values(mq)).count(bytes(400_000)) == (0 if is_full else 6)


async def test_full_topic_accepts_a_large_transaction_of_tombstones(virtual_cluster):
    mq = await limited(virtual_cluster, cleanup="compact")
    source = await create_apart(mq, "source", queues=True)
    await mq.publish("full", bytes(LIMIT), key="key")
    await asyncio.sleep(0.5)
    await mq.publish(source, b"input", key="key")

    async def delete(_, results):
        for number in range(6):
            results.publish("full", None, key=b"%d" % number, headers={"padding": bytes(400_000)})

    worker = asyncio.create_task(mq.run(delete, source, group="workers", semantics="exactly_once"))
    await asyncio.sleep(1)
    worker.cancel()
    assert (await values(mq)).count(None) == 6


@pytest.mark.parametrize(("bytes_max", "stored"), [(3_000_000, 6), (2_000_000, 0)])
async def test_results_up_to_a_size_pass_a_node_near_its_memory_limit(virtual_cluster, monkeypatch, bytes_max, stored):
    monkeypatch.setattr("corgi.client.publish.transactions.COMMAND_BYTES_MAX", bytes_max)
    mq = await limited(virtual_cluster)
    source = await create_apart(mq, "source", queues=True)
    await mq.publish(source, b"input", key="key")

    def refuse(*_):
        raise CorgiError("overloaded", "near its memory limit")

    async def split(_):
        return large_results("full")

    monkeypatch.setattr(PartitionRouter, "to_publish", refuse)
    for node in virtual_cluster.nodes.members:
        memory = virtual_cluster.nodes.process_of(node).node.services.router.memory
        monkeypatch.setattr(memory, "full_nodes", {0})
    worker = asyncio.create_task(mq.run(split, source, group="workers", semantics="exactly_once"))
    await asyncio.sleep(0.5)
    worker.cancel()
    assert len(await values(mq)) == stored


async def test_batch_is_not_refused_for_the_size_of_its_own_jobs(virtual_cluster):
    mq = await limited(virtual_cluster, partitions=2, kind="jobs", results="1d")
    batch = await mq.submit_batch("full", [bytes(400_000)] * 6)
    assert len(batch.jobs) == 6
    await asyncio.sleep(0.5)
    await refused(mq.submit_batch("full", [b"job"] * 6))
    assert len(await values(mq)) == 6


async def test_batch_outside_a_transaction_cannot_claim_to_be_admitted(virtual_cluster):
    mq = await limited(virtual_cluster)
    await fill(mq)
    route = await route_of(mq._shell, "full")
    batch = encode_batch([(None, b"late", [], 0)])
    request = Produce(2, 1_000, ((route.topic, 0, len(batch)),), admitted=True)
    reply, _ = await ask(mq._shell, request, group=route.groups[0], payload=[batch], judge=lambda _: None)
    assert reply.full == (0,)


@pytest.mark.parametrize("start", [5, 19])
async def test_trimmed_part_of_a_batch_does_not_count(virtual_cluster, start):
    mq = await limited(virtual_cluster)
    await mq.publish_many("full", [TENTH] * 20)
    await mq.topics.trim("full", before={0: start})
    await asyncio.sleep(0.5)
    assert await findings(mq) == (["topic-full"] if start == 5 else [])


async def test_full_compacted_topic_shrinks_by_tombstones(virtual_cluster):
    mq = await limited(virtual_cluster, cleanup="compact")
    for key in range(10):
        await mq.publish("full", TENTH, key=str(key))
    await refused(mq.publish("full", b"late", key="new"))
    for key in range(3):
        await mq.publish("full", None, key=str(key))
    await asyncio.sleep(5)
    await mq.publish("full", b"accepted", key="new")


async def test_tombstones_in_the_last_batch_make_space(virtual_cluster):
    mq = await limited(virtual_cluster, cleanup="compact")
    for key in range(10):
        await mq.publish("full", TENTH, key=str(key))
    await asyncio.sleep(5)
    await mq.publish_many("full", [(b"%d" % key, None) for key in range(10)])
    await asyncio.sleep(5)
    await mq.publish("full", b"accepted", key="new")
    assert [message.value async for message in mq.replay("full")] == [None] * 10 + [b"accepted"]


async def test_compaction_rests_while_a_topic_stays_full(virtual_cluster):
    async def passes():
        await asyncio.sleep(10)
        return (await mq.status())[0].counters["compaction_passes"]

    mq = await limited(virtual_cluster, cleanup="compact")
    for key in range(10):
        await mq.publish("full", TENTH, key=str(key))
    assert await passes() == await passes()


async def test_full_topic_keeps_its_compaction_lag(virtual_cluster):
    mq = await limited(virtual_cluster, cleanup="compact", min_compaction_lag_ms=20_000)
    await mq.publish("full", bytes(LIMIT), key="key")
    await asyncio.sleep(25)
    await mq.publish("full", None, key="key")
    await asyncio.sleep(5)
    await refused(mq.publish("full", b"late", key="new"))
    await asyncio.sleep(20)
    await mq.publish("full", b"accepted", key="new")


@pytest.mark.virtual_cluster(nodes=4, founders=3)
async def test_limit_covers_all_partitions_also_on_a_node_that_hosts_none(virtual_cluster):
    def is_refused_by_node_4():
        node = virtual_cluster.nodes.process_of(4).node
        assert not any(group.is_serving for group in node.groups)
        return node.services.topic_sizes.is_full(topic)

    mq = await limited(virtual_cluster, partitions=4, queues=True, keyless=True)
    topic = (await route_of(mq._shell, "full")).topic
    for partition in (0, 1):
        await fill(mq, 5, partition=partition)
    await asyncio.gather(*[refused(mq.publish("full", b"late", partition=number)) for number in range(4)])
    await asyncio.sleep(QUERY_IDLE_S)
    assert is_refused_by_node_4()
    await acknowledge(mq, 10)
    await asyncio.gather(*[mq.publish("full", b"accepted", partition=number) for number in range(4)])
    await asyncio.sleep(QUERY_IDLE_S + 1)
    assert not is_refused_by_node_4()


async def test_status_warns_before_the_limit_and_after_a_restart(virtual_cluster):
    mq = await limited(virtual_cluster)
    await fill(mq, 7)
    assert await findings(mq) == []
    await fill(mq, 1)
    assert await findings(mq) == ["topic-nearly-full"]
    await fill(mq, 2)
    virtual_cluster.nodes.stop(1)
    await asyncio.sleep(10)
    virtual_cluster.nodes.start(1)
    await asyncio.sleep(10)
    assert await findings(mq) == ["topic-full"]
    metrics = {one.name: one.value for one in job_samples(virtual_cluster.nodes.process_of(1).node) if one}
    assert metrics["topic_used_bytes"] >= metrics["topic_max_bytes"] == LIMIT
    await mq.topics.delete("full")
    assert await findings(mq) == []


@pytest.mark.parametrize("queues", [False, True])
async def test_pending_timers_fill_a_topic_and_still_fire(virtual_cluster, queues):
    mq = await limited(virtual_cluster, queues=queues)
    await fill(mq, 9, delay="1m", key="key")
    await refused(mq.publish("full", b"late", delay="1m", key="key"))
    await refused(mq.publish("full", b"late", key="key"))
    assert await findings(mq) == ["topic-full"]
    await asyncio.sleep(60)
    assert (await mq.topics.describe("full")).partitions[0].end == 9
    await (acknowledge(mq, 9) if queues else mq.topics.trim("full", before={0: 9}))
    await mq.publish("full", b"accepted", key="key")


async def test_timers_count_from_before_the_limit_and_a_restart_until_they_are_cancelled(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("full", partitions=1)
    await mq.topics.create("other", partitions=1, colocate_with="full")
    await mq.publish("other", bytes(10 * LIMIT), delay="1h")
    await mq.publish("full", b"small", delay="1h")
    large = await mq.publish("full", bytes(LIMIT), delay="1h")
    await mq.topics.alter("full", max_bytes=LIMIT)
    assert await findings(mq) == ["topic-full"]
    virtual_cluster.nodes.stop(1)
    await asyncio.sleep(10)
    virtual_cluster.nodes.start(1)
    await asyncio.sleep(10)
    assert await findings(mq) == ["topic-full"]
    await large.cancel()
    await asyncio.sleep(0.5)
    assert await findings(mq) == []


async def test_retention_that_could_never_free_a_full_topic_is_refused(virtual_cluster):
    mq = await limited(virtual_cluster, partitions=2, retention_bytes=LIMIT // 4)
    for change in ({"retention_bytes": LIMIT // 2}, {"max_bytes": LIMIT // 2}, {"partitions": 4}):
        with pytest.raises(CorgiError, match="would become full before") as caught:
            await mq.topics.alter("full", **change)
        assert caught.value.code == "invalid-argument"
    sizes = {"partitions": 2, "max_bytes": LIMIT, "retention_bytes": LIMIT}
    with pytest.raises(CorgiError, match="would become full before"):
        await mq.topics.create("plain", **sizes)
    await mq.topics.create("queue", queues=True, **sizes)
    await mq.topics.create("compacted", cleanup="compact", **sizes)


async def test_retry_does_not_admit_the_new_jobs_in_its_batch(virtual_cluster):
    mq = await limited(virtual_cluster, queues=True, keyless=True)
    await fill(mq)
    mixed = [mq.publish_nowait("full", b"retry", headers=retry_headers("full/0@0")), mq.publish_nowait("full", b"new")]
    for receipt in mixed:
        await refused(receipt)


@pytest.mark.parametrize("availability", ["consistent", "available"])
async def test_each_topic_of_a_request_gets_its_own_error(virtual_cluster, availability):
    mq = await limited(virtual_cluster, availability=availability)
    await mq.topics.create("other", partitions=1, colocate_with="full", max_bytes=1, availability=availability)
    await fill(mq)
    await mq.publish("other", b"first")
    await asyncio.sleep(0.5)
    receipts = {topic: mq.publish_nowait(topic, b"late") for topic in ("full", "other")}
    await asyncio.sleep(0.001)
    errors = mq._shell.core.producer.sender.full_topics
    for _ in range(20):
        await asyncio.sleep(0.005)
        assert all(f"the topic {topic!r}" in error.message for topic, error in errors().items())
    for topic, receipt in receipts.items():
        with pytest.raises(CorgiError, match=f"the topic {topic!r} is full"):
            await receipt


def test_denied_batch_does_not_shift_the_errors_of_the_others():
    request = Produce(2, 1_000, ((100, 0, 1), (101, 0, 1), (102, 0, 1)))
    passed_on = ProduceReply(((1, -1, -1),) * 2, "second", full=(0, 1), details=((1, "third"),))
    reply, _ = _with_refusals(request, {0: CorgiError("permission-denied", "first")}, passed_on, None)
    assert (reply.message, reply.full, dict(reply.details)) == ("second", (1, 2), {0: "first", 2: "third"})
