"""Creating topics with results, and the rights on their companion topics."""

import asyncio
import threading

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import TopicAuthorizationFailedError

import corgi
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.client.admin.users import _change, _rule_edits
from corgi.client.transport.requests import ask_for
from corgi.testing.embedded import Broker
from corgi.wire.messages import CreateTopic, DeleteTopic, TopicReply
from results_support import GROUP, TOPIC, connected, error_of, failure_of, upper, working
from waiting import PATIENCE_S

PASSWORD = "the password of a caller"


async def names(mq):
    return [topic.name for topic in await mq.topics.list()]


async def test_companions_are_colocated(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=3, results="2h", cleanup="settled", cleanup_groups=["a,b"])
    jobs, batches, results = await mq.topics.list()
    assert [topic.name for topic in (jobs, batches, results)] == ["jobs", "jobs.batches", "jobs.results"]
    assert len({tuple(one.group for one in topic.partitions) for topic in (jobs, batches, results)}) == 1
    assert (jobs.config["results_group"], batches.config["results_group"]) == ("a,b", "a,b")
    assert results.config["retention_ms"] == "7200000"


@pytest.mark.parametrize("name", ["jobs.results", "jobs.batches"])
async def test_companions_keep_their_partitions(virtual_cluster, name):
    mq = await connected(virtual_cluster, partitions=2)
    refusal = await error_of(mq.topics.alter(name, partitions=3))
    assert "must keep its 2 partitions" in refusal.message


async def test_exist_ok_completes_an_interrupted_creation(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.topics.delete("jobs.results")
    await mq.topics.create(TOPIC, queues=True, keyless=True, results="1h", exist_ok=True)
    async with working(mq, upper):
        assert await mq.request(TOPIC, b"x") == b"X"


async def test_companions_of_an_earlier_topic_give_no_results(virtual_cluster):
    mq = await connected(virtual_cluster)
    await ask_for(mq._shell, DeleteTopic(TOPIC), TopicReply)  # as an earlier release does
    refusal = await error_of(mq.topics.create(TOPIC, partitions=2, queues=True, results="1h"))
    assert "left from an earlier topic" in refusal.message
    assert TOPIC not in await names(mq)
    await ask_for(mq._shell, CreateTopic(TOPIC, 2, {"queues": "true", "results_group": GROUP}), TopicReply)
    job = await mq.submit(TOPIC, b"x", key="key")
    assert (await error_of(job.status())).code == "invalid-argument"


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"results": "1h"}, "need a topic with queues"),
        ({"queues": True, "results": "soon"}, "results"),
        ({"queues": True, "results_group": "g"}, "needs results"),
        ({"queues": True, "results": "1h", "availability": "available"}, "availability=consistent"),
        ({"queues": True, "results": "1h", "cleanup": "settled", "cleanup_groups": "a,b"}, "several consumer groups"),
        (
            {"queues": True, "results": "1h", "cleanup": "settled", "cleanup_groups": "a", "results_group": "b"},
            "must be",
        ),
    ],
)
async def test_invalid_settings_create_nothing(virtual_cluster, settings, text):
    mq = await corgi.connect(virtual_cluster.servers)
    assert text in (await error_of(mq.topics.create(TOPIC, **settings))).message
    assert await names(mq) == []


async def test_unrelated_topics_are_neither_taken_nor_deleted(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("jobs.results")
    assert (await error_of(mq.topics.create(TOPIC, queues=True, results="1h"))).code == "topic-exists"
    await mq.topics.create(TOPIC, queues=True)
    await mq.topics.delete(TOPIC)
    assert await names(mq) == ["jobs.results"]


async def test_name_of_batches_is_reserved(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    assert "named like" in (await error_of(mq.topics.create("mail.batches", queues=True, results="1h"))).message


async def test_existing_topic_cannot_get_results(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create(TOPIC, queues=True)
    assert (
        "without results" in (await error_of(mq.topics.create(TOPIC, queues=True, results="1h", exist_ok=True))).message
    )
    assert "cannot be changed" in (await error_of(mq.topics.alter(TOPIC, results_group=GROUP))).message


@pytest.mark.long
async def test_roles_of_callers_and_workers():
    async def login(name, **roles):
        await admin.users.add(name, **roles)
        return corgi.connect(broker.servers, token=(await admin.tokens.create(name)).secret)

    def handle(message):
        message.progress(1)
        return message.value.upper()

    async with (
        Broker(groups=2, admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as admin,
        await login(
            "caller", publish=[TOPIC, "exports", "foreign"], consume=["foreign", "payouts"], groups=GROUP
        ) as caller,
        await login("worker", consume=TOPIC, groups=GROUP, publish=["exports", "payouts"]) as worker,
        await login("auditor", consume=TOPIC) as auditor,
    ):
        await caller.topics.create(TOPIC, queues=True, keyless=True, results="1h")
        await caller.topics.create("exports")
        await admin.topics.create("payouts")
        assert await (await caller.submit_batch(TOPIC, [])).cancel()
        for delay in (None, "1h"):
            cancelled = await caller.submit(TOPIC, b"x", delay=delay)
            assert await cancelled.cancel()
            assert (await failure_of(cancelled)).state == "cancelled"
        async with working(worker, handle):
            batch = await caller.submit_batch(TOPIC, [b"x"], then=corgi.Message(topic="exports", value=b"done"))
            [id_] = (await batch.result(PATIENCE_S)).jobs
            assert [await mq.job(id_).result() for mq in (caller, worker)] == [b"X", b"X"]

        await admin.topics.create("foreign.results", cleanup="compact")
        await caller.topics._create(  # without the SDK's check of the name
            CreateTopic("foreign", 1, {"queues": "true", "results_group": GROUP}), exist_ok=False
        )
        declared = {"corgi-batch-topic": "payouts"}
        forbidden = [
            caller.submit_batch(TOPIC, [], then=corgi.Message(topic="payouts")),
            caller.publish("jobs.batches", b"", headers=declared),
            caller.publish("jobs.batches", b"", headers=declared, dedup_id="id"),
            caller.publish("jobs.batches", b"", headers=declared, delay="1s"),
            caller.topics.create("exports", queues=True, ended_topic="jobs.batches"),
            caller.get(TOPIC, "key"),
            caller.get("jobs.results", "key"),
            caller.publish("jobs.results", b"forged", key="key"),
            caller.get("foreign.results", "key"),
            auditor.job(id_).status(),
            auditor.publish("jobs.results", b"forged", key="key"),
            worker.submit_batch(TOPIC, []),
            worker.job(id_).cancel(),
        ]
        assert [(await error_of(call)).code for call in forbidden] == ["permission-denied"] * len(forbidden)


@pytest.mark.long
@pytest.mark.parametrize(
    ("denied", "topic"),
    [(Operation.DELETE, name) for name in (TOPIC, "jobs.results", "jobs.batches")] + [(Operation.DESCRIBE, "mail")],
)
async def test_partial_rights_change_no_topic(denied, topic):
    async with (
        Broker(groups=1, admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as admin,
    ):
        await admin.topics.create(TOPIC, queues=True, results="1h")
        await admin.users.add("ann")
        rules = [Rule("ann", True, Operation.ALL, Kind.TOPIC, "*"), Rule("ann", False, denied, Kind.TOPIC, topic)]
        await _change(admin._shell, *_rule_edits("grant", rules))
        before = await names(admin)
        async with corgi.connect(broker.servers, token=(await admin.tokens.create("ann")).secret) as mq:
            if denied is Operation.DELETE:
                refusal = await error_of(mq.topics.delete(TOPIC))
            else:
                refusal = await error_of(mq.topics.create(topic, queues=True, results="1h"))
        assert refusal.code == "permission-denied"
        assert await names(admin) == before


@pytest.mark.long
async def test_kafka_client_needs_the_right_to_a_callback():
    login = {"sasl_mechanism": "SCRAM-SHA-256", "sasl_plain_username": "caller", "sasl_plain_password": PASSWORD}
    async with (
        Broker(groups=1, kafka=True, admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as admin,
    ):
        await admin.topics.create(TOPIC, queues=True, keyless=True, results="1h")
        await admin.users.add("caller", password=PASSWORD, publish=[TOPIC, "exports"])
        servers = broker.kafka_servers
        async with AIOKafkaProducer(bootstrap_servers=servers, security_protocol="SASL_PLAINTEXT", **login) as producer:
            await producer.send_and_wait("jobs.batches", b"", headers=[("corgi-batch-topic", b"exports")])
            with pytest.raises(TopicAuthorizationFailedError):
                await producer.send_and_wait("jobs.batches", b"", headers=[("corgi-batch-topic", b"payouts")])


@pytest.mark.long
async def test_synchronous_client():
    def double(message):
        message.progress("started")
        return message.value * 2

    def use(servers):
        with corgi.connect_sync(servers) as mq:
            mq.topics.create(TOPIC, queues=True, keyless=True, results="1h")
            typed = mq.topic(TOPIC, int).returning(int)
            job = typed.submit(21)
            stop = threading.Event()
            worker = threading.Thread(target=typed.run, args=(double,), kwargs={"group": GROUP, "stop": stop})
            worker.start()
            try:
                assert [status.state for status in job.follow(PATIENCE_S)][-1] == "succeeded"
                assert (job.result(), mq.job(job.id).result()) == (42, b"42")
                assert mq.request(TOPIC, b"4", timeout=PATIENCE_S) == b"8"
                assert mq.submit_batch(TOPIC, [b"1", b"not a number"]).result(PATIENCE_S).failed == {1: "dead"}
                first, again = [typed.submit_batch([1, 2], dedup_id="pair") for _ in range(2)]
                assert (again.duplicate, typed.batch(first.id).results(PATIENCE_S)) == (True, [2, 4])
            finally:
                stop.set()
                worker.join()

    async with Broker(groups=1) as broker:
        await asyncio.to_thread(use, broker.servers)
