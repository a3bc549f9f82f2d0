"""Delayed messages and recurring schedules."""

from __future__ import annotations

from corgi.gateway.console.formats import ago, url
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


async def delete(visit: Visit) -> Result:
    """Delete a schedule, after confirmation."""
    topic, name = visit.query["topic"], visit.query["name"]
    if visit.form is None:
        effects = [f"It publishes no more messages to {topic}. Those that it has published are not affected."]
        return confirm(f"Delete the schedule {name}?", effects, "Delete schedule", url("/scheduled"))
    await visit.mq.schedules.delete(name, topic=topic)
    await visit.monitor.feed(("schedules", None), lambda mq: mq.schedules.list(None)).renew()
    return Redirect("/scheduled", f"Deleted the schedule {name}.")


ROUTES: dict[str, View] = {"/scheduled": scheduled, "/scheduled/cancel": cancel, "/scheduled/delete": delete}
