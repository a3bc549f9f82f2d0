"""Topics with queues, the hot, long and old queues and the workers of one of them, and one queue."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice

from msgspec.structs import replace

from corgi import Corgi, CorgiError, GroupUnit, Job, QueueDescription
from corgi._internal import pause_check
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.gateway.console.feed import Feed
from corgi.gateway.console.formats import count, text_of, url
from corgi.gateway.console.functions import app_of
from corgi.gateway.console.pages.topics import consumers_of, listed_topics
from corgi.gateway.console.queue_counts import counts_of
from corgi.gateway.console.visit import ROWS, Redirect, Result, View, Visit, confirm, page

TOP = 10
PARTITIONS_MAX = 8  # those with the most lag are searched for old queues
KEYS_PER_PARTITION = 8


async def queues(visit: Visit) -> Result:
    """Which queues are hot, old or stuck?"""
    monitor, topic, group = visit.monitor, visit.query["topic"], visit.query["group"]
    if not topic:
        await visit.load(monitor.topics, monitor.groups)
        part = visit.query["q"].strip().lower()
        known = monitor.topics.value or {}
        matching = [one for n, one in known.items() if ParsedSettings.of(one.config).queues and part in n.lower()]
        names, inner = listed_topics(visit, matching)
        shown = visit.slice(names)
        pairs = [(name, user) for name in shown.rows for user in consumers_of(visit, name) or [""]]
        feeds = {pair: monitor.feed(("stats", pair), partial(counts_of, *pair)) for pair in pairs[:100] if pair[1]}
        await asyncio.gather(*[feed.get(0.1) for feed in feeds.values()])
        counts = {pair: feed.value for pair, feed in feeds.items()}
        apps = sorted({app for name, one in known.items() if part in name.lower() and (app := app_of(one))})
        return page("queue_topics", shown=shown, pairs=pairs, stats=counts, apps=apps, inner=inner)
    hot = monitor.feed(("hot", topic), lambda mq: mq.queues.top(topic, limit=TOP))
    if not group:
        await visit.load(hot)
        return page("queues", topic=topic, group="", hot=hot.value, stats=None, is_paused=None)
    longest = monitor.feed(("longest", topic, group), lambda mq: mq.queues.list(topic, group=group, limit=TOP))
    oldest = monitor.feed(("oldest", topic, group), partial(_oldest, topic, group))
    keyless = monitor.feed(("keyless", topic, group), partial(_without_keys, topic, group))
    stats = monitor.feed(("stats", (topic, group)), partial(counts_of, topic, group))
    pauses = _pauses(visit, topic, group)
    await asyncio.gather(visit.load(longest, stats, pauses), hot.get(), oldest.get(), keyless.get())
    seen = {one.key: one for one in (*(longest.value.longest if longest.value else ()), *(oldest.value or ()))}
    failing = [one for one in seen.values() if one.attempts]
    return page(
        "queues", topic=topic, group=group, hot=hot.value, longest=longest.value, oldest=oldest.value,
        stats=stats.value, failing=sorted(failing, key=lambda one: -one.attempts), is_paused=pauses.value,
        keyless=keyless.value,
    )  # fmt: skip


async def queue(visit: Visit) -> Result:
    """One queue and its next messages. Looking at them changes no delivery count."""
    topic, group, key, api = visit.query["topic"], visit.query["group"], visit.query.raw("key"), visit.mq.queues
    described, messages, controls = await asyncio.gather(
        api.describe(topic, key, group=group),
        api.peek(topic, key, group=group, limit=20),
        api.controls(topic, group=group),
    )
    await visit.decoding.load(messages)
    return page(
        "queue", topic=topic, group=group, queue=described, messages=messages, paused=key in controls.paused_keys
    )


async def workers(visit: Visit) -> Result:
    """Who works on this topic, where, and on what?"""
    topic, group, after = visit.query["topic"], visit.query["group"], visit.query["after"] or None
    found = visit.monitor.feed(
        ("workers", topic, group, after), lambda mq: mq.queues.workers(topic, group=group, after=after, limit=ROWS)
    )
    await visit.load(found)
    return page("workers", topic=topic, group=group, found=found.value)


async def control(visit: Visit) -> Result:
    """Pause, resume or purge one queue, or all queues of a topic, for one consumer group."""
    topic, group, action, api = visit.query["topic"], visit.query["group"], visit.query["action"], visit.mq.queues
    key = visit.query.raw("key") if "key" in visit.query else None
    back = url("/queues" if key is None else "/queue", topic=topic, group=group, key=key)
    what = f"all queues of {topic}" if key is None else f"the queue {text_of(key, 80)}"
    if visit.form is None:
        if action != "purge":
            verb = "Resume" if action == "resume" else "Pause"
            effect = "receives its messages again" if action == "resume" else "receives no more of its messages"
            effects = [f"{group} {effect}. Messages in flight finish, and publishing is not affected."]
            return confirm(f"{verb} {what}?", effects, verb, back, gentle=True)
        if key is None:
            stats = await api.stats(topic, group=group)
            size = count(stats.unsettled - stats.running, "waiting message")
        else:
            length = (await api.describe(topic, key, group=group)).length
            size = count(length, "message") + (" or more" if length >= 1_000 else "")
        effects = [f"{group} will never receive {size}, nor any that arrive before you confirm."]
        return confirm(
            f"Purge {what}?", [*effects, "Other groups and delayed messages are not affected."], "Purge", back
        )
    if action == "purge":
        purged = await (
            api.purge_all(topic, group=group, delayed=False) if key is None else api.purge(topic, key, group=group)
        )
        notice = f"Purged {count(purged, 'message')}."
    else:
        await (api.resume if action == "resume" else api.pause)(topic, group=group, key=key)
        notice = f"{'Resumed' if action == 'resume' else 'Paused'} {what}."
    await visit.monitor.feed(("stats", (topic, group)), partial(counts_of, topic, group)).renew()
    await _pauses(visit, topic, group).renew()
    return Redirect(back, notice)


def _pauses(visit: Visit, topic: str, group: str) -> Feed[Callable[[bytes | None], bool]]:
    return visit.monitor.feed(("pauses", topic, group), lambda mq: pause_check(mq.queues, topic, group))


async def _oldest(topic: str, group: str, mq: Corgi) -> list[QueueDescription]:
    """Describe the queues of the first unsettled messages of each partition, oldest first."""
    described, progress = await asyncio.gather(mq.topics.describe(topic), _units_of(group, mq))
    units = sorted([unit for unit in progress if unit.topic == topic and unit.lag], key=lambda unit: -unit.lag)
    firsts = {unit.partition: max(unit.checkpoint, unit.start, unit.backlog_from) for unit in units}
    begun = {unit.partition for unit in progress if unit.topic == topic}
    firsts |= {
        one.partition: one.start for one in described.partitions if one.start < one.end and one.partition not in begun
    }
    keys: list[bytes] = []
    for partition, first in islice(firsts.items(), PARTITIONS_MAX):
        piece = await mq.topics.fetch(described, partition, first, bytes_max=8_192)
        keys += list(dict.fromkeys(one.key for one in piece.messages if one.key is not None))[:KEYS_PER_PARTITION]
    found = await asyncio.gather(*[mq.queues.describe(topic, key, group=group) for key in keys])
    return sorted([one for one in found if one.length], key=lambda one: one.oldest_ms)[:TOP]


async def _units_of(group: str, mq: Corgi) -> Sequence[GroupUnit]:
    try:
        return (await mq.groups.describe(group)).units
    except CorgiError as error:
        if error.code != "unknown-group":  # before its first worker
            raise
        return ()


async def _without_keys(topic: str, group: str, mq: Corgi) -> list[Job]:
    """Return some of the unsettled jobs without a key, oldest first. They belong to no queue."""
    if not ParsedSettings.of((await mq.topics.describe(topic)).config).keyless:
        return []
    jobs: list[Job] = []
    for state in ("running", "retrying", "ready", "waiting"):
        found = await mq.jobs.list(topic, group=group, state=state, limit=ROWS)
        jobs += [
            replace(job, message=replace(job.message, value=None)) for job in found.items if job.message.key is None
        ]
    return sorted(jobs, key=lambda job: job.message.timestamp)[:TOP]


ROUTES: dict[str, View] = {"/queues": queues, "/queue": queue, "/queues/workers": workers, "/queues/control": control}
