"""The limits and schedules of one topic with queues, and the action that changes a limit."""

import asyncio
from typing import Any

from corgi import CorgiError
from corgi.base.jobs.queue_controls import KEY_LIMITS, ControlChange, check_change
from corgi.gateway.console.formats import text_of, url
from corgi.gateway.console.pages.apps import deploy_effects
from corgi.gateway.console.visit import ROWS, Redirect, Result, View, Visit, confirm, page

# By limit: its meaning, and an example.
LIMITS = {
    "concurrency": ("Jobs in flight, in all workers together", "100"),
    "rate": ("Deliveries to all workers together", "10/s"),
    "key_concurrency": ("Jobs of one key that run at once", "2"),
    "key_rate": ("Deliveries of each key", "3/5m"),
}
SCHEDULES_MAX = 10_000


async def limits(visit: Visit) -> Result:
    """What holds this queue back, and what feeds it?"""
    topic, group = visit.query["topic"], visit.query["group"]
    controls, schedules = await asyncio.gather(
        visit.mq.queues.controls(topic, group=group), visit.mq.schedules.list(topic, limit=SCHEDULES_MAX)
    )
    by_name = sorted(schedules, key=lambda schedule: schedule.name)
    prefix = visit.query.raw("q")
    keys = [own for own in controls.key_limits if own.key.startswith(prefix)]
    return page(
        "limits", topic=topic, group=group, controls=controls, limits=LIMITS, shown=visit.slice(by_name),
        keys=keys[:ROWS], keys_omitted=len(keys[ROWS:]), key_limits=KEY_LIMITS,
    )  # fmt: skip


async def change(visit: Visit) -> Result:
    """Set or remove one limit, after confirmation. The others stay as they are, even if they have changed meanwhile."""
    topic, group, name = visit.query["topic"], visit.query["group"], visit.query["limit"]
    value, back = _value(visit, name), url("/queues/limits", topic=topic, group=group)
    if visit.form is not None:
        await visit.mq.queues.configure(topic, group=group, **{name: value})
        return Redirect(back, f"Changed {name}.")
    before = getattr(await visit.mq.queues.controls(topic, group=group), name)
    after = value or (1 if name == "key_concurrency" else "no limit")
    effects = [f"{name} changes from {before or 'no limit'} to {after}, for the consumer group {group}."]
    if name == "key_concurrency" and after != 1:
        effects.append("The jobs of one key will not run in order.")
    effects += await deploy_effects(visit, topic, "limit")
    return confirm(f"Change a limit of {topic}?", effects, "Change limit", back, gentle=True)


async def change_key(visit: Visit) -> Result:
    """Set or remove a limit that one key has instead of the general one, after confirmation."""
    topic, group, name, key = visit.query["topic"], visit.query["group"], visit.query["limit"], visit.query.raw("key")
    if name not in KEY_LIMITS:
        raise CorgiError("invalid-argument", f"a key has no limit {name[:40]!r}", hint=f"use {' or '.join(KEY_LIMITS)}")
    value, back = _value(visit, name), url("/queues/limits", topic=topic, group=group)
    if visit.form is not None:
        await visit.mq.queues.configure(topic, group=group, key=key, **{name: value})
        return Redirect(back, f"Changed {name} of the key.")
    controls = await visit.mq.queues.controls(topic, group=group)
    general = getattr(controls, name) or "no limit"
    before = next((getattr(own, name) for own in controls.key_limits if own.key == key), None) or general
    effects = [f"Its {name} changes from {before} to {value or general}, for the consumer group {group}."]
    if name == "key_concurrency" and (value or general) != 1:
        effects.append("Its jobs will not run in order.")
    effects.append(f"Other keys keep their limits, by default {general}. No deploy changes a key's own limit.")
    title = f"Change a limit of the key {text_of(key, 200)} in {topic}?"
    return confirm(title, effects, "Change limit", back, gentle=True)


def _value(visit: Visit, name: str) -> Any:
    """Return the new value, or None to remove the limit. An empty field does not mean that."""
    if name not in LIMITS:
        raise CorgiError("invalid-argument", f"there is no limit {name[:40]!r}", hint=f"use one of {', '.join(LIMITS)}")
    if "remove" in visit.query and "value" not in visit.query:
        return None
    value: Any = visit.query["value"].strip()
    if value and name.endswith("concurrency"):
        value = visit.query.number("value")
    if not value or "remove" in visit.query:
        hint = "enter a value, remove the limit, or pause the queue"
        raise CorgiError("invalid-argument", f"{name} cannot be set to {visit.query['value'][:40]!r}", hint=hint)
    check_change(ControlChange(**{name: value}))
    return value


ROUTES: dict[str, View] = {"/queues/limits": limits, "/queues/limits/change": change, "/queues/limits/key": change_key}
