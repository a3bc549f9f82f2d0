"""A promotion takes the job state over from a running mirror, whoever writes first."""

import asyncio
from itertools import count

import pytest
from mirror_fixture import two_clusters
from standby_support import job_state_of, same, take

from corgi import CorgiError
from corgi.base.mirroring.job_state import JobEntry
from corgi.mirror import jobs
from corgi.mirror.job_promotion import JobPromotion
from corgi.mirror.target import Target
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

RIVAL = 7  # the ID of another writer


@pytest.fixture
async def world():
    """The standby has three jobs, and lacks the settlement of the first."""
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", partitions=1, queues=True, keyless=True)
        await found.source.publish_many("jobs", [b"a", b"b", b"c"])
        async with found.mirror():
            await same(found)
        await take(found.source, 1)
        yield found


def interfere(monkeypatch, numbers):
    """Let a rival take the partition over just before the writes of job state that have these numbers."""
    write_jobs = Target.write_jobs
    writes = count(1)

    async def after_rival(target, group, entries):
        if next(writes) in numbers:
            await write_jobs(target, group, [JobEntry(one.topic, one.partition, one.round, RIVAL) for one in entries])
        return await write_jobs(target, group, entries)

    monkeypatch.setattr(Target, "write_jobs", after_rival)


@pytest.mark.parametrize("lost", [[1], [2], [1, 2, 3, 4, 5, 6], [2, 4, 6]], ids=str)
async def test_promotion_takes_over_again_after_a_mirror_has_written(world, monkeypatch, lost):
    interfere(monkeypatch, lost)
    assert (await world.promote()).problems == []
    assert sorted(job.value for job in await take(world.target, 2)) == [b"b", b"c"]


async def test_promotion_that_never_takes_over_is_refused_and_unfreezes(world, monkeypatch):
    interfere(monkeypatch, range(1_000))
    with pytest.raises(CorgiError, match="job state of jobs"):
        await world.promote()
    assert (await world.source.publish("jobs", b"d")).offset == 3


async def test_mirror_leaves_a_frozen_topic_to_a_slow_promotion(world, monkeypatch):
    copy, read_target = JobPromotion.copy, jobs.JobCopier._read_target

    async def slow_reading(copier, *arguments):
        await read_target(copier, *arguments)
        if copier._relist is None:  # not the mirror's
            await asyncio.sleep(0.5)

    async def slow_copy(*arguments):
        monkeypatch.setattr(jobs.JobCopier, "_read_target", slow_reading)
        return await copy(*arguments)

    for name in ("TAKEOVER_S", "RETRY_S", "REPORT_S"):
        monkeypatch.setattr(jobs, name, 0.02)
    monkeypatch.setattr(JobPromotion, "copy", slow_copy)
    async with world.mirror():
        await same(world)
        assert (await world.promote(catch_up_s=PATIENCE_S)).problems == []


async def test_mirror_continues_after_a_promotion_that_left_a_topic_frozen(world, monkeypatch):
    async def no_reply(*_):
        raise CorgiError("timeout")

    def is_copied():
        return job_state_of(world.target_broker, "other") == job_state_of(world.source_broker, "other")

    for name in ("TAKEOVER_S", "RETRY_S", "REPORT_S"):
        monkeypatch.setattr(jobs, name, 0.02)
    await world.source.topics.create("other", partitions=1, queues=True, keyless=True)
    await world.source.publish("other", b"job")
    async with world.mirror():
        await same(world)
        monkeypatch.setattr(Target, "alter", only_promotions(no_reply))
        with pytest.raises(CorgiError, match="timeout"):
            await world.promote("jobs", catch_up_s=PATIENCE_S)
        monkeypatch.setattr(jobs, "PROMOTION_S", 0)
        await take(world.source, 1, topic="other")
        await eventually(is_copied)


def only_promotions(replacement):
    alter = Target.alter

    def choose(target, name, partitions, changes):
        chosen = replacement if changes.get("mirror") == "promoted" else alter
        return chosen(target, name, partitions, changes)

    return choose
