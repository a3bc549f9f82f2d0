"""Delayed messages and recurring schedules."""

import time
from typing import cast

from corgi import Missed
from corgi.base.jobs.cron import first_time_ms
from corgi.gateway.console.formats import ago, url
from corgi.gateway.console.pages.apps import deploy_effects
from corgi.gateway.console.visit import Redirect, Result, View, Visit, confirm, page

TIMERS = 50


async def scheduled(visit: Visit) -> Result:
    """What will fire when?"""
    topic = visit.query["topic"].strip() or None
    timers = visit.monitor.feed(("timers", topic), lambda mq: mq.timers.list(topic, limit=TIMERS))
    schedules = visit.monitor.feed(("schedules", topic), lambda mq: mq.schedules.list(topic))
    await visit.load(timers, schedules)
    return page("scheduled", timers=timers.value, shown=visit.slice(schedules.value or ()), topic=topic)


async def cancel(visit: Visit) -> Result:
    """Cancel a delayed message, after confirmation."""
    topic, timer = visit.query["topic"], visit.query["timer"]
    if visit.form is None:
        events = [event for trace in await visit.mq.trace(topic, timer=timer, limit=1) for event in trace.events]
        due = next((f", due {ago(event.again)}," for event in events if event.kind == "scheduled"), "")
        effects = [f"One delayed message{due} will never be published to {topic}."]
        return confirm("Cancel this delayed message?", effects, "Cancel message", "/scheduled")
    await visit.mq.timers.cancel(timer)
    await visit.monitor.feed(("timers", None), lambda mq: mq.timers.list(None, limit=TIMERS)).renew()
    return Redirect("/scheduled", "Cancelled the delayed message.")


async def run_now(visit: Visit) -> Result:
    """Publish a delayed message now, or a schedule's message once, after confirmation."""
    topic, timer, name = visit.query["topic"], visit.query["timer"], visit.query["name"]
    if visit.form is None and timer:
        effects = [f"It is published to {topic} at once, for all consumer groups, and not again when it was due."]
        return confirm("Publish this delayed message now?", effects, "Run now", _back(visit), gentle=True)
    if visit.form is None:
        effects = [f"Its message is published to {topic} once.", "Its regular times stay as they are."]
        return confirm(f"Run the schedule {name} now?", effects, "Run now", _back(visit), gentle=True)
    if timer:
        await visit.mq.timers.fire(timer)
        await visit.monitor.feed(("timers", None), lambda mq: mq.timers.list(None, limit=TIMERS)).renew()
        return Redirect(_back(visit), "Published the delayed message.")
    await visit.mq.schedules.fire(name, topic)
    return Redirect(_back(visit), f"Ran the schedule {name}.")


async def change(visit: Visit) -> Result:
    """Change the times of a schedule, after confirmation. Its message stays."""
    topic, name = visit.query["topic"], visit.query["name"]
    cron, zone = visit.query["cron"].strip(), visit.query["zone"].strip()
    first_ms = first_time_ms(cron, zone, int(time.time() * 1000))
    await visit.mq.schedules.list(topic, limit=1)  # it needs Read, without which `get` omits the message
    old = await visit.mq.schedules.get(name, topic)
    if visit.form is None:
        effects = [
            f"It changes from {old.cron} ({old.zone}) to {cron} ({zone}), which is next due {ago(first_ms)}.",
            "You become its owner, so it publishes only while you may publish to the topic.",
            *await deploy_effects(visit, topic, "schedule"),
        ]
        return confirm(f"Change the schedule {name}?", effects, "Change schedule", _back(visit), gentle=True)
    await visit.mq.schedules.put(
        name,
        topic,
        old.value,
        cron=cron,
        zone=zone,
        missed=cast("Missed", old.missed),
        key=old.key,
        headers=old.headers,
    )
    return await _done(visit, f"Changed the schedule {name}.")


async def delete(visit: Visit) -> Result:
    """Delete a schedule, after confirmation."""
    topic, name = visit.query["topic"], visit.query["name"]
    if visit.form is None:
        effects = [f"It publishes no more messages to {topic}. Those that it has published are not affected."]
        effects += await deploy_effects(visit, topic, "schedule")
        return confirm(f"Delete the schedule {name}?", effects, "Delete schedule", _back(visit))
    await visit.mq.schedules.delete(name, topic=topic)
    return await _done(visit, f"Deleted the schedule {name}.")


async def _done(visit: Visit, notice: str) -> Redirect:
    await visit.monitor.feed(("schedules", None), lambda mq: mq.schedules.list(None)).renew()
    return Redirect(_back(visit), notice)


def _back(visit: Visit) -> str:
    """Return the page that the action was started on. Only that of a queue names a consumer group."""
    group = visit.query["group"]
    return url("/queues/limits", topic=visit.query["topic"], group=group) if group else "/scheduled"


ROUTES: dict[str, View] = {
    "/scheduled": scheduled,
    "/scheduled/cancel": cancel,
    "/scheduled/run-now": run_now,
    "/scheduled/change": change,
    "/scheduled/delete": delete,
}
