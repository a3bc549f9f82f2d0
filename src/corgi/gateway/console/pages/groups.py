"""The list of consumer groups, and one group: its lag, members and actions."""

import asyncio
from functools import partial

from corgi import TraceEvent
from corgi.base.errors import CorgiError
from corgi.base.topics.filters import FILTER_LABEL, filters_in, parse_filter
from corgi.gateway.console.formats import count, iso, url
from corgi.gateway.console.lag import CURRENT_S, GroupLag
from corgi.gateway.console.letter_index import NOT_COUNTED
from corgi.gateway.console.pages.topics import time_of
from corgi.gateway.console.visit import Redirect, Result, View, Visit, confirm, page

FIRST_SAMPLE_S = 5.0
_ENDS = {"earliest": "the oldest message", "latest": "the end"}


async def groups(visit: Visit) -> Result:
    """Who lags, by how many seconds, and is it getting better?"""
    monitor = visit.monitor
    await visit.load(monitor.groups, monitor.lags)
    known, lags, part = monitor.groups.value or {}, monitor.group_lags, visit.query["q"].strip().lower()
    names = [name for name in known if part in name.lower()]
    names.sort(key=lambda name: -lags[name].behind_s if name in lags and lags[name].behind_s >= CURRENT_S else 0)
    return page("groups", shown=visit.slice(names), groups=known, lags=lags)


async def group(visit: Visit) -> Result:
    """One group's lag and its cause."""
    name, monitor = visit.query["name"], visit.monitor
    feed = monitor.feed(("group", name), partial(monitor.sample_group, name=name))
    if name not in monitor.group_lags:
        await feed.renew(FIRST_SAMPLE_S)
    await visit.load(feed, monitor.topics)
    lag = monitor.group_lags.get(name)
    if lag is None:
        raise (feed.error or CorgiError("timeout")).copy()
    units = sorted(lag.description.units, key=lambda unit: not unit.lag)
    dead = monitor.dead.value or NOT_COUNTED
    filtered = [topic for topic in (monitor.topics.value or {}).values() if FILTER_LABEL + name in topic.config]
    filters = {topic.name: found for topic in filtered if (found := filters_in(topic.config).get(name))}
    return page(
        "group", lag=lag, group=lag.description, shown=visit.slice(units), blocker=await _last_failure(visit, lag),
        topics=sorted({unit.topic for unit in units}), oldest={one[:2]: one for one in reversed(lag.oldest)},
        dead={source: size for source, size in dead.sizes.items() if source.group == name and size}, filters=filters,
    )  # fmt: skip


async def reset(visit: Visit) -> Result:
    """Move a group's offsets in one topic, after showing how many messages that repeats or skips."""
    name, topic, back = visit.query["name"], visit.query["topic"], url("/group", name=visit.query["name"])
    if visit.form is not None:
        chosen = dict(places(visit.form["offsets"].split()))
        await visit.mq.groups.reset(name, topic, chosen)
        await visit.monitor.feed(("group", name), partial(visit.monitor.sample_group, name=name)).renew()
        return Redirect(back, f"Reset {name} in {topic}.")
    to, typed = visit.query["to"], visit.query["time"].strip()
    at = to if to in _ENDS and not typed else time_of(typed, "the time")
    position_text = _ENDS[at] if isinstance(at, str) else f"the first message from {iso(int(at.timestamp() * 1000))} on"
    offsets, described = await asyncio.gather(visit.mq.topics.offsets(topic, at), visit.mq.groups.describe(name))
    repeated = skipped = 0
    for unit in described.units:
        if unit.topic == topic and unit.partition in offsets and not unit.slice:
            position, target = max(unit.checkpoint, unit.start), offsets[unit.partition]
            repeated += position - target + unit.ahead if target <= position else 0
            skipped += min(max(target - position, 0), unit.lag)
    effects = [
        f"{name} continues in {topic} at {position_text}.",
        f"About {count(repeated, 'message')} of {topic} will be delivered to {name} again.",
        f"Up to {count(skipped, 'unhandled message')} will be skipped.",
        "Kafka consumers must be stopped first. Other consumers keep running, and other groups are not affected.",
    ]
    hidden = {"offsets": " ".join(f"{partition}.{offset}" for partition, offset in offsets.items())}
    return confirm(f"Reset {name}?", effects, "Reset offsets", back, hidden=hidden)


async def set_filter(visit: Visit) -> Result:
    """Set a group's filter in one topic, or remove it if none is given, after confirmation."""
    name, topic, text = visit.query["name"], visit.query["topic"].strip(), visit.query["filter"].strip()
    parsed = parse_filter(text) if text else None
    back = url("/topic/settings", name=topic)
    if visit.form is None and parsed is None:
        effects = [f"{name} will get all further messages of {topic}. Those that were left out do not return."]
        return confirm(f"Remove the filter of {name}?", effects, "Remove filter", back, gentle=True)
    if visit.form is None:
        effects = [
            f"{name} will get only the messages of {topic} that match {text}.",
            "A first filter also applies to its backlog. Only a reset brings back what is left out.",
        ]
        return confirm(f"Filter {name}?", effects, "Set filter", back)
    if parsed is None:
        await visit.mq.groups.remove_filter(name, topic)
    else:
        await visit.mq.groups.set_filter(name, topic, parsed.rules)
    await visit.monitor.topics.renew()
    return Redirect(back, f"{'Removed' if parsed is None else 'Set'} the filter of {name}.")


async def delete(visit: Visit) -> Result:
    """Delete a group without members, after confirmation."""
    name = visit.query["name"]
    if visit.form is None:
        described = await visit.mq.groups.describe(name)
        effects = [
            f"Its committed offsets in {count(len(described.units), 'partition')} are deleted. No message is deleted.",
            "A consumer that uses this name later starts as a new group, without filters.",
        ]
        return confirm(f"Delete {name}?", effects, "Delete group", url("/group", name=name))
    await visit.mq.groups.delete(name)
    visit.monitor.group_lags.pop(name, None)
    await visit.monitor.groups.renew()
    return Redirect("/groups", f"Deleted {name}.")


def places(texts: list[str]) -> list[tuple[int, int]]:
    """Parse fields of the form "PARTITION.OFFSET". Raises "invalid-argument"."""
    try:
        return [(int(partition), int(offset)) for partition, offset in (text.split(".") for text in texts)]
    except ValueError:
        raise CorgiError("invalid-argument", "the form's offsets are malformed", hint="reload the page") from None


async def _last_failure(visit: Visit, lag: GroupLag) -> TraceEvent | None:
    """Return the latest failed attempt at the group's oldest message."""
    if not lag.oldest or lag.behind_s < CURRENT_S:
        return None
    topic, partition, offset = lag.oldest[0][:3]
    feed = visit.monitor.feed(
        ("trace", topic, partition, offset), lambda mq: mq.trace(topic, at=(partition, offset), include_deleted=True)
    )
    events = [event for trace in await feed.get(0.05) or () for event in trace.events]
    return next((e for e in reversed(events) if e.kind == "failed" and e.group == lag.description.name), None)


ROUTES: dict[str, View] = {
    "/groups": groups,
    "/group": group,
    "/group/reset": reset,
    "/group/filter": set_filter,
    "/group/delete": delete,
}
