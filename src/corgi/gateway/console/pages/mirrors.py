"""Mirrored topics."""

from __future__ import annotations

from corgi.gateway.console.visit import Result, View, Visit, page


async def mirrors(visit: Visit) -> Result:
    """How far behind is each copy?"""
    topics = visit.monitor.feed(("mirrors",), lambda mq: mq.mirrors())
    await visit.load(topics)
    troubled_first = sorted(topics.value or (), key=lambda one: (not one.problem, one.state == "promoted"))
    return page("mirrors", shown=visit.slice(troubled_first))


ROUTES: dict[str, View] = {"/mirrors": mirrors}
