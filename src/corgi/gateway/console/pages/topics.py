"""The list of topics, and one topic: its messages, settings and actions."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any

from corgi.base import dead_letters
from corgi.base.errors import CorgiError
from corgi.client.arguments import as_datetime, milliseconds, seconds_in
from corgi.client.messages import Message, TopicDescription
from corgi.client.topics import TopicSettings
from corgi.gateway.console.downloads import as_csv
from corgi.gateway.console.formats import count, iso, message_url, url
from corgi.gateway.console.monitor import TopicTotals
from corgi.gateway.console.search import Filter, Step, cursor_at, search
from corgi.gateway.console.visit import Download, Fields, Redirect, Result, View, Visit, confirm, page

MESSAGES = 25  # per page
CSV_MESSAGES_MAX, CSV_STEPS_MAX = 10_000, 600
FILTERS = ("key", "header", "text", "since", "until", "partition")
FIXED_SETTINGS = ("replicas", "queues", "durability", "priorities")
SETTINGS = tuple(name for name in TopicSettings.__annotations__ if name not in FIXED_SETTINGS)


async def topics(visit: Visit) -> Result:
    """Which topics are there? Also creates one."""
    monitor = visit.monitor
    if (form := visit.form) is not None:
        name = form["name"].strip()
        await visit.mq.topics.create(name, partitions=form.number("partitions", 1), queues="queues" in form or None)
        await monitor.topics.renew()
        return Redirect(url("/topic", name=name), f"Created {name}.")
    await visit.load(monitor.topics, monitor.totals, monitor.groups)
    known, totals, part = monitor.topics.value or {}, monitor.totals.value or {}, visit.query["q"].strip().lower()
    names = [name for name in known if part in name.lower()]
    if visit.query["sort"] in ("stored", "rate"):
        column = TopicTotals._fields.index(visit.query["sort"])
        names.sort(key=lambda name: (name in totals and totals[name][column]) or 0, reverse=True)
    shown = visit.slice(names)
    users = {name: consumers_of(visit, name) for name in shown.rows}
    return page(
        "topics", shown=shown, topics=known, totals=totals, users=users, holds_letters=dead_letters.holds_letters
    )


async def topic(visit: Visit) -> Result:
    """What is in this topic, and who uses it?"""
    described, _ = await asyncio.gather(visit.mq.topics.describe(visit.query["name"]), visit.load(visit.monitor.groups))
    wanted = _filter(visit.query)
    ranges = await _ranges(visit, described, wanted)
    indexed = wanted.key is not None and described.config.get("queues") == "true"
    if indexed and wanted == Filter(wanted.key) and not visit.query["cursor"] and not visit.query["partition"]:
        step = await _by_key(visit, described, wanted.key or b"")
    else:
        step = await search(visit.mq.open_inspector(), described, ranges, wanted, visit.query["cursor"], MESSAGES)
    filtered = any(visit.query[name] for name in FILTERS)
    return page("topic", **_summary(visit, described), step=step, filtered=filtered, limit=MESSAGES)


async def download(visit: Visit) -> Result:
    """The newest matches of a search, as CSV."""
    described, wanted = await visit.mq.topics.describe(visit.query["name"]), _filter(visit.query)
    ranges = await _ranges(visit, described, wanted)

    async def matches() -> AsyncIterator[Message[bytes]]:
        cursor, left = "", CSV_MESSAGES_MAX
        for _ in range(CSV_STEPS_MAX):
            step = await search(visit.mq.open_inspector(), described, ranges, wanted, cursor, min(left, 500))
            for message in step.messages:
                yield message
            cursor, left = step.cursor, left - len(step.messages)
            if not cursor or not left:
                return

    return Download("messages.csv", "text/csv", as_csv(matches()))


async def publish(visit: Visit) -> Result:
    """Publish a test message."""
    name = visit.query["name"]
    if (form := visit.form) is None:
        await visit.load(visit.monitor.groups)
        return page("publish", **_summary(visit, await visit.mq.topics.describe(name)))
    lines = [line.partition(b"=") for line in form.raw("headers").splitlines() if line.strip()]
    headers = [(header.strip().decode(errors="replace"), value.strip()) for header, _, value in lines]
    value, key = form.raw("value").replace(b"\r\n", b"\n"), form.raw("key") or None
    if delay := form["delay"].strip():
        await visit.mq.publish(name, value, key=key, headers=headers, delay=delay)
        return Redirect(url("/scheduled", topic=name), f"The message will be published in {delay}.")
    receipt = await visit.mq.publish(name, value, key=key, headers=headers)
    if receipt.offset < 0:
        return Redirect(url("/topic", name=name), "The message is spooled until there is a quorum.")
    return Redirect(message_url(name, receipt.partition, receipt.offset), "Published.")


async def settings(visit: Visit) -> Result:
    """The settings and partitions of a topic."""
    described, _ = await asyncio.gather(visit.mq.topics.describe(visit.query["name"]), visit.load(visit.monitor.groups))
    shown = visit.slice(described.partitions)
    return page("topic_settings", **_summary(visit, described), shown=shown, settings=SETTINGS)


async def alter(visit: Visit) -> Result:
    """Change one setting, after confirmation."""
    name, setting, value = visit.query["name"], visit.query["setting"], visit.query["value"].strip()
    back = url("/topic/settings", name=name)
    if setting not in (*SETTINGS, "partitions"):
        raise CorgiError("invalid-argument", f"{setting[:40]!r} is not a setting that can be changed")
    if visit.form is None:
        described = await visit.mq.topics.describe(name)
        before = len(described.partitions) if setting == "partitions" else described.config.get(setting, "the default")
        effects = [f"{setting} changes from {before} to {value or 'the default'}."]
        if setting == "partitions":
            effects.append("Partitions cannot be removed again, and many keys will map to another partition.")
        elif setting.startswith(("retention", "cleanup", "queue_")):
            effects.append(f"Those of its {count(_stored(described), 'message')} that it no longer keeps are deleted.")
        return confirm(f"Change {name}?", effects, "Change setting", back)
    change: dict[str, Any] = {setting: visit.query.number("value") if setting == "partitions" else value or None}
    await visit.mq.topics.alter(name, **change)
    return Redirect(back, f"Changed {setting}.")


async def delete(visit: Visit) -> Result:
    """Delete a topic, after its name has been typed."""
    name = visit.query["name"]
    if visit.form is None:
        described, _ = await asyncio.gather(visit.mq.topics.describe(name), visit.load(visit.monitor.groups))
        effects = [f"{count(_stored(described), 'message')} and any delayed messages are deleted permanently."]
        if users := consumers_of(visit, name):
            effects.append(f"These consumer groups lose their input: {', '.join(users[:20])}.")
        return confirm(f"Delete {name}?", effects, "Delete topic", url("/topic/settings", name=name), typed=name)
    if visit.form["typed"].strip() != name:
        raise CorgiError("invalid-argument", "the typed name differs from the topic's", hint="nothing was deleted")
    await visit.mq.topics.delete(name)
    await visit.monitor.topics.renew()
    return Redirect("/topics", f"Deleted {name}.")


def consumers_of(visit: Visit, name: str) -> list[str]:
    """Return the consumer groups that have members or committed offsets in a topic."""
    lags = visit.monitor.group_lags
    return [
        group.name
        for group in (visit.monitor.groups.value or {}).values()
        if name in group.topics
        or (
            not group.members
            and group.name in lags
            and any(u.topic == name for u in lags[group.name].description.units)
        )
    ]


def time_of(text: str, name: str) -> datetime:
    """Parse an age such as "10m", or a time with its zone. Raises "invalid-argument"."""
    try:
        if (moment := datetime.fromisoformat(text)).tzinfo is not None:
            return moment
    except ValueError:
        pass
    try:
        return as_datetime(int(max(time.time() - seconds_in(text, name), 0) * 1000))
    except CorgiError:
        hint = f"give an age such as 10m, or a time such as {iso(int(time.time()) * 1000)}"
        raise CorgiError("invalid-argument", f"{name} cannot be {text[:40]!r}", hint=hint) from None


def _summary(visit: Visit, described: TopicDescription) -> dict[str, Any]:
    rates = visit.monitor.topic_rates.get(described.name)
    return {
        "topic": described,
        "stored": _stored(described),
        "rates": rates,
        "users": consumers_of(visit, described.name),
    }


def _stored(described: TopicDescription) -> int:
    return sum(partition.end - partition.start for partition in described.partitions)


def _filter(query: Fields) -> Filter:
    name, _, part = query.raw("header").partition(b"=")
    since, until = query["since"].strip(), query["until"].strip()
    return Filter(
        query.raw("key") or None,
        (name.decode(errors="replace"), part) if name else None,
        query.raw("text").lower(),
        milliseconds(time_of(since, "since")) if since else -math.inf,
        milliseconds(time_of(until, "until")) if until else math.inf,
    )


async def _ranges(visit: Visit, described: TopicDescription, wanted: Filter) -> dict[int, tuple[int, int]]:
    """Return the offsets to search. The end of a time range sets no offset, since timestamps need not be ordered."""
    ranges = {one.partition: (one.start, one.end) for one in described.partitions}
    if wanted.since_ms > 0:
        starts = await visit.mq.topics.offsets(described.name, as_datetime(int(wanted.since_ms)))
        ranges = {number: (max(starts.get(number, 0), start), end) for number, (start, end) in ranges.items()}
    if not visit.query["partition"].strip():
        return ranges
    number = visit.query.number("partition")
    if number not in ranges:
        raise CorgiError("unknown-partition", f"{described.name} has partitions 0 to {len(ranges) - 1}")
    return {number: ranges[number]}


async def _by_key(visit: Visit, described: TopicDescription, key: bytes) -> Step:
    """Return the newest messages of a queue from the key index."""
    traces = await visit.mq.trace(described.name, key=key, since=as_datetime(0), limit=MESSAGES)
    messages = sorted([trace.message for trace in traces], key=lambda message: -message.offset)
    more = len(messages) == MESSAGES
    cursor = cursor_at(len(described.partitions), {messages[-1].partition: messages[-1].offset}) if more else ""
    return Step(messages, cursor, 0, 0)


ROUTES: dict[str, View] = {
    "/topics": topics,
    "/topic": topic,
    "/topic/csv": download,
    "/topic/publish": publish,
    "/topic/settings": settings,
    "/topic/alter": alter,
    "/topic/delete": delete,
}
