"""The job metrics, which must agree with ``mq.queues.stats``."""

import asyncio
from collections import Counter
from datetime import UTC, datetime
from typing import Any

import pytest
from tests.broker.queues.share_cluster import Member, ShareCluster

import corgi
from corgi.base.jobs.queue_controls import ControlChange
from corgi.broker.queues.job_counts import STATES
from corgi.broker.queues.shares.sessions import ACCEPT, REJECT
from corgi.client.admin.queue_controls import GroupQueues
from corgi.client.transport.requests import route_of
from corgi.server import job_samples as module
from corgi.server.job_samples import job_samples
from corgi.server.metric_catalog import METRICS
from waiting import eventually

pytestmark = pytest.mark.long

SQS: dict[str, Any] = {"queues": True, "keyless": True, "cleanup": "settled", "cleanup_groups": "sqs"}


def scrape(cluster: Any) -> Counter[tuple[str, ...]]:
    """Sum each series over all nodes."""
    totals: Counter[tuple[str, ...]] = Counter()
    for node in cluster.nodes.up():
        for sample in filter(None, job_samples(cluster.nodes.process_of(node).node)):
            assert tuple(dict(sample.labels)) == METRICS[sample.name].labels
            totals[sample.name, *dict(sample.labels).values()] += sample.value
    return totals


def states(cluster: Any, topic: str, group: str) -> tuple[int | None, ...]:
    totals = scrape(cluster)
    return tuple(totals.get(("jobs", group, topic, state)) for state in STATES)


async def check(cluster: Any, mq: corgi.Corgi, topic: str, group: str, *expected: int) -> None:
    """The metrics come first, because a request may start a dispatcher."""
    await eventually(lambda: states(cluster, topic, group) == expected, f"the metrics {expected}")
    stats = await mq.queues.stats(topic, group=group)
    assert tuple(getattr(stats, state) for state in STATES) == expected


async def lease(mq: corgi.Corgi, topic: str, group: str, count: int) -> list[corgi.Leased]:
    found: list[corgi.Leased] = []
    while len(found) < count:
        found += await mq.leases.receive(topic, group=group, limit=count - len(found), lease="1h", wait="1s")
    return found


async def reject(mq: corgi.Corgi, topic: str, group: str, count: int) -> None:
    verdicts = [corgi.Verdict(one.receipt, "reject") for one in await lease(mq, topic, group, count)]
    assert await mq.leases.settle(topic, verdicts) == [None] * count


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("group", ["workers", "a name / that is hashed"])
async def test_every_state_is_counted_without_workers_and_after_failovers(virtual_cluster, group) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", queues=True, partitions=6)
        await mq.publish_many("jobs", [(f"k{number}", b"job") for number in range(20)])
        await mq.publish("jobs", b"later", key="k", delay="1d")
        await reject(mq, "jobs", group, 4)
        leased = await lease(mq, "jobs", group, 5)
        await mq.leases.settle("jobs", [corgi.Verdict(one.receipt, "retry", "1h") for one in leased[:2]])
    async with corgi.connect(virtual_cluster.servers) as mq:
        await check(virtual_cluster, mq, "jobs", group, 11, 3, 2, 0, 1, 4)
        for node in (1, 2, 3):
            virtual_cluster.nodes.kill(node)
            await asyncio.sleep(5)
            await check(virtual_cluster, mq, "jobs", group, 11, 3, 2, 0, 1, 4)
            virtual_cluster.nodes.start(node)
            await asyncio.sleep(5)
        letters = mq.dead_letters("jobs", group=group)
        second = (await letters.page()).items[1]
        await letters.retry(lambda letter: letter.id == second.id)
        await check(virtual_cluster, mq, "jobs", group, 12, 3, 2, 0, 1, 3)
        await letters.drop()
        await check(virtual_cluster, mq, "jobs", group, 12, 3, 2, 0, 1, 0)


async def test_a_queue_is_reported_before_its_first_worker_and_scraping_creates_nothing(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", queues=True, partitions=4)
        await mq.topics.create("log")
        assert states(virtual_cluster, "jobs", "") == (0, 0, 0, 0, 0, 0)
        hour_ago = datetime.fromtimestamp(virtual_cluster.wall() - 3_600, UTC)
        for number in range(12):
            await mq.publish("jobs", b"job", key=f"k{number}", timestamp=hour_ago)
        assert states(virtual_cluster, "jobs", "") == (12, 0, 0, 0, 0, 0)
        assert 3_600 <= scrape(virtual_cluster)["jobs_oldest_seconds", "", "jobs"] < 3_700
        assert not await mq.groups.list()

        queues = GroupQueues(mq._shell, "workers", await route_of(mq._shell, "jobs"))
        await queues.change(ControlChange(True, b"k0"))  # which creates the group in one partition
        await check(virtual_cluster, mq, "jobs", "workers", 12, 0, 0, 0, 0, 0)
        assert {series[1:3] for series in scrape(virtual_cluster)} == {(), ("workers", "jobs")}
        assert ("jobs_paused", "workers", "jobs") not in scrape(virtual_cluster)
        await mq.queues.pause("jobs", group="workers")
        await mq.queues.purge_all("jobs", group="workers")
        totals = scrape(virtual_cluster)
        assert (totals["jobs_paused", "workers", "jobs"], totals["jobs_oldest_seconds", "workers", "jobs"]) == (1, 0)

        await mq.groups.create("second", "jobs")  # as the autoscaling guide recommends
        assert states(virtual_cluster, "jobs", "second") == (12, 0, 0, 0, 0, 0)


async def test_a_delayed_job_ages_from_its_due_time(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", queues=True)
        await mq.publish("jobs", b"later", key="k", delay="2m")
        await asyncio.sleep(130)
        assert 5 < scrape(virtual_cluster)["jobs_oldest_seconds", "", "jobs"] < 20


async def test_the_messages_of_a_running_worker_count_as_running(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", queues=True, partitions=1)
        await mq.publish_many("jobs", [(f"k{number}", b"job") for number in range(5)])
        async with mq.receiver("jobs", group="workers", prefetch=2) as receiver:
            await receiver.receive()
            await check(virtual_cluster, mq, "jobs", "workers", 3, 2, 0, 0, 0, 0)


@pytest.mark.virtual_cluster(nodes=3)
async def test_a_dead_letter_queue_counts_for_its_source_and_as_a_queue(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("failures", partitions=3, **SQS)
        await mq.topics.create("jobs", redrive_topic="failures", redrive_attempts=1, **SQS)
        await mq.publish_many("jobs", [b"job"] * 4)
        await check(virtual_cluster, mq, "jobs", "sqs", 4, 0, 0, 0, 0, 0)
        await reject(mq, "jobs", "sqs", 3)
        await check(virtual_cluster, mq, "jobs", "sqs", 1, 0, 0, 0, 0, 3)
        await check(virtual_cluster, mq, "failures", "sqs", 3, 0, 0, 0, 0, 0)
        assert [one[1:] for one in scrape(virtual_cluster) if one[0] == "jobs_redrive_topic"] == [("sqs", "failures")]

        await mq.topics.delete("failures")  # so the next letter goes to jobs.dead.sqs
        await reject(mq, "jobs", "sqs", 1)
        await check(virtual_cluster, mq, "jobs", "sqs", 0, 0, 0, 0, 0, 1)


async def test_a_plain_topic_reports_only_its_dead_letters(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("orders", partitions=1)
        await mq.publish_many("orders", [b"bad", b"unread"])
        stop = asyncio.Event()

        def handler(message: corgi.Delivered[bytes]) -> None:
            message.reject()
            stop.set()

        await mq.run(handler, "orders", group="a b", start="earliest", order="partition", stop=stop)
        assert states(virtual_cluster, "orders", "a b") == (None, None, None, None, None, 1)


async def test_queues_with_jobs_come_first_and_omissions_are_reported(virtual_cluster, monkeypatch) -> None:
    monkeypatch.setattr(module, "BUSY_MAX", 2)
    monkeypatch.setattr(module, "IDLE_MAX", 1)
    async with corgi.connect(virtual_cluster.servers) as mq:
        for topic in ("idle-1", "idle-2", "busy-1", "busy-2", "busy-3"):
            await mq.topics.create(topic, **SQS)
            if topic.startswith("busy"):
                await mq.publish(topic, b"job")
        totals = scrape(virtual_cluster)
        assert sorted(one[2][:4] for one in totals if one[-1] == "ready") == ["busy", "busy", "idle"]
        assert totals["jobs_unreported_queues",] == 1


@pytest.mark.virtual_cluster(nodes=3)
async def test_topics_and_leaders_may_change_between_steps(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        for number in range(6):
            await mq.topics.create(f"t{number}", partitions=3, **SQS)
            await mq.publish_many(f"t{number}", [b"job"] * 3)
        node = virtual_cluster.nodes.process_of(1).node
        steps = list(job_samples(node)).index(("jobs_unreported_queues", 0, (), False))
        scrapes = [job_samples(node) for _ in range(steps)]
        for done, one in enumerate(scrapes):
            assert [next(one) for _ in range(done)] == [None] * done
        for number in range(3):
            await mq.topics.delete(f"t{number}")
        await mq.topics.create("new", **SQS)
        virtual_cluster.cut_off(1)
        await asyncio.sleep(10)
        virtual_cluster.heal()
        await asyncio.sleep(10)
        assert all(0 <= sample.value <= 3 for one in scrapes for sample in one if sample and sample.name == "jobs")


def jobs_of(*nodes: Any) -> dict[str, float]:
    """Return the counts that are not zero, by state."""
    totals: Counter[str] = Counter()
    for sample in [one for node in nodes for one in job_samples(node) if one and one.name == "jobs"]:
        totals[dict(sample.labels)["state"]] += sample.value
    return dict(+totals)


def test_a_share_group_of_a_plain_topic_is_counted() -> None:
    world = ShareCluster()
    world.publish(b"before the group started")
    member = Member(world, "one")
    member.ask()
    world.publish(b"a", b"b", b"c")
    member.ask()
    member.ask({1: ACCEPT, 2: REJECT}, fetch=False)
    world.run(1.0)
    world.publish(b"d", b"e")
    assert jobs_of(*world.nodes.values()) == {"ready": 2, "running": 1, "dead": 1}


async def test_waiting_jobs_and_workers_are_counted(virtual_cluster: Any) -> None:
    def series() -> list[int]:
        totals = scrape(virtual_cluster)
        return [totals["jobs", "workers", "jobs", "waiting"], totals["jobs_workers", "workers", "jobs"]]

    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", queues=True, partitions=1)
        await mq.publish("jobs", b"job", key="a")
        async with mq.receiver("jobs", group="workers") as receiver:
            await (await receiver.receive())[0].postpone("1h")
            await asyncio.sleep(120)  # an idle worker still counts
            assert series() == [1, 1]
        await eventually(lambda: series() == [1, 0])


async def test_ages_omit_waiting_jobs(virtual_cluster: Any) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", queues=True, partitions=1)
        async with mq.receiver("jobs", group="workers") as receiver:
            await mq.publish("jobs", b"postponed", key="a")
            await (await receiver.receive())[0].postpone("1h")
            await asyncio.sleep(100)
            await mq.publish("jobs", b"failing", key="b")
            await (await receiver.receive())[0].retry("1h")
            await asyncio.sleep(20)
            totals = scrape(virtual_cluster)
    ages = [totals[name, "workers", "jobs"] for name in ("jobs_oldest_seconds", "jobs_failing_seconds")]
    assert ages == pytest.approx([20, 20], abs=5)
