"""The list of topics, and one topic: its messages, settings and actions."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from functools import partial
from typing import Any, cast

from corgi import Message, TopicDescription, TopicSettings
from corgi._internal import as_datetime, seconds_in
from corgi.base.errors import CorgiError, reworded
from corgi.base.jobs.job_results import source_of
from corgi.base.topics import part_names
from corgi.base.topics.filters import filters_in
from corgi.base.topics.topic_kinds import KINDS, TopicKind
from corgi.base.topics.topic_settings import PUBLIC, ParsedSettings
from corgi.gateway.console.decoding import Search
from corgi.gateway.console.downloads import as_csv
from corgi.gateway.console.formats import count, iso, message_url, url
from corgi.gateway.console.monitor import TopicTotals
from corgi.gateway.console.settings import parse_value, shown_value, value_in_force
from corgi.gateway.console.visit import Download, Redirect, Result, View, Visit, confirm, page

MESSAGES = 25  # per page
CSV_MESSAGES_MAX, CSV_STEPS_MAX, CSV_STEP_MESSAGES = 10_000, 600, 500
FILTERS = ("key", "header", "text", "since", "until", "partition")
FIXED_SETTINGS = tuple(name for name, row in PUBLIC.items() if row.fixed)
SETTINGS = tuple(name for name in TopicSettings.__annotations__ if name not in FIXED_SETTINGS)


async def topics(visit: Visit) -> Result:
    """Which topics are there? Also creates one."""
    monitor = visit.monitor
    if (form := visit.form) is not None:
        name = form["name"].strip()
        kind = cast("TopicKind", form["kind"] or "stream")
        partitions = form.number("partitions", 1)
        results = form["results"].strip() or None
        await visit.mq.topics.create(
            name, kind=kind, partitions=partitions, queues="queues" in form or None, results=results
        )
        await monitor.topics.renew()
        return Redirect(url("/topic", name=name), f"Created {name}.")
    measured = monitor.feed("topic sizes", lambda mq: mq.topics.sizes())
    await visit.load(monitor.topics, monitor.totals, monitor.groups, measured)
    sizes = measured.value or {}
    known, totals, part = monitor.topics.value or {}, monitor.totals.value or {}, visit.query["q"].strip().lower()
    names, inner = listed_topics(visit, [topic for name, topic in known.items() if part in name.lower()])
    if visit.query["sort"] in ("stored", "rate"):
        column = TopicTotals._fields.index(visit.query["sort"])
        names.sort(key=lambda name: (name in totals and totals[name][column]) or 0, reverse=True)
    elif visit.query["sort"] == "size":
        names.sort(key=lambda name: (name in sizes and sizes[name].disk_bytes) or 0, reverse=True)
    shown = visit.slice(names)
    users = {name: consumers_of(visit, name) for name in shown.rows}
    return page(
        "topics", shown=shown, topics=known, totals=totals, users=users, holds_letters=part_names.holds_letters,
        kinds=KINDS, sizes=sizes, inner=inner,
    )  # fmt: skip


async def topic(visit: Visit) -> Result:
    """What is in this topic, and who uses it?"""
    described, _ = await asyncio.gather(visit.mq.topics.describe(visit.query["name"]), visit.load(visit.monitor.groups))
    step = await _search(visit)(after=visit.query["cursor"] or None, limit=MESSAGES)
    await visit.decoding.load(step.items)
    filtered = any(visit.query[name] for name in FILTERS)
    return page("topic", **_summary(visit, described), step=step, filtered=filtered, limit=MESSAGES)


async def download(visit: Visit) -> Result:
    """The newest matches of a search, as CSV."""
    search = _search(visit)
    first = await search(limit=CSV_STEP_MESSAGES)  # fail before the download starts

    async def matches() -> AsyncIterator[Message[bytes]]:
        step, left = first, CSV_MESSAGES_MAX
        for _ in range(CSV_STEPS_MAX):
            for message in step.items:
                yield message
            left -= len(step.items)
            if not step.next or not left:
                return
            step = await search(after=step.next, limit=min(left, CSV_STEP_MESSAGES))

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
    filters = filters_in(described.config)
    values = {name: shown_value(name, text) for name, text in described.config.items()}
    return page(
        "topic_settings", **_summary(visit, described), shown=shown, settings=SETTINGS, filters=filters, values=values
    )


async def alter(visit: Visit) -> Result:
    """Change one setting, after confirmation."""
    name, setting, value = visit.query["name"], visit.query["setting"], visit.query["value"].strip()
    back = url("/topic/settings", name=name)
    if setting not in (*SETTINGS, "partitions"):
        raise CorgiError("invalid-argument", f"{setting[:40]!r} is not a setting that can be changed")
    if visit.form is None:
        described = await visit.mq.topics.describe(name)
        before = len(described.partitions) if setting == "partitions" else value_in_force(setting, described.config)
        try:
            new = _new_value(visit, setting, value)
        except CorgiError as error:
            raise reworded(error, hint=f"go back and correct it; the value in force is {before}") from None
        after = new if isinstance(new, int) else value_in_force(setting, {} if new is None else {setting: new})
        effects = [f"{setting} changes from {before} to {after}."]
        if setting == "partitions":
            effects.append("Partitions cannot be removed again, and many keys will map to another partition.")
        elif setting.startswith(("retention", "cleanup", "queue_")):
            effects.append(f"Those of its {count(_stored(described), 'message')} that it no longer keeps are deleted.")
        return confirm(f"Change {name}?", effects, "Change setting", back)
    change: dict[str, Any] = {setting: _new_value(visit, setting, value)}
    changed = await visit.mq.topics.alter(name, **change)
    after = len(changed.partitions) if setting == "partitions" else value_in_force(setting, changed.config)
    return Redirect(back, f"Changed {setting}. It is now {after}.")


def _new_value(visit: Visit, setting: str, typed: str) -> int | str | None:
    if setting == "partitions":
        return visit.query.number("value")
    return parse_value(setting, typed) if typed else None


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


def listed_topics(visit: Visit, matching: Sequence[TopicDescription]) -> tuple[list[str], int]:
    """Return the names to list, and the number of inner topics that are left out unless the page asks for them.

    An inner topic has the results, batches or steps of another one. It is listed if that one is not.
    """
    names = [topic.name for topic in matching]
    if visit.query["inner"]:
        return names, 0
    owners = set(names)
    outer = [topic.name for topic in matching if source_of(topic.name, topic.config) not in owners]
    return outer, len(names) - len(outer)


def consumers_of(visit: Visit, name: str) -> list[str]:
    """Return the consumer groups that have members or committed offsets in a topic, or that its settings name."""
    lags, topic = visit.monitor.group_lags, (visit.monitor.topics.value or {}).get(name)
    active = [
        group.name
        for group in (visit.monitor.groups.value or {}).values()
        if name in group.topics
        or (
            not group.members
            and group.name in lags
            and any(u.topic == name for u in lags[group.name].description.units)
        )
    ]
    return list(dict.fromkeys([*active, *(ParsedSettings.of(topic.config).settling_groups if topic else ())]))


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


def _search(visit: Visit) -> Search:
    """Return ``mq.search`` with the filters of the request."""
    query = visit.query
    name, _, part = query.raw("header").partition(b"=")
    since, until = (time_of(given, end) if (given := query[end].strip()) else None for end in ("since", "until"))
    search = partial(
        visit.mq.search, query["name"], key=query.raw("key") or None, since=since, until=until,
        header=(name.decode(errors="replace"), part) if name else None,
        partition=query.number("partition") if query["partition"].strip() else None,
    )  # fmt: skip
    text = query.raw("text")
    return (
        partial(visit.decoding.search, search, text) if text and visit.decoding.enabled else partial(search, text=text)
    )


ROUTES: dict[str, View] = {
    "/topics": topics,
    "/topic": topic,
    "/topic/csv": download,
    "/topic/publish": publish,
    "/topic/settings": settings,
    "/topic/alter": alter,
    "/topic/delete": delete,
}
