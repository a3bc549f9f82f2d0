"""Taking jobs, causing trouble, and comparing the job state of the clusters of a ``MirrorFixture``."""

from contextlib import suppress

from corgi import CorgiError
from corgi.core.state.delays.timer_keys import public_id
from corgi.mirror.partition import Partition
from corgi.mirror.target import Target
from waiting import PATIENCE_S, eventually

NEVER = "0 0 29 2 *"


def machine_of(broker, topic="jobs"):
    node = broker._driver.node
    found = node.meta.topics.by_name[topic]
    return next(one.machine for one in node.groups if (found.topic, 0) in one.machine.partitions), found.topic


def job_state_of(broker, name="jobs"):
    """Return the partition's job state, without anything that is specific to its cluster."""
    machine, topic = machine_of(broker, name)
    end = machine.partitions[topic, 0].end
    sets = {
        group: (list(one.open_ranges(0, end)), {at: tried.attempts for at, tried in one.tries.entries()}, one.controls)
        for group, one in machine.settled.by_partition.get((topic, 0), {}).items()
    }
    timers = sorted(
        (public_id(key)[-3:], one.due_ms) for key, one in machine.timers.by_id.items() if one.topic == topic
    )
    schedules = {one.name: (one.cron, one.batch) for one in machine.schedules.by_key.values() if one.topic == topic}
    ids = sorted(row[:28] for _, row in filter(None, machine.dedup_ids.freeze().portable(machine.elapsed_ms)))
    return end, sets, timers, schedules, ids


async def same(world, topic="jobs"):
    def check():
        with suppress(KeyError, StopIteration):
            return job_state_of(world.source_broker, topic) == job_state_of(world.target_broker, topic)
        return False

    await eventually(check)


async def take(mq, count, verdict=lambda job: job.ack(), topic="jobs"):
    found = []
    async with mq.receiver(topic, group="workers", prefetch=1) as receiver:
        while len(found) < count:
            [job] = await receiver.receive(1, timeout=PATIENCE_S)
            await verdict(job)
            found.append(job)
    return found


def stall(patch, topic):
    """Keep the mirror from copying the messages of a topic."""
    fetched = Partition.fetched
    patch.setattr(Partition, "fetched", lambda one, *its: [] if one.source.name == topic else fetched(one, *its))


def refuse_items(patch, kind):
    """Make the standby refuse every entry of job state that has an item of this kind."""
    write_jobs = Target.write_jobs

    async def write(target, group, entry):
        if any(isinstance(item, kind) for item in entry.items):
            return CorgiError("overloaded")
        return (await write_jobs(target, group, [entry]))[0]

    async def refusing(target, group, entries):
        return [await write(target, group, entry) for entry in entries]

    patch.setattr(Target, "write_jobs", refusing)
