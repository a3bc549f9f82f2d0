"""The calls that write more than once (docs/internals/several-writes.md), each with its scene and its opposite."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from corgi import CorgiError
from corgi.base.mirroring import handover
from corgi.client.transport.requests import ask_for
from corgi.wire.group_messages import Cursors, CursorsReply

GROUP = "workers"
PARTITIONS = 2  # each in its own Paxos group
NEVER = "0 3 29 2 *"
KEYS = ("a", "d")  # of different partitions


class Call(NamedTuple):
    """Each function takes a client.

    Attributes:
        prepare: Creates the scene.
        observe: Returns a list with the state of each place that the call writes.
        obstruct: Changes the scene so that ``refused``, by default the call itself, fails with ``refusal``.
        lost_race: An error that only a race can cause.
        is_atomic: A crash leaves all places as they were, or all changed. Otherwise that holds for each place.
        is_ordered: A race ends as if one call had come first. Otherwise that holds for each place.
    """

    prepare: Callable
    call: Callable
    observe: Callable
    opposite: Callable
    refusal: str = "topic-frozen"
    obstruct: Callable | None = None
    refused: Callable | None = None
    lost_race: str | None = None
    is_atomic: bool = False
    is_ordered: bool = False


async def code_of(call):
    try:
        await call
    except CorgiError as error:
        return error.code
    return None


async def ignore(_message):
    pass


async def freeze(mq, topic="jobs"):
    await mq.topics.alter(topic, freeze=handover.FROZEN, freeze_for="other")


async def queue(mq, topic="jobs"):
    await mq.topics.create(topic, partitions=PARTITIONS, queues=True)
    await publish(mq, topic)
    await mq.groups.create(GROUP, topic)


async def publish(mq, topic="jobs", **options):
    for key in KEYS:
        await mq.publish(topic, b"", key=key, headers={"task": "x"}, **options)


async def delayed(mq):
    await queue(mq)
    await publish(mq, delay="1d", timer_id="later")


async def stream(mq):
    await mq.topics.create("events", partitions=PARTITIONS)
    await publish(mq, "events")
    await mq.run(ignore, "events", group=GROUP, start="earliest", until_idle=True)


async def used_group(mq):
    await stream(mq)
    await queue(mq)
    await mq.groups.set_filter(GROUP, "jobs", {"task": ["x"]})
    await mq.run(ignore, "jobs", group=GROUP, until_idle=True)


async def letters(mq):
    async def reject(message):
        await message.reject("no")

    await queue(mq)
    await mq.run(reject, "jobs", group=GROUP, until_idle=True)


async def scheduled(mq):
    await queue(mq)
    await put(mq, KEYS[0])


async def start_worker(mq):
    await mq.topics.create("mail", queues=True)
    mq.worker = asyncio.create_task(mq.run(ignore, "mail", group=GROUP))
    await asyncio.sleep(1)


def put(mq, key, cron=NEVER):
    return mq.schedules.put("report", "jobs", key, key=key, cron=cron)


def create_with_results(mq):
    return mq.topics.create("jobs", kind="jobs", results="1d", exist_ok=True)


def dead(mq):
    return mq.dead_letters("jobs", group=GROUP)


async def progress(mq):
    done = {}
    with suppress(CorgiError):
        done = {(unit.topic, unit.partition): unit.checkpoint for unit in (await mq.groups.describe(GROUP)).units}
    cursors = (await ask_for(mq._shell, Cursors(GROUP, None), CursorsReply)).cursors
    done |= {("events", cursor.partition): cursor.offset for cursor in cursors}
    places = [(topic, partition) for topic in ("events", "jobs") for partition in range(PARTITIONS)]
    return [*[max(done.get(place, 0), 0) for place in places], await mq.groups.filters(GROUP)]


async def schedules(mq):
    return [[one.value for one in await mq.schedules.list("jobs")]]


async def counts(mq):
    return await (await mq.queues._of("jobs", GROUP))._count(paused_keys=False)


async def controls(mq):
    return [(one.controls.paused, one.controls.rate) if one.controls else (False, "") for one in await counts(mq)]


async def jobs(mq):
    return [number for one in await counts(mq) for number in (one.ready, one.delayed)]


async def starts(mq):
    return [one.start for one in (await mq.topics.describe("events")).partitions]


async def topics(mq):
    names = {one.name for one in await mq.topics.list()}
    return [name in names for name in ("jobs", "jobs.results", "jobs.batches")]


async def partitions(mq):
    if not (await topics(mq))[0]:
        return [[]]
    return [[one.end for one in (await mq.topics.describe("jobs")).partitions]]


def fire_all(mq):
    return mq.timers.fire_all("jobs")


def cancel_named(mq):
    return mq.timers.cancel("later", topic="jobs")


def delete_topic(mq):
    return mq.topics.delete("jobs")


CALLS = {
    "groups.delete": Call(
        used_group,
        lambda mq: mq.groups.delete(GROUP),
        progress,
        opposite=lambda mq: mq.groups.delete(GROUP),  # joins have a test of their own
        obstruct=start_worker,
        refusal="group-not-empty",
        is_atomic=True,
        is_ordered=True,
    ),
    "groups.reset": Call(
        stream,
        lambda mq: mq.groups.reset(GROUP, "events", 0),
        progress,
        opposite=lambda mq: mq.groups.reset(GROUP, "events", 1),
        refused=lambda mq: mq.groups.reset(GROUP, "events", {0: 0, 1: 99}),
        refusal="offset-out-of-range",
        is_atomic=True,
        is_ordered=True,
    ),
    "groups.set_filter": Call(
        queue,
        lambda mq: mq.groups.set_filter(GROUP, "jobs", {"task": ["x"]}),
        progress,
        opposite=lambda mq: mq.groups.remove_filter(GROUP, "jobs"),
        obstruct=freeze,
        is_atomic=True,
        is_ordered=True,
    ),
    "schedules.put": Call(
        scheduled,
        lambda mq: put(mq, KEYS[1]),
        schedules,
        opposite=lambda mq: put(mq, KEYS[0]),
        obstruct=freeze,
        is_atomic=True,
        is_ordered=True,
    ),
    "schedules.delete": Call(
        scheduled,
        lambda mq: mq.schedules.delete("report", "jobs"),
        schedules,
        opposite=lambda mq: put(mq, KEYS[1]),
        obstruct=freeze,
        is_atomic=True,
        is_ordered=True,
    ),
    "queues.pause": Call(
        queue,
        lambda mq: mq.queues.pause("jobs", group=GROUP),
        controls,
        opposite=lambda mq: mq.queues.resume("jobs", group=GROUP),
        obstruct=freeze,
        is_ordered=True,
    ),
    "queues.configure": Call(
        queue,
        lambda mq: mq.queues.configure("jobs", group=GROUP, rate="2/s"),
        controls,
        opposite=lambda mq: mq.queues.configure("jobs", group=GROUP, rate="4/s"),
        obstruct=freeze,
        is_ordered=True,
    ),
    "queues.purge_all": Call(
        delayed, lambda mq: mq.queues.purge_all("jobs", group=GROUP), jobs, opposite=fire_all, obstruct=freeze
    ),
    "jobs.cancel_all": Call(
        delayed,
        lambda mq: mq.jobs.cancel_all("jobs", group=GROUP, task_name="x"),
        jobs,
        opposite=fire_all,
        obstruct=freeze,
    ),
    "jobs.run_all_now": Call(
        delayed, lambda mq: mq.jobs.run_all_now("jobs", group=GROUP), jobs, opposite=cancel_named, obstruct=freeze
    ),
    "timers.cancel": Call(delayed, cancel_named, jobs, opposite=fire_all, obstruct=freeze),
    "timers.fire": Call(
        delayed, lambda mq: mq.timers.fire("later", topic="jobs"), jobs, opposite=cancel_named, obstruct=freeze
    ),
    "DeadLetters.retry": Call(
        letters, lambda mq: dead(mq).retry(), jobs, opposite=lambda mq: dead(mq).drop(), obstruct=freeze
    ),
    "DeadLetters.replay": Call(
        letters,
        lambda mq: dead(mq).replay(),
        jobs,
        lost_race="checkpoint-moved",
        opposite=lambda mq: dead(mq).drop(),
        obstruct=freeze,
    ),
    "topics.trim": Call(
        stream,
        lambda mq: mq.topics.trim("events", {0: 1, 1: 1}),
        starts,
        opposite=lambda mq: publish(mq, "events"),
        refused=lambda mq: mq.topics.trim("events", {0: 1, 1: 99}),
        refusal="offset-out-of-range",
    ),
    "topics.alter": Call(
        lambda mq: mq.topics.create("jobs"),
        lambda mq: mq.topics.alter("jobs", partitions=3),
        partitions,
        opposite=delete_topic,
        obstruct=freeze,
        is_atomic=True,
        is_ordered=True,
    ),
    "topics.create": Call(
        ignore,
        create_with_results,
        topics,
        opposite=delete_topic,
        obstruct=lambda mq: mq.topics.create("jobs.batches"),
        refusal="topic-exists",
        lost_race="outcome-unknown",  # the topic was created, and deleted before its companions
    ),
    "topics.delete": Call(
        create_with_results,
        delete_topic,
        topics,
        opposite=create_with_results,
        obstruct=lambda mq: mq.topics._delete("jobs", 10),  # as a Kafka client does
        refusal="unknown-topic",
    ),
}
