"""A primary that deletes jobs before its standby has them."""

from contextlib import asynccontextmanager
from functools import partial
from itertools import count

from mirror_fixture import two_clusters
from standby_support import job_state_of, same, take

from corgi.mirror import jobs
from corgi.mirror.target import Target
from waiting import eventually

QUEUE = {"partitions": 1, "queues": True, "keyless": True}
LIMITS = count(100)


@asynccontextmanager
async def clusters_with_jobs(monkeypatch):
    """The primary deletes the settled jobs of the topic `jobs`, whose handler publishes to `next`."""
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    monkeypatch.setattr(jobs, "REPORT_S", 0.05)
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", **QUEUE, cleanup="settled", cleanup_groups=["workers"])
        await found.source.topics.create("next", **QUEUE)
        yield found


def timer_count(world):
    return len(job_state_of(world.target_broker)[2])


async def copy(world):
    async with world.mirror():
        await same(world)


async def finish_job(world):
    """Handle a job by publishing a follow-up, and wait until the primary has deleted it."""

    async def has_deleted():
        return (await world.source.topics.offsets("jobs", "earliest"))[0] > 0

    await world.source.publish("next", b"follow-up")
    await take(world.source, 1)
    await eventually(has_deleted)


async def fire_and_finish(world):
    await world.source.jobs.run_all_now("jobs", group="workers")
    await finish_job(world)


async def pass_cycles(world):
    """Wait until the mirror has written everything that the primary had before the call, or has withheld it."""

    def has_limit(limit):
        sets = job_state_of(world.target_broker)[1]
        return "workers" in sets and sets["workers"][2].concurrency == limit

    for limit in [next(LIMITS) for _ in range(3)]:
        await world.source.queues.configure("jobs", group="workers", concurrency=limit)
        await eventually(partial(has_limit, limit))


async def delayed_values(world):
    """Return the jobs that the promoted standby runs, once all of its timers have fired."""
    pending = timer_count(world)
    await world.target.timers.fire_all("jobs")
    return sorted(job.value for job in await take(world.target, pending))


async def remind(world, value):
    return await world.source.publish("jobs", value, key="k", delay="1h", timer_id="reminder")


async def gap_end(world):
    target = Target(world.target._shell)
    [info] = (await target.describe([((await target.topics())["jobs"], 0)])).values()
    return info.gap_end
